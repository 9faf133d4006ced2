"""Helpers that convert a run record's tables into inputs for cost fitting.

They include the workload sizes that a calibration run covered. `sim.runner.fitted_sizes` compares later predictions
with them.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd

from libra.config.schema import ExperimentConfig
from libra.core.ids import Place
from libra.cost.serving.speculation import KEY
from libra.cost.serving.step_time import ReplicaCost
from libra.cost.training.shared_prompts import Group
from libra.job.resolved import Resolved
from libra.record.reader import Run
from libra.system.tables.names import value_at
from libra.workloads.shaping.groups import are_equal
from sim.backend.cluster import build_backend
from sim.backend.plan import TrainerPlan, whole_step_s
from sim.runner.fitted_sizes import TURN, Sizes, sizes_from

_QUANTILES: Final = (0.1, 0.9)


def columns_of(frame: Any) -> dict[str, Any]:
    """Return a DataFrame's columns as arrays, converting numbers to floats since they may be missing."""
    return {
        name: frame[name].to_numpy(dtype=np.float64, na_value=np.nan)
        if frame[name].dtype.kind in "iuf"
        else frame[name].to_numpy(dtype=object)
        for name in frame.columns
    }


def turn_columns(run: Run) -> dict[str, Any]:
    """Return the run's turn table as arrays, adding estimated rows for turns still in flight at the end.

    Those turns were not recorded, but took part in the last engine steps. Each is assumed to resemble the
    previous turn on its replica.
    """
    turns: Any = run.turns
    actions: Any = run.actions
    events: Any = run.events
    asked = actions[(actions["type"] == "SubmitTurn") & ~actions["action_id"].isin(events["closes"])]
    left = pd.merge_asof(
        asked[["t_s", "replica_id"]].astype({"replica_id": np.int64}),
        turns.astype({"replica_id": np.int64}).sort_values("submitted_s"),
        left_on="t_s",
        right_on="submitted_s",
        by="replica_id",
    ).dropna(subset="first_token_s")
    for name in ("started_s", "first_token_s"):
        left[name] = np.minimum(left[name] + left["t_s"] - left["submitted_s"], run.end_s)
    ended, in_flight = map(columns_of, (turns, left.assign(finished_s=run.end_s, status="in flight")))
    return {name: np.concatenate([column, in_flight[name]]) for name, column in ended.items()}


def weighted_quantile(values: Any, weights: Any, share: float) -> float:
    """Return the smallest value with at least the fraction `share` of the total weight at or below it."""
    order = np.argsort(values)
    below = np.cumsum(weights[order])
    return float(values[order][np.searchsorted(below, share * below[-1])])


def replica_costs(experiment: ExperimentConfig, run: Run) -> dict[int, ReplicaCost]:
    """Return the experiment's rollout cost model for each TP size that the run used."""
    return experiment.rollout_costs(further=tuple(int(tp) for tp in run.turns["tp"].unique()))


def pauses_for_loads(run: Run) -> Any:
    """Return when each replica was paused to load weights, as a table indexed by action ID.

    The columns are `replica_id`, `started_s` and `finished_s`. A real engine stalls before its load starts,
    while it handles the pause request, so `started_s` includes an estimate of that time (except with direct
    weight sync).
    """
    events: Any = run.events
    actions: Any = run.actions
    loads = events[events["type"] == "WeightsLoaded"].set_index("closes")
    asked_s = actions[actions["type"] == "LoadWeights"].set_index("action_id")["t_s"]
    loads = loads.loc[loads.index.isin(asked_s.index), ["replica_id", "started_s", "finished_s"]]
    # The shortest wait before any load estimates the time to pause. With direct sync, every load may have
    # waited for the trainer instead.
    if len(loads) and value_at(run.config, "cost.sync.mode") != "direct":
        loads["started_s"] -= max(0.0, (loads["started_s"] - asked_s).min())
    return loads


def recorded_sizes(run: Run) -> Sizes:
    """Return the distributions of a recorded run's batch sizes, token counts and engine concurrency."""
    turns: Any = run.turns
    steps: Any = run.train_steps
    turns = turns[turns["started_s"] >= 0]
    drafts = value_at(run.config, KEY)
    drafted = drafts["num_speculative_tokens"] if value_at(drafts, "enabled") else 0
    rows = np.column_stack([turns[list(TURN)].to_numpy(np.float64), turns["status"] == "finished"])
    return sizes_from(rows, steps[["num_trajectories", "num_tokens"]].to_numpy(np.float64), drafted)


