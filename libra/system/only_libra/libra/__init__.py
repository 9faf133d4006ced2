"""Loads the installed package `libra`."""

from libra_redirect import load_installed

load_installed(__name__)
