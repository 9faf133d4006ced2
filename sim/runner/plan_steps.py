"""Estimates a plan's train step time by simulating a few steps, for the planner.

The workload is resampled from a trajectory history. A history stores only each trajectory's totals, without turns
or prompt groups. Output tokens, tool results and waits are therefore spread evenly over the turns. Groups are
rebuilt from trajectories with equal prompt lengths, because routers exploit the similarity of a prompt's samples,
and those all start from the same prompt.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from math import inf
from statistics import fmean
from typing import Any, Final

import numpy as np

from libra.core.actions import Step
from libra.core.events import TrainStepFinished
from libra.core.ids import Supply
from libra.core.streams import stream
from libra.job.choices import EVERY_KIND
from libra.job.planning import plan_settings
from libra.job.resolved import Resolved
from libra.job.workload import kept_share
from libra.planner.history import TrajectorySizes
from libra.planner.problem import Plan
from libra.workloads.environment import episode_slots
from libra.workloads.table import Chunk, Floats, Ints
from sim.backend.cluster import build_backend
from sim.runner.assembly import both, make_driver
from sim.runner.extent import Extent

_OVERSAMPLING_FACTOR: Final = 16
"""The number of trajectories generated for each one that training needs. If too many are dropped, for example
because none fits the engines, the steps do not finish.
"""

_ENDLESS: Final = {"total_steps": 1_000_000}

FIXED_PLAN: Final[dict[str, Any]] = {
    "global_resource_planner": {},  # Keep the plan fixed, and lend no GPUs.
    "policies.planning": {},
    "sim.faults": {},
    "sim.max_sim_s": None,  # The full run's time limit does not apply to this evaluation.
}
"""The settings under which a job shows the speed of one plan."""


class DrawnSource:
    """A workload source that resamples trajectories from a history, deterministically for a seed.

    Each pass over the history uses every trajectory once, except a remainder too small for a group. The mean
    length therefore stays close to the history's.

    Args:
        sizes: The history of past trajectories.
        n_samples: The number of samples per prompt group.
        least: Stop after the pass that reaches this many trajectories, or never if None.
        starts_s: Each trajectory's environment startup time. None spreads that time over the turns.
        repeats: Whether every pass has the groups of the first, in the same order.
        kept_share: The fraction of groups that survive reward filtering. The others get all-equal rewards.
        has_parts: Keep startup and reward times separate from tool time, as needed to simulate limits on
            their concurrency.
    """

    supply = Supply.PULL

    def __init__(
        self,
        sizes: TrajectorySizes,
        *,
        seed: int,
        n_samples: int,
        least: int | None = None,
        starts_s: Floats | None = None,
        repeats: bool = False,
        kept_share: float = 1.0,
        has_parts: bool = False,
    ) -> None:
        self._has_parts = has_parts
        self._kept_share = kept_share
        self._repeats = repeats
        self._starts_s = np.zeros(len(sizes)) if starts_s is None else starts_s
        self._sizes = sizes
        self._least = inf if least is None else least
        self._seed = seed
        self._n_samples = n_samples
        self._by_prompt = np.argsort(sizes.prompt_tokens, kind="stable")
        self._num_passes = self._num_groups = 0

    def next_chunk(self) -> Chunk | None:
        """Return the trajectories of the next pass over the history, or None at the end."""
        if self._num_groups * self._n_samples >= self._least:
            return None
        groups = self._drawn_groups()
        first_group = self._num_groups
        self._num_passes += 1
        self._num_groups += len(groups)
        chunk = _expand_to_chunk(self._sizes, self._starts_s, groups, first_group)
        if self._has_parts:
            chunk = _with_start_and_reward_times(chunk, self._sizes, groups.ravel())
        if self._kept_share == 1:
            return chunk
        is_kept = (
            stream(self._seed, "evaluation.rewards", self._num_passes).random(len(groups)) < self._kept_share
        )
        return replace(chunk, reward=np.where(np.repeat(is_kept, groups.shape[1]), np.nan, 0.0))

    def _drawn_groups(self) -> Ints:
        rng = stream(self._seed, "evaluation.groups", 0 if self._repeats else self._num_passes)
        num, n_samples = len(self._by_prompt), self._n_samples
        num_groups = max(1, num // n_samples)
        # Start at a random offset, so that each pass leaves out a different remainder.
        places = (int(rng.integers(num)) + np.arange(num_groups * n_samples)) % num
        return rng.permutation(self._by_prompt[places].reshape(num_groups, n_samples))


def _expand_to_chunk(sizes: TrajectorySizes, starts_s: Floats, groups: Ints, first_group: int) -> Chunk:
    """Expand per-trajectory totals into multi-turn trajectories. `groups` indexes `sizes`, as [groups, samples]."""
    num_groups, n_samples = groups.shape
    rows = groups.ravel()
    num_turns = sizes.num_turns[rows]
    first_turn = np.append(0, np.cumsum(num_turns))
    owner = np.repeat(np.arange(len(rows)), num_turns)
    turn = np.arange(first_turn[-1]) - first_turn[owner]
    output = np.maximum(1, _part(sizes.output_tokens[rows][owner], turn, num_turns[owner]))
    returned = sizes.context_tokens - sizes.prompt_tokens - sizes.output_tokens
    payload = _part(returned[rows][owner], turn, np.maximum(1, num_turns - 1)[owner])
    payload[first_turn[1:] - 1] = 0  # The last turn has no tool result.
    added = np.cumsum(output + payload) - output - payload
    context = sizes.prompt_tokens[rows][owner] + added - added[first_turn[:-1]][owner]
    before = np.append(0, (context + output)[:-1])
    shared = np.repeat(sizes.prompt_tokens[groups].min(axis=1), n_samples)
    before[first_turn[:-1]] = shared
    group_id = first_group + np.repeat(np.arange(num_groups), n_samples)
    sample = np.tile(np.arange(n_samples), num_groups)
    return Chunk(
        trajectory_id=group_id * n_samples + sample,
        group_id=group_id,
        prompt_id=group_id,
        sample_index=sample,
        group_size=np.full(len(rows), n_samples),
        arrival_s=np.zeros(len(rows)),
        start_latency_s=starts_s[rows],
        reward=np.full(len(rows), np.nan),
        source_id=("",) * len(rows),
        prefix=tuple(
            [
                ((-1 - group, tokens),)
                for group, tokens in zip(group_id.tolist(), shared.tolist(), strict=True)
            ]
        ),
        first_turn=first_turn,
        prompt_tokens=context,
        output_tokens=output,
        prefix_tokens=before,
        tool=np.zeros(len(owner), dtype=np.int64),
        tool_latency_s=((sizes.waits_s - starts_s) / sizes.num_turns)[rows][owner],
        tool_status=np.zeros(len(owner), dtype=np.int64),
        payload_tokens=payload,
        tool_names=("",),
        forked_tokens=np.maximum(sizes.trained_tokens - sizes.context_tokens, 0)[rows],
    )


def _with_start_and_reward_times(chunk: Chunk, sizes: TrajectorySizes, rows: Ints) -> Chunk:
    """Return `chunk`'s trajectories with the startup, tool and reward times from the given `rows` of `sizes`.

    Tool time is spread evenly over a trajectory's tool calls.
    """
    num_calls, in_tools_s = sizes.num_turns[rows] - 1, sizes.in_tools_s[rows]
    latency_s = np.repeat(in_tools_s / np.maximum(num_calls, 1), num_calls + 1)
    latency_s[chunk.first_turn[1:] - 1] = sizes.reward_s[rows] + in_tools_s * (num_calls == 0)
    return replace(chunk, start_latency_s=sizes.start_s[rows], tool_latency_s=latency_s)


def _part(total: Ints, index: Ints, num: Ints) -> Ints:
    """Split the integer `total` into `num` nearly equal parts and return part `index`."""
    return (index + 1) * total // num - index * total // num


class StepSimulator:
    """A `libra.planner.evaluation.Evaluator` that measures plans' step times by short simulations.

    It simulates the experiment's own policies, costs and settings on each plan's GPUs. All plans get the same
    trajectories, resampled from the history, so differences are due to the plan. Faults are disabled, because
    a replica lost under only one plan would decide the comparison.

    Args:
        resolved: The experiment config, including its `sim` section.
        settings: Config overrides, by dotted key.
    """

    def __init__(self, resolved: Resolved, settings: Mapping[str, Any] | None = None) -> None:
        self._resolved = resolved
        self._settings = {**(settings or {}), **FIXED_PLAN}

    def __call__(
        self, plans: Sequence[Plan], sizes: TrajectorySizes, num_steps: int, train_scale: float = 1.0
    ) -> tuple[float, ...]:
        """Simulate each plan and return its steady step time in seconds, or infinity if it cannot finish.

        `sizes` is the trajectory history to resample, and `train_scale` a factor on the time of training.
        """
        return tuple([self.simulate_plan(plan, sizes, num_steps, train_scale=train_scale) for plan in plans])

    @cached_property
    def _kept_share(self) -> float:
        return kept_share(self._resolved)

    def simulate_plan(
        self,
        plan: Plan,
        sizes: TrajectorySizes,
        num_steps: int,
        record: Callable[[Step], None] | None = None,
        train_scale: float = 1.0,
    ) -> float:
        """Simulate one plan's first steps, and return its steady step time, or infinity if it stalls.

        Dropping stale groups removes the long ones. To keep a plan from gaining by that, the time is rescaled to the
        token count of a mean batch, as in the analytical model.
        """
        settings = {**self._settings, **plan_settings(plan), **_ENDLESS}
        if train_scale != 1:
            settings["cost.train.time_factor"] = (
                train_scale * self._resolved.experiment.cost.train.time_factor
            )
        resolved = self._resolved.vary(settings, "simulated plan", keeps=EVERY_KIND)
        workload = drawn_source(resolved, sizes, self._kept_share, num_steps)
        backend = build_backend(resolved, workload=workload)
        extent = Extent(resolved, backend, num_steps=num_steps, has_own_workload=False, level="summary")
        batch_tokens: list[int] = []

        def on_step(step: Step) -> None:
            extent.on_step(step)
            if isinstance(step.event, TrainStepFinished):
                batch_tokens.append(step.event.num_tokens)

        driver = make_driver(extent.job, extent.backend, both(on_step, record))
        extent.begin(driver, None)
        driver.run()
        if extent.fit is None:
            return inf
        if resolved.experiment.policies.training.get("on_stale", "wait") == "wait":
            return extent.fit.step_s
        mean_tokens = extent.job.experiment.batch_size * float(sizes.trained_tokens.mean())
        return extent.fit.step_s * mean_tokens / fmean(batch_tokens[extent.fit.start_steps :])


def drawn_source(job: Resolved, sizes: TrajectorySizes, share_kept: float, num_steps: int) -> DrawnSource:
    """Return a workload resampled from the trajectory history `sizes`, large enough for `num_steps` train steps.

    Args:
        share_kept: The fraction of groups that dynamic sampling keeps.
    """
    experiment = job.experiment
    slots = episode_slots(experiment.workload)
    return DrawnSource(
        sizes,
        seed=experiment.seed,
        n_samples=experiment.n_samples,
        least=round(_OVERSAMPLING_FACTOR * num_steps * experiment.batch_size / share_kept),
        kept_share=share_kept,
        has_parts=slots is not None and slots.may_bind(experiment.max_concurrent_rollouts),
    )
