"""Ranks the setups of one job, on merged turns where that is safe, and confirms the leader on whole turns."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

from libra.config.planning import workload_sizes
from libra.workloads.environment import episode_slots
from sim.search._batching import together
from sim.search._confirming import Confirmed, FreshSeeds
from sim.search._progress import Progress
from sim.search._same_data import SameData
from sim.search._simplest import TIE, prefer_simplest
from sim.search.halving import Round, Standings, search
from sim.search.setups import Setup
from sim.search.space import Space
from sim.search.trials import Trial, Trials, throughput

MERGED_TURNS: Final = 2
_MOST_OVERSTATED: Final = 1.05
"""If merged turns overstate a leader's throughput by more than this factor, they hide a cost such as evictions."""
_CLOSE_RATIO: Final = 0.92
"""With work ahead, one short run cannot rank two placements whose throughputs are closer than this."""
_PLAYOFF_SEEDS: Final = 3
_UNUSED_SEED: Final = 2_000
"""This far above the job's seed, the play-off meets neither a round nor a fresh seed."""


def merged_turns_of(space: Space) -> int:
    """Return the turns of a trajectory in runs that only rank setups, or 0 to keep all turns.

    Merging saves little on few turns. It is wrong if anything counts or watches single tool calls: a rate limit,
    injected faults, or a policy of the user's.
    """
    given = space.given
    slots, faults = episode_slots(given.experiment.workload), given.private["sim"].faults.slow_tool
    counts_calls = (
        (slots is not None and slots.calls_per_s is not None) or faults.fraction or faults.hang_fraction
    )
    if counts_calls or any(each.entry.is_own for each in given.policies.values()):
        return 0
    return MERGED_TURNS if workload_sizes(given).num_turns.mean() >= 2 * MERGED_TURNS else 0


def ranking_trials(space: Space, trials: Trials, first: Round) -> Trials:
    """Return the trials that rank this job's setups. A folder that began with whole turns continues with them."""
    (setup,), merging = space.first(1), replace(trials, merged_turns=merged_turns_of(space))
    trial = Trial(str(setup), space.settings(setup), first.num_steps, first.seed)
    return trials if trials.folder(trial).exists() and not merging.folder(trial).exists() else merging


class Raced(NamedTuple):
    """The outcome of a race.

    Attributes:
        confirmed: The leader of `standings` on the fresh seeds, with whole turns.
        checked: What ran the rounds.
    """

    standings: Standings[Setup]
    confirmed: Confirmed
    checked: SameData


@dataclass(frozen=True, slots=True)
class Race:
    """The rounds of one job, and the confirmation of their leader.

    Attributes:
        name: The name of the choice that the race is for, or an empty string for the search's winner.
        also: Setups to begin with, beside the step model's.
        is_brief: See `sim.search.halving.search`.
    """

    space: Space
    rounds: Sequence[Round]
    fresh: FreshSeeds
    progress: Progress
    name: str = ""
    also: Sequence[Setup] = ()
    is_brief: bool = False

    def run(self, checked: SameData) -> Raced:
        """Run the race, and repeat it with whole turns if merged ones mislead it.

        Raises:
            UserError: If every setup fails.
        """
        standings = self._ranked(checked)
        setup, whole = standings.ranking()[0], replace(checked.trials, merged_turns=0)
        label, settings = f"{self.name}, {setup}".removeprefix(", "), self.space.settings(setup)
        if not self.name:
            self.progress.begin("confirming the winner", len(self.fresh.seeds) * self.fresh.num_steps)
        confirmed, merged = together(
            partial(self.fresh.run, whole, label, settings, records=not self.name),
            partial(self.fresh.first(1).run, checked.trials, label, settings),
        )
        if not checked.trials.merged_turns or merged.rate <= _MOST_OVERSTATED * confirmed.rates[0]:
            return Raced(standings, confirmed, checked)
        self.progress.say(
            f"progress: merged turns overstate {label}, so the ranking is repeated with whole turns"
        )
        given_trials = checked.given_trials and replace(checked.given_trials, merged_turns=0)
        return self.run(replace(checked, trials=whole, given_trials=given_trials))

    def _ranked(self, checked: SameData) -> Standings[Setup]:
        ranked = partial(search, self.space, checked, self.rounds, also=self.also, is_brief=self.is_brief)
        if self.name:
            standings = ranked()
        else:
            num_steps = sum(each.num_setups * each.num_steps for each in self.rounds)
            self.progress.begin("ranking the setups", num_steps, is_logged=False)
            standings = ranked(on_batch=partial(self.progress.show_round, self.rounds))
        prefer_simplest(self.space, checked, standings, self.rounds)
        if self.space.given.experiment.batches_ahead:
            self._play_off(checked, standings)
        return standings

    def _play_off(self, checked: SameData, standings: Standings[Setup]) -> None:
        """Let further seeds decide between the leader and a close runner-up with the other kind of placement."""
        leader, *others = standings.ranking()
        runner_up = next((each for each in others if each.colocated != leader.colocated), None)
        if runner_up is None or len(standings.measured[runner_up]) < len(self.rounds):
            return
        if standings.score(runner_up) < _CLOSE_RATIO * standings.score(leader):
            return
        seeds = [self.rounds[0].seed + _UNUSED_SEED + number for number in range(_PLAYOFF_SEEDS)]

        def rate(setup: Setup) -> float:
            trials = [
                Trial(str(setup), self.space.settings(setup), self.fresh.num_steps, seed) for seed in seeds
            ]
            return throughput([*standings.measured[setup][-2:], *checked.run(trials)])

        own, other = together(partial(rate, leader), partial(rate, runner_up))
        standings.preferred = runner_up if own < TIE * other else leader
