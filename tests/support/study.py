"""The job and the router of a small study."""

from dataclasses import dataclass

from libra.api import Placement

SMALL = {"total_steps": 2, "batch_size": 32, "max_concurrent_rollouts": 32}
JOB = {
    "name": "study",
    "hardware_config": "H100",
    "cluster": {"num_nodes": 1, "gpus_per_node": 8},
    "model_arch_config": "Qwen3-8B",
    "colocate": True,
    "train_gpus": 8,
    "max_head_offpolicyness": 0,
    "cost": {"profile": "generic"},
    "heterogeneous_rollout": {"instances": [{"tp": 2, "count": 4}], "max_model_len": 40_960},
    "workload": {"kind": "preset", "preset": "dapo_math"},
    **SMALL,
}


@dataclass(frozen=True)
class Config:
    long_threshold_tokens: int = 4096
    weight: float = 1.0


class TailAwareRouter:
    def __init__(self, config: Config, rng):
        self.placement = Placement(self.choose, max_tokens=config.long_threshold_tokens)

    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)

    def choose(self, trajectory, view):
        least = view.least_turns()
        return None if least is None else (least[0], "fewest requests")
