"""Successive halving over candidate setups.

Many setups run a few train steps, and the best run more, on a new seed each round. All setups in a round
share that seed, and so the same workload.

The planner's step time model proposes about half of the first round. The rest is added in batches (waves) of
setups that differ from the best ones by one change. Changes that helped earlier are preferred. Waves do not
depend on the number of workers, so every backend finds the same winner.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from math import ceil, sqrt
from typing import Any, Final, Protocol

from libra.core.errors import UserError
from sim.runner.measuring import Measurement
from sim.searches.measurements import Trial, throughput
from sim.searches.space import FAMILIES

DEFAULT_CANDIDATES: Final = 32
DEFAULT_STEPS: Final = 30
MOST_SEEDS: Final = 5
"""The default number of held-out seeds that confirm a winner, unless fewer give a clear verdict."""
_MIN_STEPS: Final = 6
_NUM_WAVES: Final = 3
_UNTRIED_GAIN: Final = 1.03
"""The throughput multiplier assumed for a change that has not been tried yet."""
_WAVE_GAIN: Final = 1.01
"""If a batch of candidates improves the best throughput by less than this factor, the next batch has only
untried changes.
"""
_SYNC_GAIN: Final = 1.01
"""The winner with another weight sync mode advances only while it is faster by this factor."""
_NEAR_LEADER: Final = 0.85
"""The best disaggregated and the best colocated setup both advance while they reach this fraction of the top
throughput. Short runs favour colocation, which has no pipeline to fill.
"""


class _Placed(Protocol):
    @property
    def colocated(self) -> bool: ...


class _Space[SetupT: _Placed](Protocol):
    """The search space interface, implemented by `sim.searches.space.Space` and for other frameworks."""

    def first(self, count: int) -> list[SetupT]: ...
    def neighbours(self, setup: SetupT) -> Iterator[tuple[str, SetupT]]: ...
    def allows(self, setup: SetupT) -> bool: ...
    def settings(self, setup: SetupT) -> dict[str, Any]: ...
    def plain(self, setup: SetupT) -> SetupT: ...
    def other_syncs(self, setup: SetupT) -> list[SetupT]: ...


class Runner(Protocol):
    """The interface of a simulation trial runner."""

    def run(self, trials: Sequence[Trial]) -> list[Measurement]: ...


@dataclass(frozen=True, slots=True)
class Round:
    """One round of successive halving: its number of setups, train steps and seed."""

    num_setups: int
    num_steps: int
    seed: int


def rounds_of(
    num_candidates: int, num_steps: int, staleness: int, seed: int, job_steps: int = 0
) -> list[Round]:
    """Return the three rounds of successive halving, in which fewer setups run for up to `num_steps` steps.

    Even the first round has at least `2 * (staleness + 1)` steps, which is two cycles of the staleness bound,
    if `num_steps` allows.

    Args:
        job_steps: The job's total steps. If they equal `num_steps`, a round within `staleness` steps of that runs
            the whole job, whose batches it would generate anyway. The pipeline's final drain can reorder setups.
    """
    shortest = min(num_steps, max(_MIN_STEPS, 2 * (staleness + 1)))
    first, second = (
        num_steps if num_steps == job_steps <= each + staleness else each
        for each in (shortest, round(sqrt(shortest * num_steps)))
    )
    return [
        Round(num_candidates, first, seed),
        Round(min(num_candidates, max(2, ceil(num_candidates / 4))), second, seed + 1),
        Round(min(num_candidates, max(2, ceil(num_candidates / 12))), num_steps, seed + 2),
    ]


def fresh_seeds(rounds: Sequence[Round], count: int) -> list[int]:
    """Return `count` held-out seeds that no round uses."""
    return [rounds[-1].seed + 1 + i for i in range(count)]


@dataclass(slots=True)
class Standings[SetupT: _Placed]:
    """The measurements of every setup tried in a search, one per round that it reached.

    Attributes:
        preferred: A setup to rank first even if another is slightly faster.
    """

    measured: dict[SetupT, list[Measurement]] = field(default_factory=dict)
    preferred: SetupT | None = None

    def score(self, setup: SetupT) -> float:
        """Return a setup's trained tokens per second over its last two rounds."""
        return throughput(self.measured[setup][-2:])

    def rates(self, setup: SetupT) -> list[float]:
        """Return a setup's throughput in each round that it ran."""
        return [throughput([each]) for each in self.measured[setup]]

    def ranking(self) -> list[SetupT]:
        """Return the setups that did not fail, best first: `preferred`, then by round reached and throughput."""
        working = [setup for setup in self.measured if self.score(setup)]
        working.sort(key=lambda setup: (-len(self.measured[setup]), -self.score(setup)))
        return sorted(working, key=lambda setup: setup != self.preferred)

    def distinct(self) -> list[SetupT]:
        """Return the ranking without setups whose throughputs duplicate a better-ranked setup's.

        Duplicates arise when an optimization never takes effect.
        """
        seen: set[tuple[float, ...]] = set()
        found: list[SetupT] = []
        for setup in self.ranking():
            rates = tuple(self.rates(setup))
            if rates not in seen:
                found.append(setup)
            seen.update(rates[: end + 1] for end in range(len(rates)))
        return found

    def advancing(self, count: int) -> list[SetupT]:
        """Return up to `count` setups from the latest round to promote to the next.

        Raises:
            UserError: If every setup has failed.
        """
        ranking = self.distinct()
        if not ranking:
            setup, measurements = next(iter(self.measured.items()))
            raise UserError(
                (
                    f"every setup failed; the first ({setup}): ",
                    measurements[-1].cause or measurements[-1].error,
                )
            )
        leader = ranking[0]
        latest = [setup for setup in ranking if len(self.measured[setup]) == len(self.measured[leader])]
        other_placement = next((setup for setup in latest if setup.colocated != leader.colocated), leader)
        is_near = self.score(other_placement) >= _NEAR_LEADER * self.score(leader)
        return list(dict.fromkeys([leader, other_placement if is_near else leader, *latest]))[:count]