def ranges(sizes: Sizes) -> dict[str, list[float]]:
    """Return each workload size's typical range, for `cost.fitted_sizes`.

    A range excludes rare extremes, but always contains the mean.
    """
    found: dict[str, list[float]] = {}
    for name, (values, weights) in sizes.items():
        ends = [weighted_quantile(values, weights, share) for share in _QUANTILES]
        mean = np.average(values, weights=weights)
        found[name] = [int(min(ends[0], mean)), int(np.ceil(max(ends[1], round(mean, 6))))]
    return found


class _Part(NamedTuple):
    """A whole train step, or one chunk of its batch if gradients are computed as samples arrive (streaming).

    `num_ranks` is the number of DP ranks that computed it, or 0 for all.
    """

    groups: list[Group]
    num_ranks: int
    is_streamed: bool
    is_last: bool

    def seconds(self, plan: TrainerPlan) -> float:
        """Return the duration that the simulator predicts for this work."""
        if plan.shared_s:
            return plan.shared_s(*self)
        lengths = [length for _, members in self.groups for length in members]
        if self.is_streamed:
            return plan.streamed_part_s(lengths, self.num_ranks, last=self.is_last)
        return whole_step_s(plan.step_s, lengths)


class RecordedSteps:
    """The measured durations of a run's train steps and weight publications.

    With streaming training, each chunk of a batch is timed separately. Everything after the first trainer
    resize is ignored.
    """

    def __init__(self, run: Run, experiment: ExperimentConfig) -> None:
        events: Any = run.events
        events = events[~(events["type"] == "TrainerResized").cummax()]
        timed = list(_timed_parts(events, run.actions, _computed_groups(run, experiment)))
        self._parts = [part for part, _ in timed]
        self.seconds = [seconds for _, seconds in timed]
        published = events[events["type"] == "WeightsPublished"]
        self.published_s: list[float] = (published["finished_s"] - published["started_s"]).tolist()

    def modelled_s(self, resolved: Resolved) -> list[float]:
        """Return the predicted duration of each train step or streamed chunk under this config."""
        plan = build_backend(resolved).trainer
        return [part.seconds(plan) for part in self._parts]


def _computed_groups(run: Run, experiment: ExperimentConfig) -> dict[int, Group]:
    """Return (shared prefix tokens, sample lengths) for each finished prompt group, by group ID.

    Groups that the trainer skips for having equal rewards are omitted. The shared prefix is based on the
    group's shortest initial prompt.
    """
    turns: Any = run.turns.sort_values(["turn", "attempt"])  # The table lists aborted attempts last.
    finished: Any = run.trajectories
    finished = finished[finished["place"].isin([Place.FINISHED, Place.TRAINING, Place.TRAINED])].set_index(
        "trajectory_id"
    )
    contexts = (turns["prompt_tokens"] + turns["output_tokens"]).groupby(turns["trajectory_id"]).last()
    finished["length"] = contexts + finished["forked_tokens"].fillna(0)
    groups: dict[int, Group] = {}
    for group_id, members in finished.groupby("group_id"):
        if not (experiment.cost.train.skip_equal_rewards and are_equal(members["reward"].tolist())):
            lengths = [int(length) for length in members["length"]]
            # Each sample computes the prompt's last token itself.
            shared = min(int(members["prompt_tokens"].min()), min(lengths) - 1) - 1
            groups[int(group_id)] = (max(0, shared), lengths)
    return groups


def _timed_parts(events: Any, actions: Any, groups: dict[int, Group]) -> Iterator[tuple[_Part, float]]:
    asked = actions.set_index("action_id")
    accumulated: set[int] = set()
    for row in events[events["type"].isin(["GradientsAccumulated", "TrainStepFinished"])].itertuples():
        action, seconds = asked.loc[row.closes], float(row.finished_s - row.started_s)
        new = [groups[each] for each in action["group_ids"] if each in groups and each not in accumulated]
        if row.type == "TrainStepFinished":
            yield _Part(new, 0, bool(accumulated), is_last=True), seconds
            accumulated.clear()
        elif len(action["group_ids"]):
            yield _Part(new, len(action["dp_ranks"]), is_streamed=True, is_last=False), seconds
            accumulated.update(action["group_ids"])
        else:  # The gradients were discarded.
            accumulated.clear()
