"""Loads the installed package `sim`."""

from libra_redirect import load_installed

load_installed(__name__)
