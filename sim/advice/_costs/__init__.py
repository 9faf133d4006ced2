"""Prices a framework's job, and fits those prices to its log."""
