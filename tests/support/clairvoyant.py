"""A small clairvoyant router: the trajectory with most left to do goes first, to the replica with fewest turns."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

import numpy as np

from libra.core import events as ev
from libra.core.actions import Action, SubmitTurn
from libra.core.ids import Place
from libra.core.ports import Foresight
from libra.core.views import ClusterView


@dataclass(frozen=True, slots=True)
class ClairvoyantConfig:
    """max_queue_length: turns in flight on a replica."""

    max_queue_length: int = 2


class Clairvoyant:
    """See the module."""

    def __init__(self, config: ClairvoyantConfig, rng: np.random.Generator, foresight: Foresight) -> None:
        self._config = config
        self._foresight = foresight

    def on_event(self, now: float, event: ev.Event, view: ClusterView) -> Iterable[Action]:
        """Place whatever is ready, the longest first."""
        ready = [one for one in view.trajectories.values() if one.place is Place.READY]
        if ready:
            return self._place(ready, view)
        return ()

    def _place(self, ready, view: ClusterView) -> Iterator[Action]:
        ready.sort(key=self._left)
        for one in ready:
            least = view.least_turns()
            if least is None or least[1] >= self._config.max_queue_length:
                return
            yield SubmitTurn(one.trajectory_id, one.turn, least[0], one.prompt_tokens, 0, "longest first")

    def _left(self, one):
        """Most tokens first, then the longest in tools: an order that keeps if all times double."""
        tokens = sum(self._foresight.output_tokens(one.trajectory_id)[one.turn :])
        tools_s = sum(self._foresight.tool_latency_s(one.trajectory_id)[one.turn :])
        return -tokens, -tools_s, one.trajectory_id
