"""Conversion of a workload config into trace reader options."""

from typing import TYPE_CHECKING

from libra.workloads.formats.trace import ReadOptions

if TYPE_CHECKING:
    from libra.workloads.turn_table import TurnTableWorkload


def read_options(config: "TurnTableWorkload", tokenizer: str | None) -> ReadOptions:
    """Build the trace reader's options from a turn table workload's config."""
    return ReadOptions(
        config.columns,
        config.limit,
        tokenizer,
        config.time_unit,
        tidy=config.tidy,
    )
