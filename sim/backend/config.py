"""The `sim:` section of an experiment's config, with settings that only the simulator uses."""

from dataclasses import dataclass, field, replace
from math import inf
from typing import Any, Literal

from libra.config.schema import ExperimentConfig
from libra.core.ranges import at_least, not_negative, positive, within
from libra.job.resolved import Resolved
from libra.workloads.mix import has_tasks


@dataclass(frozen=True, slots=True)
class ReplicaLossConfig:
    """Settings for injecting random failures of rollout replicas."""

    mean_time_between_losses_s: float = 0.0
    """The mean of each replica's exponentially distributed time between failures. A value of 0 disables failures."""
    detection_delay_s: float = 5.0
    """The time until a health check detects a failure. The replica's requests hang until then."""

    def __post_init__(self) -> None:
        not_negative(self, "mean_time_between_losses_s", "detection_delay_s")


@dataclass(frozen=True, slots=True)
class StragglerConfig:
    """Settings for slowing down some rollout replicas during part of the run."""

    fraction: float = 0.0
    """The fraction of replicas that are slow, chosen once per run. It must amount to at least one replica."""
    slowdown: float = 2.0
    """The factor by which a slow replica's step times are multiplied."""
    start_s: float = 0.0
    """The simulated time at which the slowdown starts."""
    end_s: float = 0.0
    """The simulated time at which the slowdown ends. With 0, it never ends."""

    def __post_init__(self) -> None:
        within(self, "[0, 1]", "fraction")
        not_negative(self, "start_s", "end_s")
        if 0 < self.end_s <= self.start_s:
            raise ValueError(
                f"end_s ({self.end_s:g}) must be later than start_s ({self.start_s:g}), or 0: to the end of the run"
            )
        at_least(self, 1, "slowdown")

    def num_slow(self, num_replicas: int) -> int:
        """Return how many of `num_replicas` replicas are slow, rounding halves up."""
        return int(self.fraction * num_replicas + 0.5)


@dataclass(frozen=True, slots=True)
class SlowToolConfig:
    """Settings for injecting slow or hanging tool calls."""

    fraction: float = 0.0
    """The fraction of tool calls that are slow."""
    slowdown: float = 10.0
    """The factor by which a slow call's latency is multiplied."""
    hang_fraction: float = 0.0
    """The fraction of all tool calls that hang until the timeout."""

    def __post_init__(self) -> None:
        within(self, "[0, 1]", "fraction", "hang_fraction")
        at_least(self, 1, "slowdown")


@dataclass(frozen=True, slots=True)
class FaultConfig:
    """Settings for seeded fault injection, which is off by default.

    Each kind of fault uses its own random stream.
    """

    replica_loss: ReplicaLossConfig = field(default_factory=ReplicaLossConfig)
    straggler: StragglerConfig = field(default_factory=StragglerConfig)
    slow_tool: SlowToolConfig = field(default_factory=SlowToolConfig)


@dataclass(frozen=True, slots=True)
class SimConfig:
    """Settings of a simulation."""

    engine: Literal["skip", "reference"] = "skip"
    """Whether engines are simulated only when their batch changes (`skip`) or at every step (`reference`).
    The results are identical.
    """
    metrics_period_s: float = 5.0
    """The interval between polls of the replicas' metrics. A value of 0 disables polling."""
    tool_timeout_s: float | None = None
    """The time limit of a tool call. Null means `executor.tool_timeout_s` for a training job, if the job sets
    that key, or if tool calls may hang, and otherwise no limit.
    """
    max_sim_s: float | None = None
    """The simulated time after which the run is cut off. With null, it goes on while it makes progress."""
    solve_s: float = 1.0
    """The simulated duration of a plan search. The default suits 256 GPUs. Add about 100 s per million
    simulated turns, for `evaluate_turns` or to check a plan.
    """
    debug: bool = False
    """Whether to recompute all totals after every event and detect policies that modify the cluster view.
    This is slow.
    """
    faults: FaultConfig = field(default_factory=FaultConfig)
    group_reward_s: float = 0.0
    """The time to compute a reward that scores a whole group, counted from the end of its last trajectory. A
    real run reports it under this name in `steps.jsonl`.
    """
    max_num_seqs_by_tp: dict[int, int] = field(default_factory=dict[int, int], hash=False)
    """A lower `max_num_seqs` for the engines of some TP sizes, to model another system. Planners are unaware
    of it.
    """
    host: Literal["libra", "verl"] = "libra"
    """The framework in which the router runs. With [`verl`](../how-to/verl.md#what-a-policy-can-do), aborts
    have no effect, and routers or settings that verl does not support are rejected.
    """
    merged_turns: int = 0
    """Merge each trajectory's turns into at most this many, for a faster simulation whose throughput may be
    10 % off. With 0, every turn is kept. A search sets this itself, in [the runs that rank its
    setups](sweeps.md#merged-turns).
    """
    scale: int = 1
    """Simulate only one in this many replicas, as a [scale model](sweeps.md#scale-models) whose throughput may be
    10 % off. `search`, `plan` and `advise` set this themselves.
    """
    estimate: bool = False
    """Whether to stop as soon as the steps so far allow an [estimate](sweeps.md#estimates) of the whole job, as
    `--estimate` does.
    """

    def __post_init__(self) -> None:
        at_least(self, 1, "scale")
        if any(count < 1 for count in self.max_num_seqs_by_tp.values()):
            raise ValueError(f"max_num_seqs_by_tp must be at least 1, got {self.max_num_seqs_by_tp}")
        not_negative(self, "metrics_period_s", "solve_s", "group_reward_s")
        if self.merged_turns < 0 or self.merged_turns == 1:
            raise ValueError(f"merged_turns must be 0, or at least 2, got {self.merged_turns}")
        if self.merged_turns and (self.faults.slow_tool.fraction or self.faults.slow_tool.hang_fraction):
            raise ValueError(
                "merged_turns hides the single calls that faults.slow_tool needs; remove one of them"
            )
        positive(self, "tool_timeout_s", "max_sim_s")

    @property
    def call_limit_s(self) -> float:
        """`tool_timeout_s`, or infinity if there is no limit."""
        return inf if self.tool_timeout_s is None else self.tool_timeout_s

    @property
    def wait_limit_s(self) -> float:
        """The limit on the wait after a simulated turn. Merged turns have none, as each call had its own."""
        return inf if self.merged_turns else self.call_limit_s


def simulated_workload(experiment: ExperimentConfig) -> tuple[Any, str]:
    """Return the config of the workload that the simulator plays, and its config key."""
    workload = experiment.workload
    if workload.kind == "environment":
        return workload.simulated, "workload.simulated"
    return workload, "workload"


def sim_config(resolved: Resolved) -> SimConfig:
    """Return the job's simulator settings, filling in an unset tool timeout from `executor.tool_timeout_s`.

    The timeout is filled in only if the executor can run the job, the job sets that key, or tool calls may hang.
    """
    config: SimConfig = resolved.private["sim"]
    is_real = has_tasks(resolved.experiment.workload) or resolved.executor.playback
    is_set = "tool_timeout_s" in (resolved.document.tree.get("executor") or ())
    if config.tool_timeout_s is None and (is_real or is_set or config.faults.slow_tool.hang_fraction):
        return replace(config, tool_timeout_s=resolved.executor.tool_timeout_s)
    return config
