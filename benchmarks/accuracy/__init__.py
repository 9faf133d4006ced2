"""The simulator's predictions beside measurements."""
