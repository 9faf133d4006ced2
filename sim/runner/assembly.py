"""Builds the driver of a simulated run and opens its trajectory history.

History is written only if the experiment specifies a path. A relative path is inside the run's directory, so
each run of a sweep has its own. An absolute path is shared by consecutive runs and protected by a lock.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from libra.config.schema import DEFAULT_KINDS
from libra.config.unchecked import origin_at
from libra.core.actions import Step
from libra.core.errors import UserError
from libra.job.policies.requirements import check_router
from libra.job.resolved import Resolved
from libra.policies.prediction.history import CompletedTrajectory
from libra.record.trajectory_history import RunHistory, Say
from sim.backend.config import sim_config
from sim.backend.driver import SimDriver, SimulatedBackend
from sim.backend.episodes import Episode
from sim.backend.foresight import EpisodeForesight
from sim.runner.locks import only_writer


def warm_history(resolved: Resolved) -> tuple[CompletedTrajectory, ...]:
    """Load the trajectory history configured for a warm start. May raise UserError."""
    paths = resolved.history_paths()
    return () if paths is None else paths.warm()


@contextmanager
def history_of(
    resolved: Resolved, folder: Path | None, say: Say, warm: Sequence[CompletedTrajectory]
) -> Iterator[RunHistory]:
    """Open a run's trajectory history, initialized with `warm`. May raise UserError.

    Args:
        folder: The run's directory, or None to write no history.
    """
    paths = resolved.history_paths()
    stem = None if paths is None or folder is None else paths.stem(folder)
    with ExitStack() as stack:
        if paths is not None and stem is not None and paths.is_shared:
            stack.enter_context(only_writer(stem))
        # The run's directory appears only when the run ends, so syncing each line to disk would preserve
        # nothing.
        learnt = RunHistory(warm, stem, say=say, sync_every=0)
        stack.callback(learnt.close)
        yield learnt


def both(first: Callable[[Step], None], second: Callable[[Step], None] | None) -> Callable[[Step], None]:
    """Return a callback that calls `first` and then `second`, or just `first` if `second` is None."""
    if second is None:
        return first

    def on_step(step: Step) -> None:
        first(step)
        second(step)

    return on_step


def make_driver(
    resolved: Resolved,
    backend: SimulatedBackend,
    record: Callable[[Step], None],
    on_progress: Callable[[float], None] | None = None,
    learnt: RunHistory | None = None,
) -> SimDriver:
    """Build a driver that runs the experiment's scheduling policies on the simulated `backend`.

    Oracle policies can request the true future output lengths and tool latencies.

    Args:
        learnt: The trajectory history that the policies start with, which also records new trajectories.
    """
    config = sim_config(resolved)
    check_host(resolved)
    episodes: dict[int, Episode] = {}
    given: dict[str, object] = {"foresight": EpisodeForesight(episodes, config.wait_limit_s)}
    if learnt is not None:
        given["evidence"] = learnt.given
    controller = resolved.build_controller(given, debug=config.debug)
    if learnt is not None:
        record = both(record, learnt.observer(controller.view))
    return SimDriver(
        controller, backend, config, record, on_progress, episodes, resolved.prompt_columns(controller)
    )


def check_host(resolved: Resolved) -> None:
    """Raise UserError if `sim.host` is verl and the config uses a feature that verl lacks."""
    if resolved.private["sim"].host != "verl":
        return
    check_router(resolved.policies["routing"].entry)
    for key, what in _unsupported_settings(resolved):
        raise UserError(
            f"verl cannot {what}",
            place=origin_at(resolved.document, key),
            key=key,
            fix="leave it as recorded, or set sim.host to libra to simulate Libra's executor",
        )


def _unsupported_settings(resolved: Resolved) -> Iterator[tuple[str, str]]:
    experiment = resolved.experiment
    rollout = experiment.heterogeneous_rollout
    if len(set(rollout.tp_list())) > 1:
        yield "heterogeneous_rollout.instances", "run engines of several TP sizes"
    if rollout.engine.speculation.enabled and rollout.engine.speculation.group_drafts:
        yield "heterogeneous_rollout.engine.speculation.group_drafts", "draft from a group's other samples"
    if experiment.start_ahead.enabled:
        yield "start_ahead.enabled", "start environments before their samples"
    if experiment.global_resource_planner.enabled:
        yield "global_resource_planner.enabled", "change the split of its GPUs by a plan"
    for role in ("admission", "training"):
        if (kind := resolved.policies[role].entry.kind) not in (DEFAULT_KINDS[role], "verl_refill"):
            yield f"policies.{role}.kind", f"run the {role} policy {kind}"
    if not experiment.training:
        return
    if experiment.stream_training:
        yield "stream_training", "train on a part of a batch while the rest is generated"
    if experiment.colocate and experiment.sync_interval > 1:
        yield "sync_interval", "wake colocated engines with older weights"
    if experiment.max_concurrent_rollouts < experiment.batch_size and not _filters_groups(resolved):
        yield "max_concurrent_rollouts", f"hold back a part of a batch of {experiment.batch_size:,}"


def _filters_groups(resolved: Resolved) -> bool:
    """Return whether the verl job generates new prompt groups to replace those that it filters out.

    Such a job never has a whole batch in flight, so its concurrency may be below the batch size.
    """
    # Imported lazily, because it loads the verl config reader.
    from libra.frameworks.hosted_caveats import played_job

    played = played_job(resolved)
    return played is not None and played[0].job().filters
