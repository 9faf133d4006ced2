"""Warns when a finished simulation differs from its config, or probably missed its best GPU layout."""

from collections.abc import Callable, Iterator, Sequence
from statistics import fmean
from typing import Final, TypeAlias

import numpy as np

from libra.config.reading.tree import DEFAULT
from libra.config.schema import DEFAULT_KINDS
from libra.config.unchecked import origin_at
from libra.core import events as ev
from libra.core.actions import SolvePlan, Step
from libra.core.ids import EndReason, Place, Supply
from libra.core.views import ClusterView
from libra.job.resolved import Resolved
from libra.policies.user_code_checks import place_of
from libra.workloads.mix import exhausted_sources
from libra.workloads.opening import trace_of
from libra.workloads.recorded import RecordedSource
from libra.workloads.shaping.epochs import LimitedSource
from libra.workloads.shaping.groups import size_range
from libra.workloads.shaping.shared_prefixes import SharedPrefixes
from libra.workloads.synthetic import SyntheticSource
from libra.workloads.table import Chunk, WorkloadSource
from sim.runner.assembly import both

_MIN_DRIFT_COVERAGE: Final = 0.9
"""A run and its workload drift match if each spans at least this fraction of the other."""
_WITHOUT_HISTORY: Final = (
    *(kind for role, kind in DEFAULT_KINDS.items() if role != "planning"),
    *("kv_aware", "over_provision"),
)
"""The built-in policies known not to remember finished prompts' lengths. Any other policy might."""

_NOTABLE_LOSS: Final = 0.03
_NOTABLE_ERROR: Final = 0.1
_MIN_STEPS: Final = 30
"""The minimum number of train steps for judging the step time model. Fewer are too noisy."""
_NOTABLE_WAIT: Final = 0.02
"""The trainer is the bottleneck if it waits for less than this fraction of a step."""
_MIN_BUSY_STEPS: Final = 10
_CHECK: Final = "`python -m sim search` compares layouts by simulation"

_Layout: TypeAlias = tuple[tuple[int, ...], tuple[int, ...]]


def history_readers(job: Resolved) -> list[str]:
    """Return the names of the job's scheduling policies that may remember the lengths of finished prompts."""
    kinds = [chosen.entry.kind for chosen in job.policies.values()]
    return [kind.rpartition(":")[2] for kind in kinds if kind not in _WITHOUT_HISTORY]


