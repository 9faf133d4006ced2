"""The router of the README."""

from dataclasses import dataclass

from libra.api import Placement


@dataclass(frozen=True)
class Config:
    chunk: int = 4096


class Rebalance:
    """After every chunk of tokens, a response continues on the replica with the fewest requests."""

    def __init__(self, config: Config, rng):
        self.placement = Placement(self.choose, max_tokens=config.chunk)

    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)

    def choose(self, trajectory, view):
        least = view.least_turns()
        return least and (least[0], "fewest requests")
