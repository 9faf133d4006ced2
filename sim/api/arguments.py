"""Validation and defaults for arguments that several Python API functions share, such as names and output folders."""

import shutil
import tempfile
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeAlias, cast, get_args

from libra.core.errors import UserError
from libra.record.writer import Level
from libra.results.arguments import refuse
from libra.results.attempts import temporary_folders
from libra.results.run import RecordedRun
from sim.results.labels import name_of
from sim.results.run import run_of
from sim.runner.measuring import ESTIMATE

BACKENDS = ("local", "slurm", "ray")

GivenRun: TypeAlias = RecordedRun | str | Path


def check_level(record: str) -> None:
    """Raise UserError unless `record` is a valid recording level."""
    if record not in get_args(Level):
        raise UserError(f"record={record!r}: must be one of {', '.join(get_args(Level))}")


def with_estimate(overrides: Mapping[str, Any] | None, estimate: object) -> Mapping[str, Any] | None:
    """Return the config `overrides`, with `sim.estimate` turned on if `estimate` is True."""
    if not isinstance(estimate, bool):
        raise UserError(f"estimate={estimate!r:.40}: must be True or False")
    return {**(overrides or {}), **ESTIMATE} if estimate else overrides


@contextmanager
def output_folder(out: str | Path | None, name: str) -> Iterator[tuple[Path, Path | None]]:
    """Yield (output folder, temporary folder to delete later), which is `(out, None)` if `out` is given.

    Otherwise the output goes to `name` in a new temporary folder, which is deleted if the block fails.
    """
    if out is not None:
        yield Path(out), None
        return
    temporary = Path(tempfile.mkdtemp(prefix="libra-"))
    temporary_folders.add(temporary)
    try:
        yield temporary / name, temporary
    except BaseException:
        _discard(temporary)
        raise


def _discard(temporary: Path) -> None:
    shutil.rmtree(temporary, ignore_errors=True)
    temporary_folders.discard(temporary)


def delete_when_unreferenced(temporary: Path | None, holders: Sequence[object]) -> None:
    """Delete the temporary folder once all `holders` are garbage-collected, or at process exit."""
    if temporary is None:
        return
    alive = set(range(len(holders)))

    def release(number: int) -> None:
        alive.discard(number)
        if not alive:
            _discard(temporary)

    for number, holder in enumerate(holders):
        weakref.finalize(holder, release, number)


def named_runs(first: object, others: Sequence[object]) -> dict[str, RecordedRun]:
    """Return the runs passed to `sim.compare` by name, calling unnamed runs a, b, c and so on.

    Raises:
        UserError: If the arguments are invalid.
    """
    if isinstance(first, Mapping | list | tuple) and others:
        raise UserError("compare: give one mapping or list, or runs one after another, not both")
    if isinstance(first, Mapping):
        given = dict(cast(Mapping[str, object], first))
    else:
        runs = cast(Sequence[object], first) if isinstance(first, list | tuple) else (first, *others)
        given = {chr(ord("a") + i): run for i, run in enumerate(runs)}
    if not given:
        raise UserError("compare: give at least one run, as {name: result}")
    return {name: run_of(name, run) for name, run in given.items()}


def baseline_run(baseline: object, runs: Mapping[str, RecordedRun]) -> str:
    """Return the key in `runs` of the baseline, which may be given as a run or as a name.

    Raises:
        UserError: If there is no such run.
    """
    for name, run in runs.items():
        if baseline is run or name_of(baseline) == str(name):
            return name
    refuse("baseline", baseline, f"there is no such run; there are {', '.join(map(str, runs))}")


def baseline_arm(baseline: Any, arms: Iterable[object]) -> str | None:
    """Return the name of a sweep's baseline variant, which may be given as a scheduling policy or as a name.

    Args:
        arms: The `policies`, `admissions`, `planners` and `trainings` arguments of `sim.sweep`. The baseline
            is looked up in the first that is not None.

    Raises:
        UserError: If no name can be derived from `baseline`.
    """
    if baseline is None:
        return None
    compared = next((each for each in arms if each is not None), None)
    if isinstance(compared, Mapping):
        named = cast(Mapping[str, Any], compared)
        if not (isinstance(baseline, str) and baseline in named):
            alike = {name: policy for name, policy in named.items() if type(policy) is type(baseline)}
            baseline = next((str(name) for name, policy in alike.items() if policy == baseline), baseline)
    elif isinstance(baseline, str) and isinstance(compared, list | tuple) and baseline in compared:
        baseline = baseline.rpartition(":")[2]
    if (name := name_of(baseline)) is None:
        refuse("baseline", baseline, "give one of the policies, or the name of its arm")
    return name
