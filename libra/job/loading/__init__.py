"""The steps that expand a config's shorthands and aliases, and add settings from the files that it refers to."""
