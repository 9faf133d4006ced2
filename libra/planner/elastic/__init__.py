"""The elastic hybrid pool: whole replicas that move between rollout and training. Pure: no threads, no clock."""
