"""What a real run keeps on disk: its folder, checkpoints, journal and status."""
