"""What a simulated or real fleet leaves behind: its GPU timeline, its metrics and its record."""
