"""The SimPy model of a cluster: its clock, its engines, its world, and the driver that feeds the controller."""
