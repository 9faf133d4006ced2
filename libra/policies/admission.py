"""Admission: which trajectories start, and when. `concurrency_and_staleness`: as many as the gates let through.

The gates, and how prompts are pulled, are those of `libra.policies.intake`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np

from libra.core import events as ev
from libra.core.actions import Action
from libra.core.views import ClusterView
from libra.policies.intake import Intake, check_intake, opens_no_gate


@dataclass(frozen=True, slots=True)
class AdmissionConfig:
    """Config of `concurrency_and_staleness`.

    prefetch_trajectories: the backlog is refilled when it falls below this. beyond_last_step: whether groups begin
    that no step up to total_steps has room for, as if the run went on; off, replicas run empty in the last steps.
    """

    kind: Literal["concurrency_and_staleness"] = "concurrency_and_staleness"
    prefetch_trajectories: int = 64
    beyond_last_step: bool = True
    training: bool = True
    total_steps: int = 100
    batch_size: int = 32
    n_samples: int = 4
    max_concurrent_rollouts: int = 64
    max_head_offpolicyness: int = 4
    partial_rollout: bool = True

    def __post_init__(self) -> None:
        check_intake(self)


class Admission:
    """See the module."""

    ignores = frozenset({ev.TurnFinished, ev.TrajectoryStarted})
    """Nothing in these opens a gate, nor do policies answer them by a drop, which may."""

    def __init__(self, config: AdmissionConfig, rng: np.random.Generator) -> None:
        self._config = config
        self._intake = Intake(config)

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Sequence[Action]:
        """Start what the gates let through; fetch when the backlog is low."""
        if opens_no_gate(event, view):
            return ()
        intake = self._intake
        actions: list[Action] = []
        if intake.room(view) > 0:
            actions = intake.starts(view, view.backlog.values(), self._new_groups(view), "gates open")
        actions += intake.fetch(view, len(actions))
        return actions

    def _new_groups(self, view: ClusterView) -> int:
        config, intake = self._config, self._intake
        fresh = intake.groups_fresh(view)
        if config.beyond_last_step or not config.training:
            return fresh
        steps_left = config.total_steps - view.trainer.version - view.trainer.stepping
        return min(fresh, max(0, steps_left * intake.groups_per_step - intake.groups_unconsumed(view)))
