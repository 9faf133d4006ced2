"""User-facing reports on a resolved job: its summary line, warnings and cost model uncertainty."""
