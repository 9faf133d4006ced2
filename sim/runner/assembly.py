"""Builds the driver of a simulated run and opens its trajectory history.

History is written only if the experiment specifies a path. A relative path is inside the run's directory, so
each run of a sweep has its own. An absolute path is shared by consecutive runs and protected by a lock.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from libra.core.step import Step
from libra.job.resolved import Resolved
from libra.policies.prediction.history import CompletedTrajectory
from libra.record.trajectory_history import RunHistory, Say
from sim.backend.driver import SimDriver, SimulatedBackend
from sim.backend.episodes import Episode
from sim.backend.foresight import EpisodeForesight
from sim.backend.tool_timeout import sim_config
from sim.runner.locks import only_writer
from sim.runner.verl_limits import check_host


def warm_history(resolved: Resolved) -> tuple[CompletedTrajectory, ...]:
    """Load the trajectory history configured for a warm start. May raise UserError."""
    paths = resolved.history_paths()
    return () if paths is None else paths.warm()


@contextmanager
def evidence_of(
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
    world: SimulatedBackend,
    record: Callable[[Step], None],
    on_progress: Callable[[float], None] | None = None,
    learnt: RunHistory | None = None,
) -> SimDriver:
    """Build a driver that runs the experiment's policies on the simulated backend `world`.

    Oracle policies can request the true future output lengths and tool latencies.

    Args:
        learnt: The trajectory history that the policies start with, which also records new trajectories.
    """
    config = sim_config(resolved)
    check_host(resolved)
    episodes: dict[int, Episode] = {}
    given: dict[str, object] = {"foresight": EpisodeForesight(episodes, config.call_limit_s)}
    if learnt is not None:
        given["evidence"] = learnt.given
    controller = resolved.build_controller(given, debug=config.debug)
    if learnt is not None:
        record = both(record, learnt.observer(controller.view))
    return SimDriver(
        controller, world, config, record, on_progress, episodes, resolved.prompt_columns(controller)
    )
