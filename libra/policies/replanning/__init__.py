"""Scheduling policies that change the GPU split during a run: replanning, and lending replicas to the trainer."""
