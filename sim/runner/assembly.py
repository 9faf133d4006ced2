"""Builds the driver of a simulated run and opens its trajectory history.

History is written only if the experiment names a path. A relative path lies in the run's directory, so each sweep
cell has its own. An absolute path is shared by consecutive runs and protected by a lock.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

from libra.config.resolve import Resolved
from libra.core.step import Step
from libra.policies.causal.history import CompletedTrajectory
from libra.record.evidence import RunEvidence, Say
from sim.model.config import SimConfig
from sim.model.driver import SimDriver, World
from sim.model.world.episodes import Episode
from sim.model.world.foresight import EpisodeForesight
from sim.runner._verl_limits import check_host
from sim.runner.locks import only_writer


def warm_evidence(resolved: Resolved) -> tuple[CompletedTrajectory, ...]:
    """What the experiment says to begin with. Raises UserError."""
    paths = resolved.evidence_paths()
    return () if paths is None else paths.warm()


@contextmanager
def evidence_of(
    resolved: Resolved, folder: Path | None, say: Say, warm: Sequence[CompletedTrajectory]
) -> Iterator[RunEvidence]:
    """What a run in `folder` is given, `warm` first, and leaves; None: nothing. Raises UserError."""
    paths = resolved.evidence_paths()
    stem = None if paths is None or folder is None else paths.stem(folder)
    with ExitStack() as stack:
        if paths is not None and stem is not None and paths.is_shared:
            stack.enter_context(only_writer(stem))
        # The run's own directory appears when the run is over, so forcing single lines to the disk saves nothing.
        learnt = RunEvidence(warm, stem, say=say, sync_every=0)
        stack.callback(learnt.close)
        yield learnt


def both(first: Callable[[Step], None], second: Callable[[Step], None] | None) -> Callable[[Step], None]:
    """One call for two, or the first itself."""
    if second is None:
        return first

    def on_step(step: Step) -> None:
        first(step)
        second(step)

    return on_step


def make_driver(
    resolved: Resolved,
    world: World,
    record: Callable[[Step], None],
    on_progress: Callable[[float], None] | None = None,
    learnt: RunEvidence | None = None,
) -> SimDriver:
    """The experiment's policies in a world, ready to run: they may foresee the episodes that the driver will make.

    learnt: evidence that they begin with, and the keeper of what comes to it.
    """
    config: SimConfig = resolved.private["sim"]
    check_host(resolved)
    episodes: dict[int, Episode] = {}
    given: dict[str, object] = {"foresight": EpisodeForesight(episodes, config.tool_timeout_s)}
    if learnt is not None:
        given["evidence"] = learnt.given
    controller = resolved.build_controller(given, debug=config.debug)
    if learnt is not None:
        record = both(record, learnt.observer(controller.view))
    return SimDriver(
        controller, world, config, record, on_progress, episodes, resolved.prompt_columns(controller)
    )
