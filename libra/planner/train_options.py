"""What the trainer can be: for each number of GPUs the layout that trains fastest.

Guarantees that every layout returned can be built and fits in memory with the longest trajectory. Only the fastest
for its GPUs is kept, and only where no smaller trainer is as fast: what training takes is all that the rest of a
plan sees of a layout, and GPUs that it does not take are free for replicas or stay idle.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace

from libra.core.errors import UserError
from libra.cost._memory_plan import MemoryPlan, SharedEngines, Sizing, plan_memory
from libra.cost.training.layout import TrainLayout, check_layout, is_searched
from libra.cost.training.layout_search import Degrees, TrainerPool, layout_with
from libra.cost.training.memory import feasibility
from libra.planner.problem import CONTEXT_DEGREES, Problem
from libra.planner.step_model import StepModel


@dataclass(frozen=True, slots=True)
class TrainOption:
    """A layout and the seconds that a step and its publication take in it."""

    layout: TrainLayout
    train_s: float


@dataclass(frozen=True, slots=True)
class TrainOptions:
    """undominated: rising in GPUs, falling in time. num_layouts: that fit and were timed. by_stages: the fastest
    for each number of GPUs and of pipeline stages."""

    undominated: tuple[TrainOption, ...]
    num_layouts: int
    by_stages: tuple[TrainOption, ...] = ()


def train_options(model: StepModel, most_gpus: int) -> TrainOptions:
    """Of the model's problem, with at most so many GPUs."""
    by_stages: dict[tuple[int, int], TrainOption] = {}
    fastest: dict[int, TrainOption] = {}
    num_layouts = 0
    for layout in train_layouts(model.problem, most_gpus):
        num_layouts += 1
        option = TrainOption(layout, model.train_s(layout))
        if option.train_s < by_stages.setdefault((layout.num_gpus, layout.pp), option).train_s:
            by_stages[layout.num_gpus, layout.pp] = option
        if option.train_s < fastest.setdefault(layout.num_gpus, option).train_s:
            fastest[layout.num_gpus] = option
    undominated: list[TrainOption] = []
    for _, option in sorted(fastest.items()):
        if not undominated or option.train_s < undominated[-1].train_s:
            undominated.append(option)
    return TrainOptions(tuple(undominated), num_layouts, tuple(by_stages.values()))


def train_layouts(problem: Problem, most_gpus: int) -> Iterator[TrainLayout]:
    """All layouts that the constraints allow and that fit in memory.

    TP lies within a node. A data-parallel replica gets at least one trajectory of a batch.
    """
    for micro_batch_tokens in problem.micro_batch_tokens:
        for shares in _models(problem, most_gpus):
            fits = False
            for dp in _data_parallel(problem, most_gpus, shares):
                try:
                    layout = layout_of(problem, shares._replace(dp=dp), micro_batch_tokens)
                    check_layout(problem.model, layout)
                except UserError:
                    continue
                if problem.constraints.copy_gpus not in (0, layout.copy_gpus):
                    break
                if problem.abilities.layout:  # its memory is checked where the trainer starts
                    fits = problem.abilities.layout == layout.numbers
                else:  # more replicas split the optimizer further, so what fits once fits from there on
                    fits = fits or _fits(problem, layout)
                if fits:
                    yield layout


def layout_of(problem: Problem, degrees: Degrees, micro_batch_tokens: int) -> TrainLayout:
    """The problem's trainer in these degrees, on GPUs of its own. Raises UserError where they cannot be built."""
    return memory_plan_of(problem, degrees, micro_batch_tokens).layout


def memory_plan_of(
    problem: Problem, degrees: Degrees, micro_batch_tokens: int, engines: SharedEngines | None = None
) -> MemoryPlan:
    """The memory plan of the problem's trainer in these degrees. Raises UserError as `plan_memory` does."""
    able = problem.abilities.transformer_engine and problem.trainer.sequence_parallel
    config = replace(problem.trainer, micro_batch_tokens=micro_batch_tokens, sequence_parallel=able)
    longest = problem.longest_sequence_tokens
    if config.implementation != "libra":  # It has no plan, and a search builds thousands of layouts.
        return MemoryPlan(layout_with(config, degrees, longest))
    num_gpus = degrees.tp * degrees.pp * degrees.cp * degrees.dp
    pool = TrainerPool(problem.gpu, num_gpus, problem.gpus_per_node, longest)
    return plan_memory(config, degrees, Sizing(problem.model, pool, problem.batch_size, engines))


def _fits(problem: Problem, layout: TrainLayout) -> bool:
    """A plan that the executor's trainer can build must also fit in it, whichever trainer is priced."""
    gpu, model, longest = problem.gpu, problem.model, problem.longest_sequence_tokens
    if not feasibility(gpu, model, layout, longest_sequence_tokens=longest).fits:
        return False
    if layout.implementation == "libra" or model.layers:
        return True
    own = replace(layout, implementation="libra")
    try:
        check_layout(model, own)
    except UserError:
        return True
    return _fits(problem, own)


def _models(problem: Problem, most_gpus: int) -> Iterator[Degrees]:
    """How many GPUs may share one copy of the model, by dimension; DP is 1."""
    trainer, limits, model = problem.trainer, problem.constraints, problem.model
    cp_given = trainer.train_cp_size if trainer.train_cp_size > 1 else 0
    splits_sequences = problem.abilities.transformer_engine
    tensors = tuple(tp for tp in _divisors(problem.gpus_per_node) if is_searched(model, tp, 1))
    stages = tuple(pp for pp in range(1, model.num_layers + 1) if is_searched(model, 1, pp))
    for tp in _degrees("tp", trainer.train_tp_size, limits.train_tp, tensors):
        for pp in _degrees("pp", trainer.train_pp_size, limits.train_pp, stages):
            for cp in _degrees("cp", cp_given, limits.train_cp, CONTEXT_DEGREES):
                able = problem.gpus_per_node % tp == 0 and (cp == 1 or splits_sequences)
                if able and tp * pp * cp <= most_gpus:
                    for ep in (
                        [trainer.train_ep_size]
                        if trainer.train_ep_size
                        else _divisors(model.num_experts or 1)
                    ):
                        yield Degrees(tp, pp, cp, 1, ep)


def _degrees(name: str, given: int, allowed: tuple[int, ...], otherwise: tuple[int, ...]) -> tuple[int, ...]:
    """The degree that the trainer is given, or those that are allowed."""
    if given and allowed and given not in allowed:
        raise UserError(
            f"{given} is not in global_resource_planner.allowed_train_{name} {list(allowed)}; "
            "leave it out, or allow it",
            key=f"trainer.train_{name}_size",
        )
    return (given,) if given else allowed or otherwise


def _data_parallel(problem: Problem, most_gpus: int, shares: Degrees) -> Iterator[int]:
    """Numbers of copies of the model, rising."""
    limits, gpus = problem.constraints, shares.tp * shares.pp * shares.cp
    most = min(problem.batch_size, most_gpus // gpus)
    given = problem.trainer.train_dp_size
    for dp in (given,) if given else range(1, most + 1):
        num = dp * gpus
        if dp > most or num < limits.min_train_gpus or num % limits.granularity_gpus:
            continue
        if limits.train_gpus not in (0, num):
            continue
        if problem.abilities.uneven_batches or problem.batch_size % dp == 0:
            yield dp


def _divisors(number: int) -> tuple[int, ...]:
    return tuple(size for size in range(1, number + 1) if number % size == 0)
