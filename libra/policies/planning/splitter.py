"""Applies the GPU splits that a user's planning policy chooses.

A chosen split goes to the solver as a constraint. The solver finds the trainer's layout for it, predicts its step
time, and refuses what this cluster or trainer cannot run. The transition is that of `replan`, with its draining and
rollback, but without its test of whether the change pays.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import prod
from operator import index
from typing import Final, TypeAlias

import numpy as np

from libra.core.actions import Action, SolvePlan
from libra.core.events import Event
from libra.core.views import ClusterView
from libra.cost.serving.step_time import ReplicaCost
from libra.cost.training.layout import TrainLayout
from libra.cost.transitions import TransitionCost
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Problem
from libra.policies._answers import WrongAnswer, place_of, takes
from libra.policies.planning.replan import Replan, ReplanConfig

_PARAMETERS: Final = "split, sizes, view"


@dataclass(frozen=True, slots=True)
class Split:
    """The trainer's GPUs and the TP size of each replica, in any order. Other GPUs stay idle."""

    train_gpus: int
    rollout_tp: Sequence[int]

    def __post_init__(self) -> None:
        try:
            object.__setattr__(self, "train_gpus", index(self.train_gpus))
            object.__setattr__(self, "rollout_tp", tuple(sorted(map(index, self.rollout_tp), reverse=True)))
        except TypeError:
            raise TypeError(
                f"{self} needs a whole number and a list of them, as in Split(4, [2, 2])"
            ) from None
        if self.train_gpus < 1 or min(self.rollout_tp, default=0) < 1:
            raise ValueError(
                f"{self} needs at least one GPU for the trainer and for each of 1 or more replicas"
            )


ChooseSplit: TypeAlias = Callable[[Split, TrajectorySizes, ClusterView], Split | None]
"""Maps the current split, the sizes of recent trajectories and the view to the next split, or None to keep it."""


class Splitter:
    """What a planning policy is given as `splitter`. It forwards every event to `on_event`."""

    def __init__(
        self,
        config: ReplanConfig,
        *,
        costs: Mapping[int, ReplicaCost],
        transitions: TransitionCost,
        train_layout: TrainLayout,
        problem: Problem,
    ) -> None:
        planner = replace(config.global_resource_planner, force_runtime_reconfigure=True)
        self._replan = _ChosenPlans(
            replace(config, global_resource_planner=planner),
            np.random.default_rng(0),  # unused
            costs=costs,
            transitions=transitions,
            train_layout=train_layout,
            problem=problem,
        )

    def on_event(self, now: float, event: Event, view: ClusterView, choose: ChooseSplit) -> Iterable[Action]:
        """Call `choose` after each train step but the last, unless a transition runs or a replica is down."""
        self._replan.choose = choose
        return self._replan.on_event(now, event, view)


class _ChosenPlans(Replan):
    """`replan` with the user's choice in place of its triggers and its search."""

    choose: ChooseSplit

    def _look(self, step: int, view: ClusterView) -> tuple[Action, ...]:
        history = self._triggers.history
        if not len(history):
            return ()
        layout = view.trainer.layout
        current = Split(prod(layout[:4]), [each.tp for each in view.replicas.values() if each.wanted])
        columns = history.expected(view)
        if not takes(self.choose, _PARAMETERS):
            raise WrongAnswer(f"choose must take (self, {_PARAMETERS}) ({place_of(self.choose)})")
        chosen = self.choose(current, TrajectorySizes(*(np.array(column) for column in columns)), view)
        if chosen is None or chosen == current:
            return ()
        _check(self.choose, chosen, view)
        wanted = chosen.train_gpus, tuple(chosen.rollout_tp)
        return (SolvePlan(*columns, layout, tuple(current.rollout_tp), "chosen", *wanted),)


def _check(choose: ChooseSplit, chosen: object, view: ClusterView) -> None:
    """Raise for a split that no state of this cluster allows, which is a defect of the policy."""
    if not isinstance(chosen, Split):
        raise WrongAnswer.of(choose, chosen, "it must return a Split(train_gpus, rollout_tp), or None")
    per_node = view.gpus_per_node
    needed, present = chosen.train_gpus + sum(chosen.rollout_tp), len(view.free_gpus) * per_node
    if needed > present:
        raise WrongAnswer.of(choose, chosen, f"that needs {needed} GPUs, and the cluster has {present}")
    if any(per_node % tp for tp in chosen.rollout_tp):
        raise WrongAnswer.of(choose, chosen, f"every TP size must divide a node's {per_node} GPUs")
