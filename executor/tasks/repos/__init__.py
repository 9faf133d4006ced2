"""Repositories to repair: tasks, the places where they lie and commands run, hidden tests and what comes of them."""
