"""The `sweep:` block: which points, how many seeds, what is compared with what."""

from dataclasses import dataclass, field
from typing import Any, Literal

from libra.config._sizes import MAX_CELLS as MAX_CELLS
from libra.core.errors import UserError

DEFAULT_ELEMENTS = 100
CELLS = "cells"
EARLIER = "earlier"
"""In a sweep's directory: numbered folders with the cells that its present grid does not show."""
SWEEP_FILE = "sweep.json"
MOVED_COSTS_FILE = "moved_costs.json"
SWEEP_VERSION = 1
"""The format of `sweep.json` and of the notes in `failed/`."""


@dataclass(frozen=True, slots=True)
class SweepConfig:
    """A grid of experiments."""

    axes: dict[str, Any] = field(default_factory=dict[str, Any])
    """Axes by name: a key path with a list of values, or named points with `{key path: value}` overrides. A mapping
    as a value replaces its whole section, except for the settings that a policy inherits, and null drops an inherited
    point or axis."""
    seeds: int | tuple[int, ...] = 1
    """A list of seeds, or a count n for the experiment's seed plus 0 to n - 1."""
    baseline: dict[str, Any] = field(default_factory=dict[str, Any])
    """The `{axis: point}` to compare with; the default is the first point of the first axis."""
    metric: str = ""
    """The report's main metric; the default is `trained_tokens_per_s` if all cells train, else
    `output_tokens_per_s`."""
    cost_range: Literal["auto", "always", "never"] = "auto"
    """Give each decided difference its range across the uncertain costs; `auto` does if that takes about ten CPU
    seconds or less."""

    @property
    def num_seeds(self) -> int:
        """The length of `seed_list`."""
        return self.seeds if isinstance(self.seeds, int) else len(self.seeds)

    def seed_list(self, first: int) -> list[int]:
        """The seeds of the grid. Raises UserError for an empty or repeated list."""
        if isinstance(self.seeds, int):
            if self.seeds < 1:
                raise UserError(f"sweep.seeds: must be at least 1, not {self.seeds}")
            return list(range(first, first + self.seeds))
        if not self.seeds or len(set(self.seeds)) != len(self.seeds) or min(self.seeds) < 0:
            raise UserError("sweep.seeds: name at least one seed, each once, none negative")
        return list(self.seeds)