def search[SetupT: _Placed](
    space: _Space[SetupT],
    trials: Runner,
    rounds: Sequence[Round],
    *,
    also: Sequence[SetupT] = (),
    on_batch: Callable[[int, Standings[SetupT]], None] = lambda number, standings: None,
    is_brief: bool = False,
) -> Standings[SetupT]:
    """Run successive halving and return the standings, with the winner ranked first.

    Args:
        also: Extra setups to try in the first round.
        on_batch: Called with the round's index and the standings before each batch of simulations.
        is_brief: Skip retrying the winner without optimizations and with other weight sync modes.

    Raises:
        UserError: If no setup can run.
    """
    standings: Standings[SetupT] = Standings()

    def run(setups: Sequence[SetupT], this: Round) -> None:
        on_batch(rounds.index(this), standings)
        batch = [Trial(str(setup), space.settings(setup), this.num_steps, this.seed) for setup in setups]
        for setup, measurement in zip(setups, trials.run(batch), strict=True):
            standings.measured.setdefault(setup, []).append(measurement)

    first = rounds[0]
    modelled = space.first(min(first.num_setups, max(len(FAMILIES), ceil(first.num_setups / 2))))
    run(list(dict.fromkeys([*also, *modelled])), first)
    gains: dict[str, float] = {}
    best = 0.0
    for waves_left in range(_NUM_WAVES, 0, -1):
        size = ceil((first.num_setups - len(standings.measured)) / waves_left)
        before, best = best, max(map(standings.score, standings.measured))
        wave = _next_wave(space, standings, gains, size, repeats=best > _WAVE_GAIN * before)
        run(list(wave), first)
        gains |= {
            change: standings.score(setup) / standings.score(parent)
            for setup, (change, parent) in wave.items()
        }
    for later in rounds[1:]:
        run(standings.advancing(later.num_setups), later)
    winner = standings.advancing(1)[0]
    if is_brief:
        return standings
    plain = space.plain(winner)  # Keep optimizations only if they help in the long runs.
    if space.allows(plain):
        own = standings.measured.setdefault(plain, [])
        settings = space.settings(plain)
        own += trials.run(
            [Trial(str(plain), settings, each.num_steps, each.seed) for each in rounds[len(own) :]]
        )
    winner = standings.advancing(1)[0]
    for other in space.other_syncs(winner):  # The mode barely affects which placement is best.
        for this, winner_result in zip(rounds, standings.measured[winner], strict=True):
            run([other], this)
            if throughput(standings.measured[other][-1:]) < _SYNC_GAIN * throughput([winner_result]):
                break
    return standings


def climb[SetupT: _Placed](
    space: _Space[SetupT], trials: Runner, standings: Standings[SetupT], this: Round
) -> None:
    """Hill-climb after a one-round search: simulate the best setup's neighbours until none is faster."""
    while True:
        neighbours = (setup for _, setup in space.neighbours(standings.advancing(1)[0]))
        setup = next(
            (each for each in neighbours if each not in standings.measured and space.allows(each)), None
        )
        if setup is None:
            return
        standings.measured[setup] = trials.run(
            [Trial(str(setup), space.settings(setup), this.num_steps, this.seed)]
        )


def _next_wave[SetupT: _Placed](
    space: _Space[SetupT], standings: Standings[SetupT], gains: dict[str, float], size: int, *, repeats: bool
) -> dict[SetupT, tuple[str, SetupT]]:
    """Pick up to `size` promising new setups, each one change away from a tried setup.

    Args:
        gains: The throughput ratio observed for each tried change.
        repeats: Also allow changes that were already tried on other setups.

    Returns:
        For each new setup, the name of its change and the setup that it derives from.
    """
    options = [
        (standings.score(parent) * gains.get(change, _UNTRIED_GAIN), change, parent, setup)
        for parent in standings.distinct()
        for change, setup in space.neighbours(parent)
        if setup not in standings.measured and (repeats or change not in gains)
    ]
    wave: dict[SetupT, tuple[str, SetupT]] = {}
    for _, change, parent, setup in sorted(options, key=lambda option: -option[0]):
        is_new = setup not in wave and all(change != other for other, _ in wave.values())
        if len(wave) < size and is_new and space.allows(setup):
            wave[setup] = change, parent
    return wave
