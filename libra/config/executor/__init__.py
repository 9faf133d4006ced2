"""The `executor:` config block, which has the settings of real training runs.

The simulator and the executor read it with the same classes.
"""
