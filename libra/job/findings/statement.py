"""Formats the `job:` line that identifies the job behind a result.

The line gives the batch size, group size, staleness bound, concurrency and GPU placement.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias

from libra.config.unchecked import origin_at
from libra.core.asynchrony import AGE, AHEAD, NO_LIMIT_IN_FLIGHT, describe_limits, stored_batches_ahead
from libra.core.layouts import gpus_of, name_of
from libra.job.choices import PLANNED, is_chosen, recorded_choices
from libra.job.resolved import Resolved

Stated: TypeAlias = tuple[Mapping[str, Any], Mapping[str, Any]]
"""A job's resolved config and its annotations from `marks_of`, if it has them."""

PLACEMENT: Final = "placement"
_INSTANCES: Final = "heterogeneous_rollout.instances"
_IN_FLIGHT: Final = "max_concurrent_rollouts"
_QUEUE: Final = "heterogeneous_rollout.scheduling.max_queue_length"
_SIZES: Final = ("batch_size", "n_samples", AGE, _IN_FLIGHT)
_MAX_ALTERNATIVES: Final = 3


def marks_of(resolved: Resolved, simulated_only: Sequence[str] = ()) -> dict[str, Any]:
    """Return which of a job's main settings Libra chose automatically, for the run's manifest.

    The result's `derived` lists the keys that would be derived again if the job's other settings changed.

    Args:
        simulated_only: Any reasons why the job cannot run for real, which are included in the result.
    """
    document = resolved.document
    chosen = [key for key in _SIZES if is_chosen(document, key)]
    if not recorded_choices(document).keys().isdisjoint(("train_gpus", _INSTANCES)):
        chosen.append(PLACEMENT)
    derived = [key for key in (AGE, _IN_FLIGHT, _QUEUE) if is_chosen(document, key)]
    if origin_at(document, "global_resource_planner.initial_allocation_strategy") != PLANNED:
        derived += [key for key in ("colocate", "train_gpus", _INSTANCES) if is_chosen(document, key)]
    return {"chosen": chosen, "derived": derived, "simulated_only": list(simulated_only)}


def stated(resolved: Resolved, simulated_only: Sequence[str] = ()) -> Stated:
    """Return a job's config tree and a record of which settings Libra chose, for `job_lines`."""
    return resolved.tree(), marks_of(resolved, simulated_only)


def job_lines(jobs: Sequence[Stated]) -> list[str]:
    """Format a one-line summary of a job, or of all variants in a sweep.

    If any job can only be simulated, a second line gives the reasons.
    """
    # Records of fleets and benchmarks have no batch size.
    jobs = [job for job in jobs if "batch_size" in job[0]]
    if not jobs:
        return []
    training = [job for job in jobs if job[0]["train_gpus"]]
    parts = [f"batch {_values(training, 'batch_size')}"] if training else []
    parts.append(f"groups of {_values(jobs, 'n_samples')}")
    if training:
        parts.append(_limits(training))
    parts.append(f"{_values(jobs, _IN_FLIGHT).replace(f'{NO_LIMIT_IN_FLIGHT:,}', 'all')} in flight")
    placements = _join_alternatives(placement_of(config) + _star(marks, PLACEMENT) for config, marks in jobs)
    line = f"job: {', '.join(parts)}; {placements}"
    reasons = dict.fromkeys(reason for _, marks in jobs for reason in marks.get("simulated_only", ()))
    lines = [f"{line} (* chosen by Libra)" if "*" in line else line]
    return [*lines, f"simulated only: {', '.join(reasons)}"] if reasons else lines


def placement_of(config: Mapping[str, Any]) -> str:
    """Return a short description of a resolved config's rollout replicas and training GPUs."""
    instances = config["heterogeneous_rollout"]["instances"]
    replicas = " + ".join(f"{each['count']} x {name_of(each)}" for each in instances)
    train_gpus = config["train_gpus"]
    if not train_gpus:
        return f"{replicas}, no trainer"
    if not config.get("colocate"):
        return f"{replicas} and {train_gpus} training GPU{'s' * (train_gpus > 1)}"
    is_whole = train_gpus == sum(each["count"] * gpus_of(each) for each in instances)
    return f"{replicas}, colocated" if is_whole else f"{replicas}, colocated on {train_gpus} GPUs"


def _limits(jobs: Sequence[Stated]) -> str:
    if all(config.get(AHEAD) is None for config, _ in jobs):
        return f"staleness bound {_values(jobs, AGE)}"
    return _join_alternatives(
        describe_limits(stored_batches_ahead(config), config[AGE]) + _star(marks, AGE)
        for config, marks in jobs
    )


def _values(jobs: Sequence[Stated], key: str) -> str:
    return _join_alternatives(f"{config[key]:,}{_star(marks, key)}" for config, marks in jobs)


def _star(marks: Mapping[str, Any], key: str) -> str:
    return "*" if key in marks.get("chosen", ()) else ""


def _join_alternatives(values: Iterable[str]) -> str:
    distinct = list(dict.fromkeys(values))
    if len(distinct) > _MAX_ALTERNATIVES:
        return f"{distinct[0]} or {len(distinct) - 1} others"
    return " or ".join(distinct)