class RunCheck:
    """Observes the workload during a simulation, then warns of differences from the config.

    Args:
        keeps_prefixes: Also collect the prompt prefixes that trajectories share, for the run's record.
    """

    def __init__(self, resolved: Resolved, source: WorkloadSource, *, keeps_prefixes: bool) -> None:
        self.prefixes = SharedPrefixes()
        self._resolved, self._trace = resolved, trace_of(source)
        self._source = source
        self._keeps_prefixes = keeps_prefixes and not isinstance(self._trace, SyntheticSource)
        self._group_sizes: set[int] = set()
        self._num_groups = 0
        self._sizes = None
        if resolved.experiment.cost.fitted_sizes:
            from sim.runner.fitted_sizes import SizeWatch

            self._sizes = SizeWatch(resolved.experiment)

    def observing(self, record: Callable[[Step], None]) -> Callable[[Step], None]:
        """Wrap the `record` callback to also collect turn and batch sizes, if the costs were calibrated.

        The sizes reveal whether the run extrapolates beyond its calibration.
        """
        return both(record, self._sizes.on_step if self._sizes else None)

    def note(self, chunk: Chunk) -> None:
        """Record the group sizes and shared prompt prefixes of newly loaded trajectories."""
        self._group_sizes.update(chunk.group_size.tolist())
        self._num_groups += len(set(chunk.group_id.tolist()))
        if self._keeps_prefixes:
            self.prefixes.add(chunk)

    def explained(self, problem: str) -> str:
        """Prefix a failure message with a possible cause, if the groups' sizes differ from `n_samples`."""
        groups = self._groups() if problem and self._resolved.experiment.training else ()
        return "; ".join([*groups, problem])

    def differences(self, reason: EndReason, view: ClusterView, batches: Sequence[int]) -> list[str]:
        """Return a warning for each way in which the run differed from its config.

        Args:
            batches: The number of trajectories in each train step.
        """
        found = [*self._batches(view, batches), *self._groups(), *self._prefixes(), *self._epochs(view)]
        found += exhausted_sources(view)
        found += self._sizes.warnings() if self._sizes else []
        # Any other ending is reported as unfinished.
        if reason in (EndReason.COMPLETED, EndReason.STEPS_DONE):
            found += [*self._drift(view, len(batches)), *self._time_span(view)]
        return found

    def _batches(self, view: ClusterView, batches: Sequence[int]) -> Iterator[str]:
        experiment = self._resolved.experiment
        others = [size for size in batches if size != experiment.batch_size]
        if not others:
            return
        if self._group_sizes != {experiment.n_samples}:
            cause = "a step takes batch_size / n_samples groups of any size"
        elif view.source_exhausted and others == [batches[-1]] and not view.count(Place.DROPPED):
            cause = "the prompts ran out"
        elif place := self._custom_choose_batch_location():
            cause = f"choose_batch ({place}) chose so, or trajectories were dropped; it can return [] to wait"
        else:
            cause = "trajectories were dropped, or the training policy chose so"
        yield (
            f"{len(others):,} of {len(batches):,} steps trained on {size_range(np.array(others))} trajectories, not "
            f"on batch_size={experiment.batch_size:,}, because {cause}"
        )

    def _custom_choose_batch_location(self) -> str:
        """Return the source location of the user's own `choose_batch`, if there is one."""
        policy = self._resolved.policies["training"].entry.policy
        return place_of(getattr(policy, "choose_batch", None))

    def _groups(self) -> Iterator[str]:
        experiment = self._resolved.experiment
        is_asked = experiment.training or origin_at(self._resolved.document, "n_samples") != DEFAULT
        if is_asked and self._group_sizes - {experiment.n_samples}:
            sizes = size_range(np.array(list(self._group_sizes)))
            yield f"n_samples is {experiment.n_samples}, but the workload was played in its own groups of {sizes}"

    def _prefixes(self) -> Iterator[str]:
        if isinstance(self._trace, RecordedSource) and self._trace.lost_prefixes:
            yield self._trace.lost_prefixes

    def _epochs(self, view: ClusterView) -> Iterator[str]:
        size = self._source.epoch_size if isinstance(self._source, LimitedSource) else None
        readers = history_readers(self._resolved)
        if readers and size is not None and sum(map(view.count, Place)) - view.count(Place.BACKLOG) > size:
            yield (
                "later epochs repeat the trace's lengths exactly, so a policy that learns from history "
                f"({', '.join(readers)} may) knows them in advance and gains too much; give a trace that is "
                "as long as the job"
            )

    def _drift(self, view: ClusterView, num_steps: int) -> Iterator[str]:
        experiment = self._resolved.experiment
        if not isinstance(self._trace, SyntheticSource) or not (span := self._trace.drift_groups):
            return
        used = self._num_groups
        if experiment.training:
            used = min(
                used, num_steps * experiment.batch_size // experiment.n_samples + view.num_groups_discarded
            )
        fix = f"set the drift's over_groups to {used} to span the run"
        if used < _MIN_DRIFT_COVERAGE * span:
            yield f"the run used {used:,} groups and so saw only {used / span:.0%} of its drift; {fix}"
        elif span < _MIN_DRIFT_COVERAGE * used:
            yield f"the drift ended after {span:,} of the {used:,} groups that the run used; {fix}"

    def _time_span(self, view: ClusterView) -> Iterator[str]:
        if self._trace.supply is Supply.PUSH and not view.source_exhausted:
            count = sum(map(view.count, Place))
            yield (
                f"the last train step ended the run after {count:,} arrivals, before the end of the trace; raise "
                "total_steps to play all of it"
            )


