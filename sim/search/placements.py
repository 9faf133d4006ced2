"""The ways of placing trainer and replicas that a search considers, pruned and ranked by the planner's step model."""

from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from libra.cost.training.layout import TrainLayout
from libra.planner.plan import Plan
from libra.planner.replica_sets import ReplicaSets
from libra.planner.step_model import StepModel
from libra.planner.train_options import train_layouts, train_options


def splits(model: StepModel) -> list[Plan]:
    """For each trainer size and each largest TP size, the replicas that the model likes best.

    Of trainers beside the same replicas only the largest is kept, because the others leave GPUs idle.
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
    """The trainer's layouts on exactly so many GPUs, the fastest first."""
    layouts = [each for each in train_layouts(model.problem, num_gpus) if each.num_gpus == num_gpus]
    return sorted(layouts, key=model.train_s)


def for_streaming(layouts: Sequence[TrainLayout], tp: int) -> TrainLayout:
    """The first of the layouts whose data-parallel rank is nearest in size to a replica of this TP size.

    A larger rank has to wait for several replicas, and a smaller one is slower on a step's last, longest trajectory.
    """
    sizes = {layout.num_gpus // layout.dp for layout in layouts}
    size = max((each for each in sizes if each <= tp), default=min(sizes))
    return next(layout for layout in layouts if layout.num_gpus == size * layout.dp)


def colocations(layouts: Sequence[TrainLayout], model: StepModel) -> list[Plan]:
    """For each TP size, equal replicas on all GPUs, with the first of these layouts on the same GPUs."""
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
    """TP sizes that fill the trainer's GPUs, as large as the plan's own replicas where that fits."""
    sets = ReplicaSets.of(model.problem)
    lent: list[int] = []
    for tp in reversed(sets.tp[list(sets.allowed)].tolist()):
        if tp <= plan.rollout_tp[0]:
            lent += [tp] * ((plan.train_gpus - sum(lent)) // tp)
    return tuple(lent)


def ranked(plans: Iterable[Plan], model: StepModel) -> list[Plan]:
    """The fastest first; of those that wait for the same trainer, the one whose rollout has most to spare."""

    def seconds(plan: Plan) -> tuple[float, float]:
        found = model.predict(plan)
        return found.step_s, max(found.rollout_s, found.staleness_s)

    return sorted(plans, key=seconds)


def adjacent(plan: Plan, plans: Iterable[Plan]) -> Iterator[tuple[str, Plan]]:
    """Yield the nearest plans with another trainer size or another largest TP size, each with its direction."""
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
    """Sets of replicas that fill the GPUs beside such a trainer and keep to the constraints, each largest first."""
    train = np.array([train_gpus])
    counts = sets.filled(train)[0] if sets.problem.constraints.is_free else sets.all(train_gpus)
    if counts is None or not len(counts):
        return []
    rows = counts[sets.fit(counts, sets.places(train))]
    return list(dict.fromkeys(tuple(np.repeat(sets.tp, row)[::-1].tolist()) for row in rows))
