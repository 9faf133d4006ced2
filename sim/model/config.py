"""The `sim:` block of an experiment: what only the simulated world needs to know."""

from dataclasses import dataclass, field
from typing import Literal


@dataclass(frozen=True, slots=True)
class ReplicaLossConfig:
    """Replicas die at random."""

    mean_time_between_losses_s: float = 0.0
    """Mean of the exponential time between failures of each replica; 0 disables them."""
    detection_delay_s: float = 5.0
    """Time until a health check detects a failure; the replica's turns hang until then."""

    def __post_init__(self) -> None:
        _not_negative(self, "mean_time_between_losses_s", "detection_delay_s")


@dataclass(frozen=True, slots=True)
class StragglerConfig:
    """Some replicas are slow for a while."""

    fraction: float = 0.0
    """Share of replicas that are slow, drawn once per run; it must amount to at least one."""
    slowdown: float = 2.0
    """Factor on a slow replica's step times."""
    start_s: float = 0.0
    """Time at which the slowdown starts."""
    end_s: float = 0.0
    """Time at which the slowdown ends; 0 means never."""

    def __post_init__(self) -> None:
        _fraction(self, "fraction")
        _not_negative(self, "start_s", "end_s")
        if 0 < self.end_s <= self.start_s:
            raise ValueError(
                f"end_s ({self.end_s:g}) must be later than start_s ({self.start_s:g}), or 0: to the end of the run"
            )
        if self.slowdown < 1:
            raise ValueError(f"slowdown must be at least 1, got {self.slowdown}")

    def num_slow(self, num_replicas: int) -> int:
        """How many of so many replicas are slow; half a replica is one."""
        return int(self.fraction * num_replicas + 0.5)


@dataclass(frozen=True, slots=True)
class SlowToolConfig:
    """Some tool calls take longer."""

    fraction: float = 0.0
    """Share of tool calls that are slow."""
    slowdown: float = 10.0
    """Factor on a slow call's latency."""
    hang_fraction: float = 0.0
    """Share of all tool calls that hang until the timeout."""

    def __post_init__(self) -> None:
        _fraction(self, "fraction", "hang_fraction")
        if self.slowdown < 1:
            raise ValueError(f"slowdown must be at least 1, got {self.slowdown}")


@dataclass(frozen=True, slots=True)
class FaultConfig:
    """Seeded faults; all off by default. Each kind draws from a stream of its own."""

    replica_loss: ReplicaLossConfig = field(default_factory=ReplicaLossConfig)
    straggler: StragglerConfig = field(default_factory=StragglerConfig)
    slow_tool: SlowToolConfig = field(default_factory=SlowToolConfig)


@dataclass(frozen=True, slots=True)
class SimConfig:
    """Settings of a simulation."""

    engine: Literal["skip", "reference"] = "skip"
    """Simulate only batch changes (`skip`) or every step (`reference`); results are identical."""
    metrics_period_s: float = 5.0
    """Interval between polls of the replicas' metrics; 0 disables polling."""
    tool_timeout_s: float = 600.0
    """Time limit of a tool call."""
    max_sim_s: float = 1_000_000.0
    """Limit on simulated time."""
    solve_s: float = 1.0
    """Simulated duration of a plan search. The default suits 256 GPUs; add about 100 s per million
    `evaluate_turns`."""
    debug: bool = False
    """Recount all totals after every event and detect policies that modify the view (slow)."""
    faults: FaultConfig = field(default_factory=FaultConfig)
    group_reward_s: float = 0.0
    """Duration of a reward that scores a whole group, from the end of its last trajectory. A real run measures it
    under this name in `steps.jsonl`."""
    max_num_seqs_by_tp: dict[int, int] = field(default_factory=dict[int, int], hash=False)
    """A lower `max_num_seqs` for the engines of some TP sizes, to model another system. Planners do not know it."""
    host: Literal["libra", "verl"] = "libra"
    """Whose job runs the router. With [`verl`](../how-to/verl.md#what-a-policy-can-do), an abort has no effect, and
    a router or a setting that verl cannot serve is refused."""
    merged_turns: int = 0
    """Merge each trajectory's turns into at most this many, for a fast run whose throughput may be 10 % off; 0 keeps
    every turn. A search sets this itself, in [the runs that rank its setups](sweeps.md#merged-turns)."""

    def __post_init__(self) -> None:
        if any(count < 1 for count in self.max_num_seqs_by_tp.values()):
            raise ValueError(f"max_num_seqs_by_tp must be at least 1, got {self.max_num_seqs_by_tp}")
        _not_negative(self, "metrics_period_s", "solve_s", "group_reward_s")
        if self.merged_turns < 0 or self.merged_turns == 1:
            raise ValueError(f"merged_turns must be 0, or at least 2, got {self.merged_turns}")
        if self.merged_turns and (self.faults.slow_tool.fraction or self.faults.slow_tool.hang_fraction):
            raise ValueError(
                "merged_turns hides the single calls that faults.slow_tool needs; remove one of them"
            )
        if self.tool_timeout_s <= 0:
            raise ValueError(f"tool_timeout_s must be positive, got {self.tool_timeout_s}")
        if self.max_sim_s <= 0:
            raise ValueError(f"max_sim_s must be positive, got {self.max_sim_s}")


def _fraction(config: object, *names: str) -> None:
    for name in names:
        if not 0 <= getattr(config, name) <= 1:
            raise ValueError(f"{name} must lie between 0 and 1, got {getattr(config, name)}")


def _not_negative(config: object, *names: str) -> None:
    for name in names:
        if getattr(config, name) < 0:
            raise ValueError(f"{name} must not be negative, got {getattr(config, name)}")
