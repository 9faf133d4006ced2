"""The measured durations of a run's train steps, and the cost model's predictions for the same work."""

from collections.abc import Iterator
from typing import Any, NamedTuple

from libra.config.schema import ExperimentConfig
from libra.core.ids import Place
from libra.cost.training.shared_prompts import Group
from libra.job.resolved import Resolved
from libra.record.reader import Run
from libra.workloads.shaping.equal_rewards import are_equal
from sim.backend.cluster import build_backend
from sim.backend.plan import TrainerPlan
from sim.backend.step_time import whole_step_s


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
        world = build_backend(resolved)
        plan = TrainerPlan(world.train_step_s, world.publish_s, world.train_part_s, world.train_shared_s)
        return [part.seconds(plan) for part in self._parts]


def _computed_groups(run: Run, experiment: ExperimentConfig) -> dict[int, Group]:
    """Return (shared prefix tokens, sample lengths) for each finished prompt group, by group ID.

    Groups that the trainer skips for having equal rewards are omitted. The shared prefix is based on the
    group's shortest initial prompt.
    """
    turns: Any = run.turns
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
