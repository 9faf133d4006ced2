"""The whole-system test: random jobs with random faults, on the real executor and in the simulator.

See README.md in this folder.
"""
