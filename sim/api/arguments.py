"""Checks of the arguments that several calls share."""

from collections.abc import Mapping
from typing import Any, get_args

from libra.core.errors import UserError
from libra.record.writer import Level
from sim.runner.measuring import ESTIMATE

BACKENDS = ("local", "slurm", "ray")


def check_level(record: str) -> None:
    """Raise UserError unless `record` is a valid recording level."""
    if record not in get_args(Level):
        raise UserError(f"record={record!r}: must be one of {', '.join(get_args(Level))}")


def with_estimate(overrides: Mapping[str, Any] | None, estimate: object) -> Mapping[str, Any] | None:
    """Return the overrides of `set=`, with the setting that `estimate=` stands for."""
    if not isinstance(estimate, bool):
        raise UserError(f"estimate={estimate!r:.40}: must be True or False")
    return {**(overrides or {}), **ESTIMATE} if estimate else overrides
