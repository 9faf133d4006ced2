"""Short simulations of candidate plans, so the planner need not rely on its step time model alone."""
