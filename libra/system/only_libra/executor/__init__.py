"""Loads the installed package `executor`."""

from libra_redirect import load_installed

load_installed(__name__)
