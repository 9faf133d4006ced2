"""Decision replay: a recorded run's events, fed to a fresh controller, must give the recorded actions.

It holds for simulated and for real runs, because a policy has nothing but events, view and its seeded
generator to go by. Where it does not hold, something leaked into a decision (time, set order, an outside
state) or the record was changed; either way the first sequence number that differs is named.

A policy with foresight also has the workload to go by: it is opened again as the simulation opened it (configuration
and seed, tool faults included), and checked against every recorded arrival.
"""

import os
import re
import sys
from dataclasses import replace
from importlib import import_module
from itertools import zip_longest
from pathlib import Path
from types import ModuleType
from typing import Any, Protocol

from libra.config._workload import workload_of
from libra.config.document import Document
from libra.config.policies._snapshots import is_from_main, load_stored
from libra.config.policies.sections import as_recorded, own_kinds
from libra.config.resolve import Resolved, resolve
from libra.controller import Controller
from libra.core.errors import PolicyError, UserError
from libra.core.invariants import InvariantViolation
from libra.core.step import Step
from libra.policies._state import STATE_FILE, load_states
from libra.policies.guard import breach
from libra.record.evidence import read_given
from libra.record.own_files import POLICIES_FILE
from libra.record.reader import Run
from libra.record.upgrades import UnreadableRow
from libra.system._usercode.loading import is_file
from libra.system._usercode.snapshot import is_saved
from sim.fleet.replay import is_fleet, replay_fleet
from sim.model.config import SimConfig
from sim.model.world.faults import ToolFaults
from sim.model.world.foresight import EpisodeReplay
from sim.runner._replay_result import ReplayResult as ReplayResult
from sim.runner._replay_result import version_note as version_note
from sim.runner.attempts import attempts_of


class Recorded(Protocol):
    """A `RunResult` or `SweepResult`."""

    @property
    def directory(self) -> Path: ...


def replay(directory: Path | str | Recorded, *, trust_code: bool = False) -> ReplayResult:
    """Replay a run, or every run of a sweep. Raises UserError when one cannot be read or was not recorded in full.

    Whatever else a record leads to, be it changed by hand or made by another policy, is a difference.
    trust_code: use the classes from a notebook or script that the run has saved, which executes code from its folder.
    """
    path = Path(directory) if isinstance(directory, (str, os.PathLike)) else directory.directory
    if not path.is_dir() or (path / "manifest.json").is_file():
        return _replay_any(path, trust_code)
    results = {run: _replay_any(run, trust_code) for run in runs_below(path)}
    return ReplayResult(
        sum(each.num_events for each in results.values()),
        sum(each.num_actions for each in results.values()),
        next((f"{run}: {each.difference}" for run, each in results.items() if each.difference), ""),
    )


def _replay_any(directory: Path, trust_code: bool) -> ReplayResult:
    return replay_fleet(directory) if is_fleet(directory) else _replay_run(directory, trust_code)


def _needs_trust(kind: str, run: Run) -> bool:
    """Return whether a policy's code is a pickle, or a file that came with the run's folder."""
    source = kind.rpartition(":")[0]
    return is_saved(kind) or (
        is_file(source) and Path(source).resolve().is_relative_to(run.directory.resolve())
    )


def _recorded_document(run: Run, trust_code: bool) -> Document:
    document = Document(
        as_recorded(run.config, run.policies), {}, run.directory, str(run.directory), stored=True
    )
    if not trust_code and (saved := [kind for _, kind in own_kinds(document) if _needs_trust(kind, run)]):
        raise UserError(
            f"{run.directory}: its policy is saved in {saved[0]}; if you trust that file, add --trust-code "
            "(in Python: trust_code=True) to execute it"
        )
    if not (run.directory / POLICIES_FILE).is_file():
        return document
    if trust_code:
        return replace(
            document, policies={(each.role, each.kind): each for each in load_stored(run.directory)}
        )
    for _, kind in own_kinds(document):
        if is_from_main(kind) and not hasattr(sys.modules["__main__"], kind.partition(":")[2]):
            raise UserError(
                f"{run.directory}: {kind} comes from a notebook or script and is saved with the run; if you trust "
                "this folder, add --trust-code (in Python: trust_code=True) to execute it"
            )
    return document


