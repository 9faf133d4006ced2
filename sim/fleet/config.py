"""The `sim:` block of a fleet config, with the settings that apply only to a simulated GPU pool."""

from dataclasses import dataclass, field
from typing import Literal


@dataclass(frozen=True, slots=True)
class FleetFaultConfig:
    """The number of pipelines that get each kind of injected fault.

    The fleet's seed picks the pipelines and steps.
    """

    raising: int = 0
    """The number of pipelines in which a train step raises an error."""
    deaf: int = 0
    """The number of pipelines in which a replica never responds to a wake command."""
    silent: int = 0
    """The number of pipelines that stop responding entirely, until the pool closes them after `fleet.lease_s`."""

    def __post_init__(self) -> None:
        for name in ("raising", "deaf", "silent"):
            if getattr(self, name) < 0:
                raise ValueError(f"{name} must be at least 0, not {getattr(self, name)}")

    @property
    def total(self) -> int:
        """The total number of pipelines with an injected fault."""
        return self.raising + self.deaf + self.silent


@dataclass(frozen=True, slots=True)
class FleetSimConfig:
    """Settings for simulating a GPU pool that several pipelines share."""

    poll_s: float = 10.0
    """The interval between polls of each pipeline's load and progress."""
    stop_s: float = 5.0
    """The time that a stopped pipeline's processes take to exit."""
    max_sim_s: float | None = None
    """The simulated time after which the run is cut off. With null, it goes on while steps finish."""
    window_s: float = 3600.0
    """The length of the time windows over which fairness is reported."""
    rollouts: Literal["auto", "fluid", "turns"] = "auto"
    """How rollouts are simulated. `fluid` models progress as a rate. `turns` simulates every turn under the
    pipeline's own policies, which is slower. `auto` takes `fluid` unless that would leave out a setting.
    """
    signals_demand: bool = True
    """Whether pipelines announce their need for GPUs before a rollout starts. Otherwise, a pool whose engines
    are all asleep never wakes one.
    """
    debug: bool = False
    """Whether to verify the pool's GPU bookkeeping from scratch after every event."""
    faults: FleetFaultConfig = field(default_factory=FleetFaultConfig)

    def __post_init__(self) -> None:
        for name in ("poll_s", "max_sim_s", "window_s"):
            if getattr(self, name) is not None and not getattr(self, name) > 0:
                raise ValueError(f"{name} must be above 0, not {getattr(self, name):g}")
        if not self.stop_s >= 0:
            raise ValueError(f"stop_s must be at least 0, not {self.stop_s:g}")
