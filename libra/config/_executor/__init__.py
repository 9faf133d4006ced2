"""The settings of a real run: the `executor:` block. The simulator and the executor read the same classes."""
