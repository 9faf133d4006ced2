"""Candidate GPU placements for the trainer and rollout, pruned and ranked by the step time model."""

from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from libra.cost.training.layout import TrainLayout
from libra.planner.problem import Plan
from libra.planner.replica_sets import ReplicaSets
from libra.planner.step_model import StepModel
from libra.planner.train_options import train_layouts, train_options


def splits(model: StepModel) -> list[Plan]:
    """Return the best predicted disaggregated plan for each trainer size and largest rollout TP size.

    Among plans with the same replicas, only the largest trainer is kept, because the others leave GPUs idle.
    """
    sets = ReplicaSets.of(model.problem)
    by_replicas: dict[tuple[int, ...], Plan] = {}
    for option in train_options(model, model.problem.num_gpus - 1).undominated:
        beside = _replicas_beside(sets, option.layout.num_gpus)
        plans = [Plan(option.layout, replicas, model.problem.model.attention_dp) for replicas in beside]
        best = {plan.rollout_tp[0]: plan for plan in reversed(ranked(plans, model))}
        by_replicas |= {plan.rollout_tp: plan for plan in best.values()}
    return list(by_replicas.values())


def layouts_on(num_gpus: int, model: StepModel) -> list[TrainLayout]:
    """Return the trainer's parallel layouts that use exactly `num_gpus` GPUs, fastest first."""
    layouts = [each for each in train_layouts(model.problem, num_gpus) if each.num_gpus == num_gpus]
    return sorted(layouts, key=model.train_s)


def for_streaming(layouts: Sequence[TrainLayout], tp: int) -> TrainLayout:
    """Pick a trainer layout for streaming training whose DP ranks have about `tp` GPUs each.

    The first layout of the largest rank size up to `tp` is chosen, or else of the smallest rank size. A rank
    larger than a rollout replica (`tp` GPUs) must wait for several replicas. A smaller rank is slower on a
    step's last, longest trajectory.
    """
    sizes = {layout.num_gpus // layout.dp for layout in layouts}
    size = max((each for each in sizes if each <= tp), default=min(sizes))
    return next(layout for layout in layouts if layout.num_gpus == size * layout.dp)


def colocations(layouts: Sequence[TrainLayout], model: StepModel) -> list[Plan]:
    """Return colocated plans, best first: one per TP size, with equal replicas on all GPUs.

    Every plan uses the first trainer layout. Mixed TP sizes are used only if no uniform plan exists.
    """
    problem = model.problem
    if not layouts:
        return []
    plans = [
        Plan(layouts[0], replicas, problem.model.attention_dp)
        for replicas in _replicas_beside(ReplicaSets.of(problem), 0)
        if sum(replicas) == problem.num_gpus
    ]
    return ranked([plan for plan in plans if len(set(plan.rollout_tp)) == 1] or plans, model)


def lent_replicas(plan: Plan, model: StepModel) -> tuple[int, ...]:
    """Return the TP sizes of extra rollout replicas that fill the trainer's GPUs.

    They are as large as the plan's own replicas if that fits.
    """
    sets = ReplicaSets.of(model.problem)
    lent: list[int] = []
    for tp in reversed(sets.tp[list(sets.allowed)].tolist()):
        if tp <= plan.rollout_tp[0]:
            lent += [tp] * ((plan.train_gpus - sum(lent)) // tp)
    return tuple(lent)


def ranked(plans: Iterable[Plan], model: StepModel) -> list[Plan]:
    """Sort plans by predicted step time, fastest first, breaking ties by the shorter rollout time.

    Ties arise if the same trainer is the bottleneck of several plans.
    """

    def seconds(plan: Plan) -> tuple[float, float]:
        found = model.predict(plan)
        return found.step_s, max(found.rollout_s, found.staleness_s)

    return sorted(plans, key=seconds)


def adjacent(plan: Plan, plans: Iterable[Plan]) -> Iterator[tuple[str, Plan]]:
    """Yield (label, plan) for the nearest plans with more or fewer trainer GPUs, or higher or lower TP.

    Only the largest rollout TP size of each plan is compared.
    """
    tp, gpus = plan.rollout_tp[0], plan.train_gpus
    sides: dict[str, list[Plan]] = {"more training": [], "less training": [], "more TP": [], "less TP": []}
    for other in plans:
        if other.rollout_tp[0] != tp:
            sides["more TP" if other.rollout_tp[0] > tp else "less TP"].append(other)
        elif other.train_gpus != gpus:
            sides["more training" if other.train_gpus > gpus else "less training"].append(other)
    for direction, others in sides.items():
        if others:
            yield direction, min(others, key=lambda p: (abs(p.rollout_tp[0] - tp), abs(p.train_gpus - gpus)))


def _replicas_beside(sets: ReplicaSets, train_gpus: int) -> list[tuple[int, ...]]:
    """Return the allowed combinations of replica TP sizes that fill the GPUs left by the trainer.

    Each is sorted largest first.
    """
    train = np.array([train_gpus])
    counts = sets.filled(train)[0] if sets.problem.constraints.is_free else sets.all(train_gpus)
    if counts is None or not len(counts):
        return []
    rows = counts[sets.fit(counts, sets.places(train))]
    return list(dict.fromkeys(tuple(np.repeat(sets.tp, row)[::-1].tolist()) for row in rows))