def _replay_run(directory: Path, trust_code: bool) -> ReplayResult:
    run = Run.open(directory)
    try:
        tampered = run.verify()
        if tampered:
            return ReplayResult(0, 0, tampered)
        blocks = {"sim": SimConfig} if "sim" in run.config else {}
        resolved = resolve(_recorded_document(run, trust_code), blocks)
        changed = resolved.changed_policies(run.policies)
        world = _foreseen(run, resolved) if "sim" in blocks and resolved.asks_for("foresight") else None
        given: dict[str, object] = {"evidence": read_given(directory)}
        if world is not None:
            given["foresight"] = world.foresight
        controller = _controller_of(run, resolved, given)
    except UserError:
        raise
    except PolicyError as error:
        return ReplayResult(0, 0, str(error))
    except Exception as error:  # a manifest or a table that says something no program wrote
        raise UserError(f"{directory}: damaged ({_one_line(error)}); run it again") from error
    num_events = num_actions = 0
    steps = run.steps()
    while True:
        try:
            recorded = next(steps, None)
        except Exception as error:
            if isinstance(error, UserError) and not isinstance(error, UnreadableRow):
                raise
            what = f"seq {num_events}: the record cannot be read ({_one_line(error)})"
            return ReplayResult(num_events, num_actions, what + version_note(run.manifest, changed))
        if recorded is None:
            return ReplayResult(num_events, num_actions)
        if world is not None:
            world.before(recorded)
        try:
            difference = _difference(recorded, controller.handle(recorded.now_s, recorded.event))
        except Exception as error:  # of a policy, an invariant, or an event that fits nothing
            difference = _one_line(error)
        if difference:
            return ReplayResult(
                num_events,
                num_actions,
                f"seq {recorded.seq}: {difference}{version_note(run.manifest, changed)}",
            )
        if world is not None:
            world.after(recorded)
        num_events += 1
        num_actions += len(recorded.actions)


def _controller_of(run: Run, resolved: Resolved, given: dict[str, object]) -> Controller:
    """Return a fresh controller, whose policies have the state that a resumed run began with."""
    controller = resolved.build_controller(given)
    if STATE_FILE in run.manifest["files"]:
        path = run.directory / STATE_FILE
        load_states(resolved.policies_of(controller), path.read_bytes(), path)
    return controller


def _foreseen(run: Run, resolved: Resolved) -> EpisodeReplay:
    """What the run's policies could foresee. Raises UserError where the workload is gone."""
    experiment, config = resolved.experiment, resolved.private["sim"]
    try:
        workload = workload_of(experiment, Path(run.host.get("workload_folder") or run.directory))
    except UserError as error:
        raise UserError(
            (f"{run.directory}: a policy with foresight is replayed with the workload of its run: ", error)
        ) from error
    faults = ToolFaults(config.faults.slow_tool, experiment.seed)
    return EpisodeReplay(
        str(run.directory),
        workload,
        experiment.block_tokens,
        faults,
        config.tool_timeout_s,
    )


def _difference(recorded: Step, replayed: Step) -> str:
    """What differs between two steps, the first action that does by its number; empty if nothing."""
    if (recorded.seq, recorded.first_action_id) != (replayed.seq, replayed.first_action_id):
        return (
            f"numbering differs: recorded as seq {recorded.seq} from action {recorded.first_action_id} on, "
            f"replayed as seq {replayed.seq} from action {replayed.first_action_id} on"
        )
    pairs = zip_longest(recorded.actions, replayed.actions)
    for action_id, (was, becomes) in enumerate(pairs, recorded.first_action_id):
        if was != becomes and not _is_reworded(was, becomes):
            return f"action {action_id}: recorded {was or 'nothing'}, replayed {becomes or 'nothing'}"
    return ""


def _is_reworded(was: Any, becomes: Any) -> bool:
    """Whether two actions differ only by the earlier wording of reasons: no "(predicted)", and a GPU's number."""
    if type(was) is not type(becomes) or not isinstance(getattr(was, "reason", None), str):
        return False
    old = re.sub(r"the rank on GPU \d+ failed", "a rank failed", was.reason)
    new = re.sub(r"a rank on the GPUs of replica \d+ failed", "a rank failed", becomes.reason)
    return old == new.replace(" (predicted)", "") and replace(was, reason=becomes.reason) == becomes


def _one_line(error: Exception) -> str:
    if isinstance(error, (InvariantViolation, PolicyError)):
        return breach(error) if isinstance(error, InvariantViolation) else str(error)
    lines = str(error).splitlines()
    return f"{type(error).__name__}: {lines[0]}" if lines else type(error).__name__


def runs_below(directory: Path) -> list[Path]:
    """The run itself, all recorded attempts at a real run, or all finished cells of a sweep or a comparison.

    Raises UserError when it is none of them.
    """
    if (directory / "manifest.json").is_file():
        return [directory]
    attempts = attempts_of(directory)
    if attempts:  # and, of a real fleet, those of its pipelines
        pipelines = directory.glob("pipelines/*/attempts/[!.]*/manifest.json")
        return [*attempts, *sorted(path.parent for path in pipelines)]
    cells = ("cells/[!.]*", "[!.]*,seed=*")  # of a sweep; of a comparison by `sim fleet`
    found = sorted(path.parent for cell in cells for path in directory.glob(f"{cell}/manifest.json"))
    if not found:
        raise UserError(
            f"{directory}: neither a run directory nor a sweep with finished cells; give one of them"
        )
    return found


class _CallableModule(ModuleType):
    """`sim.replay` was released as this module, and users call it as they call `sim.run`."""

    __call__ = staticmethod(replay)

    def __reduce__(self) -> tuple[object, ...]:
        return import_module, (self.__name__,)


sys.modules[__name__].__class__ = _CallableModule
