"""Resolution of the run and baseline arguments of `sim.compare` and `sim.sweep` to names."""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias, cast

from libra.core.errors import UserError
from libra.results.arguments import refuse
from libra.results.run import RecordedRun
from sim.results.naming import name_of
from sim.results.run import run_of

GivenRun: TypeAlias = RecordedRun | str | Path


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
    """Return the name of a sweep's baseline variant, which may be given as a policy or as a name.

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
