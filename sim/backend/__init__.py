"""The SimPy model of a cluster: its clock, engines and backend, and the driver that feeds the controller."""
