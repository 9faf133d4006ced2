"""The descriptions of the built-in policies that `libra list policies` prints."""

from typing import Final

DESCRIPTIONS: Final = {
    "concurrency_and_staleness": "Starts whole groups, as far as the limits on concurrency and staleness allow.",
    "kv_aware": "Starts and pauses trajectories so that their contexts fit into the KV caches.",
    "over_provision": "Starts more groups than a step needs, and trains on those that complete first.",
    "tail_batching": "Defers prompts that were long before, and runs them together in batches of their own.",
    "verl_refill": "Starts groups in waves, as verl does when it replaces those that it has filtered out.",
    "async_grpo": "Trains when a batch is complete, and then syncs the weights.",
    "replan": "Looks for a better split of the GPUs during the run, and applies it if that pays.",
    "load_balance": "Sends each new trajectory to the replica with the least load.",
    "length_aware": "Sends longer trajectories to replicas with a larger TP size.",
    "cmlfq": "Predicts a trajectory's length from its tool results, and moves long ones to larger replicas.",
    "cmlfq_cost": "Sends each turn to the replica that minimises the predicted finish times.",
    "la_mlfq": "Moves a trajectory to larger replicas as it grows.",
    "id_turn": "Predicts lengths from the prompt and the number of the turn alone, as a baseline for cmlfq.",
    "srpt": "Serves the turns with the shortest, or the longest, predicted remaining time first.",
    "verl": "Keeps a trajectory on the replica that had the fewest requests at its start, as verl does.",
    "oracle": "Routes as cmlfq_cost does, with the true lengths.",
    "give_up_or_restart": "Retries or drops failed work, and restarts lost replicas.",
}
