"""Measurement of how the router divides work among replicas of different TP sizes.

The planner's step time model otherwise has to assume this division.
"""

from collections import Counter
from dataclasses import replace

import numpy as np

from libra.core import events as ev
from libra.core.ids import ReplicaId
from libra.core.views import ClusterView
from libra.planner.history import TrajectorySizes
from libra.planner.plan import Plan
from libra.planner.problem import Problem
from libra.planner.step_model import StepModel


class RoutedShares:
    """Counts the tokens that each replica has generated since the set of replicas last changed."""

    def __init__(self) -> None:
        self._tokens: Counter[ReplicaId] = Counter()

    def on_event(self, event: ev.Event) -> None:
        """Count a finished turn's tokens, or reset the counts when a replica starts, stops or is lost."""
        if isinstance(event, ev.TurnFinished):
            self._tokens[event.replica_id] += event.output_tokens
        elif isinstance(event, ev.ReplicaReady | ev.ReplicaStopped | ev.ReplicaLost):
            self._tokens.clear()

    def slowdown(self, problem: Problem, plan: Plan, sizes: TrajectorySizes, view: ClusterView) -> float:
        """Return the factor (at least 1) by which the router's actual division of work slows a plan's steps.

        The step time is predicted with the measured share of tokens per TP size, and with the share that the
        planner assumes.

        Raises:
            UserError: If the step time cannot be predicted.
        """
        if len(set(plan.rollout_tp)) < 2 or not self._tokens.total():
            return 1.0
        by_tp: Counter[int] = Counter()
        for replica in view.replicas.values():
            by_tp[replica.tp] += self._tokens[replica.replica_id]
        model = StepModel(replace(problem, routing="evenly"), sizes)
        counts = model.counts(plan.rollout_tp)
        model.shares = np.array([by_tp[tp] for tp in model.tp.tolist()]) / np.maximum(counts, 1.0)
        return max(1.0, model.predict(plan).step_s / StepModel(problem, sizes).predict(plan).step_s)
