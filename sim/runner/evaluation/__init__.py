"""Plans played for a while, so that the planner need not rely on its model of a step alone."""
