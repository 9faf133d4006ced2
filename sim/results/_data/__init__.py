"""What runs and sweeps recorded, and the jobs that they were made with. Nothing here judges or explains."""
