"""What a real run can do. `rules.py` lists every rule, and the other modules hold them by subject."""
