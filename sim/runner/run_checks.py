"""Warns when a finished simulation differs from what its config specified."""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

import numpy as np

from libra.config.reading.origin import DEFAULT
from libra.config.schema import DEFAULT_KINDS
from libra.config.unchecked import origin_at
from libra.core.ids import EndReason, Place, Supply
from libra.core.step import Step
from libra.core.views import ClusterView
from libra.job.resolved import Resolved
from libra.policies.user_code_checks import place_of
from libra.workloads.mixing.rule import exhausted_sources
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


def history_readers(job: Resolved) -> list[str]:
    """Return the names of the job's policies that may remember the lengths of finished prompts."""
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
