"""Builds the options of the trace readers from a workload's settings."""

from typing import TYPE_CHECKING

from libra.workloads.formats.trace import ReadOptions

if TYPE_CHECKING:
    from libra.workloads.turn_table import TurnTableWorkload


def read_options(config: "TurnTableWorkload", tokenizer: str | None) -> ReadOptions:
    """Return the options with which a table of turns is read."""
    return ReadOptions(
        config.columns,
        config.limit,
        tokenizer,
        config.time_unit,
        tidy=config.tidy,
        details=config.details,
        recorded_usage=config.recorded_usage,
    )
