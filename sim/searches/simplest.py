"""Breaks ties for the best setup of a search in favour of the simplest one."""

from collections.abc import Sequence
from typing import Final, Protocol

from sim.runner.measuring import Measurement
from sim.searches.halving import Round, Standings
from sim.searches.measurements import Trial, throughput
from sim.searches.setups import Setup
from sim.searches.space import Space

TIE: Final = 0.99
"""A setup ties with the best one if it reaches this fraction of its throughput. No optimization is modelled
more accurately than that.
"""
_EARLY_STOP_RATIO: Final = 0.94
"""A setup below this fraction of the best throughput after a medium-length round gets no longer round."""


class Runner(Protocol):
    """The interface of a simulation trial runner."""

    def run(self, trials: Sequence[Trial]) -> list[Measurement]: ...


def prefer_simplest(
    space: Space, trials: Runner, standings: Standings[Setup], rounds: Sequence[Round]
) -> None:
    """Rank first the setup with the fewest optimizations among those about as fast as the best.

    Simpler candidates are simulated first: the best setup without optimizations, and then the simplest tied
    setup with each of its optimizations disabled in turn.
    """
    leader = standings.ranking()[0]

    def ties(setup: Setup) -> bool:
        own = standings.measured.setdefault(setup, [])
        while len(own) < len(rounds):
            if len(own) > 1 and throughput(own) < _EARLY_STOP_RATIO * throughput(
                standings.measured[leader][: len(own)]
            ):
                return False
            due = rounds[len(own) : max(2, len(own) + 1)]  # Never discard a setup after only one round.
            own += trials.run(
                [Trial(str(setup), space.settings(setup), each.num_steps, each.seed) for each in due]
            )
        return standings.score(setup) >= TIE * standings.score(leader)

    def simplest_tie() -> Setup:
        finalists = [each for each in standings.ranking() if len(standings.measured[each]) == len(rounds)]
        tied = [each for each in finalists if standings.score(each) >= TIE * standings.score(finalists[0])]
        return min(tied, key=lambda each: _complexity(space, each))

    if (plain := best_plain(space, standings)) is not None:
        ties(plain)
    simpler = simplest_tie()
    for mechanism in reversed(space.mechanisms):
        if mechanism in simpler.mechanisms:
            without = space.switched(simpler, mechanism)
            simpler = without if space.allows(without) and ties(without) else simpler
    standings.preferred = simplest_tie()


def best_plain(space: Space, standings: Standings[Setup]) -> Setup | None:
    """Return the best tried setup that uses none of the searched optimizations, or None."""
    plain = [each for each in standings.ranking() if each.mechanisms.isdisjoint(space.mechanisms)]
    if not plain:
        return None
    # The first may rank higher only because it ran more rounds, so compare the top two on their common
    # rounds.
    shared = min(len(standings.measured[each]) for each in plain[:2])
    return max(plain[:2], key=lambda each: throughput(standings.measured[each][:shared]))


def _complexity(space: Space, setup: Setup) -> tuple[int, bool]:
    """Return a sort key: the number of optimizations, then whether the user's placement changes."""
    given = space.given.experiment
    placement = given.train_gpus, sorted(given.heterogeneous_rollout.tp_list())
    return len(setup.mechanisms), (setup.plan.train_gpus, sorted(setup.rollout_tp)) != placement
