"""Repository repair tasks, the workspaces in which their commands run, and grading by hidden tests."""