class PlanDoubts:
    """Monitors the planner's predictions to detect a probably suboptimal GPU layout.

    Each planning result is weighted by the time since the previous one.
    """

    def __init__(self) -> None:
        self._searched_s = 0.0
        self._found: list[tuple[_Layout, float, float]] = []
        """Each plan that a search found, its predicted gain, and the time since the previous search."""
        self._simulated: dict[_Layout, float] = {}
        """The latest simulated gain of the plans that were checked. It limits their predicted gain."""
        self._is_checking = False
        self._expected_s = self._ended_s = 0.0
        self._predicted_s = self._measured_s = 0.0
        self._num_steps = 0
        self._expected_wait = 0.0
        self._steps: list[tuple[float, float]] = []
        """The training time and total time of each step since the layout last changed."""

    def on_step(self, step: Step) -> None:
        """Update the predicted and measured step times from one controller step."""
        match event := step.event:
            case ev.PlanReady() if self._is_checking:
                self._simulated[event.train_layout, event.rollout_tp] = (
                    1 - event.step_s / event.current_step_s
                )
            case ev.PlanReady():
                gain = 1 - event.step_s / event.current_step_s
                self._found.append(
                    ((event.train_layout, event.rollout_tp), gain, step.now_s - self._searched_s)
                )
                self._searched_s, self._expected_s = step.now_s, event.current_step_s
                self._expected_wait = 1 - event.train_s / event.rollout_s if event.rollout_s else 0.0
            case ev.TrainerResized() | ev.ReplicaStopped():  # The prediction was for another layout.
                self._expected_s, self._steps = 0.0, []
            case ev.TrainStepFinished():
                if self._ended_s:  # The first step waits for a whole batch.
                    self._steps.append((event.finished_s - event.started_s, step.now_s - self._ended_s))
                if self._expected_s:
                    self._predicted_s += self._expected_s
                    self._measured_s += step.now_s - self._ended_s
                    self._num_steps += 1
                self._ended_s = step.now_s
            case _:
                return
        for action in step.actions:
            if isinstance(action, SolvePlan):
                self._is_checking = bool(action.checked_layout)

    def warnings(self) -> list[str]:
        """Return warnings that another GPU layout may be faster. Call this after the run ends."""
        found: list[str] = []
        lost_s = sum(
            max(0.0, min(gain, self._simulated.get(plan, gain))) * span_s
            for plan, gain, span_s in self._found
        )
        if lost_s > _NOTABLE_LOSS * self._ended_s:
            found.append(
                f"the plans that the run found would have saved {100 * lost_s / self._ended_s:.0f} % of its "
                f"time (predicted), had they been in force; see its table plans, and start from one. {_CHECK}"
            )
        error = self._predicted_s / self._measured_s - 1 if self._num_steps >= _MIN_STEPS else 0.0
        if abs(error) > _NOTABLE_ERROR:
            direction = "long" if error > 0 else "short"
            found.append(
                f"the step time model predicted steps {100 * abs(error):.0f} % too {direction}, "
                f"so another layout may be faster; {_CHECK}"
            )
        return found or self._undersized_trainer()

    def _undersized_trainer(self) -> list[str]:
        """Warn if the planner expected the trainer to wait for stragglers, but it hardly waited.

        The planner then keeps too many GPUs for rollout.
        """
        if len(self._steps) < _MIN_BUSY_STEPS:
            return []
        train_s, step_s = map(fmean, zip(*self._steps, strict=True))
        wait = 1 - train_s / step_s
        if wait > _NOTABLE_WAIT or not self._expected_wait > wait + _NOTABLE_WAIT:
            return []
        return [
            f"the step time model expects the trainer to wait for rollouts for {100 * self._expected_wait:.0f} % "
            f"of a step, but it hardly waited, so a layout with more training GPUs may be faster; {_CHECK}"
        ]
