"""Episodes' repositories on all nodes of a job: a server on each node, and the driver's pool of them."""
