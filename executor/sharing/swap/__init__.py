"""Changes of the GPU split in a real run: who has which GPU, and the restart of the trainer under a new layout."""
