"""Programs that models write: tasks with test cases, and what the programs answer."""
