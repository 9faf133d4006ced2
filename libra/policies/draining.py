"""How long the turns in flight go on, and for how long a replica that is to leave had better wait for them.

A drained replica loses the places of turns that have ended; a turn that is cut off keeps its tokens and has its
context computed again elsewhere. So waiting is worth it for the many, and not for the last (`worthwhile_drain_s`).
"""

from collections.abc import Mapping
from math import log
from typing import NamedTuple, TypeAlias

from libra.core.ids import Place, ReplicaId
from libra.core.views import ClusterView
from libra.cost.rollout import ReplicaCost
from libra.cost.transitions import worthwhile_drain_s


class Waits(NamedTuple):
    """until_s: how long to wait for turns. turns_s: how long each of them is expected to be waited for.
    prefill_gpu_s: what it takes to compute their contexts again elsewhere, for this turn or the next."""

    until_s: float
    turns_s: list[float]
    prefill_gpu_s: float


Drains: TypeAlias = Mapping[ReplicaId, Waits]


def drains(
    view: ClusterView, costs: Mapping[int, ReplicaCost], turn_tokens: float, most_s: float
) -> dict[ReplicaId, Waits]:
    """Of every replica, if it were to leave now. Linear in trajectories.

    turn_tokens: usual length of a turn. most_s: no replica waits longer.
    """
    contexts: dict[ReplicaId, int] = dict.fromkeys(view.replicas, 0)
    for trajectory in view.trajectories.values():
        if trajectory.place is Place.GENERATING:
            contexts[trajectory.replica_id] += trajectory.prompt_tokens
    found: dict[ReplicaId, Waits] = {}
    for replica_id, replica in view.replicas.items():
        cost = costs[min(costs, key=lambda tp, own=replica.tp: (abs(log(tp / own)), tp))]
        remaining_s = _remaining_s(replica.num_turns, 2.0 * turn_tokens * cost.decode_base_s)
        prefill_s = cost.prefill_per_token_s * contexts[replica_id] / max(1, replica.num_turns)
        until_s = min(most_s, worthwhile_drain_s(remaining_s, cost.prefill_base_s + prefill_s))
        turns_s = [min(until_s, each) for each in remaining_s]
        found[replica_id] = Waits(until_s, turns_s, cost.tp * prefill_s * replica.num_turns)
    return found


def _remaining_s(num_turns: int, mean_s: float) -> list[float]:
    """As if lengths of turns were exponential: with the usual mean, whatever their age. A step takes what its weights
    take, twice, for the batch."""
    return [-mean_s * log(1 - (i + 0.5) / num_turns) for i in range(num_turns)]
