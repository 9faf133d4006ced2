"""Repository workspaces across all nodes of a job: a server per node, and the driver's pool of servers."""
