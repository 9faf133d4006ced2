"""Chooses how many train steps a search simulates, and estimates how long that takes."""

from collections.abc import Sequence
from dataclasses import replace
from math import ceil
from typing import Final

from libra.config._completion.table import fewest_steps
from libra.config.planning import workload_sizes
from sim.search._confirming import FreshSeeds
from sim.search._progress import duration
from sim.search.halving import DEFAULT_STEPS, Round
from sim.search.space import Space
from sim.search.trials import Trials

_STEADY_STEPS: Final = 12
"""In fewer steps, the wait for the first batch hides much of what work ahead gains."""
_AFFORDABLE_TURNS: Final = 30_000
"""A run gets more than `_STEADY_STEPS` only within this many turns."""
_MOST_TURNS: Final = 300_000
"""An on-policy run, whose steps hardly depend on each other, gets fewer than `_STEADY_STEPS` beyond this."""
_FEWEST_STEPS: Final = 4
_LONG_RUN_TURNS: Final = 4_000
_LONG_RUN_SEEDS: Final = 0.6
"""Choices whose runs have `_LONG_RUN_TURNS` or more get only this fraction of the fresh seeds."""
_FEWEST_SEEDS: Final = 3

# CPU times of the uncompiled simulator on an AMD EPYC.
_TURN_S: Final = 110e-6
_TRAJECTORY_S: Final = 200e-6
_RUN_S: Final = 0.06
_CHOICES_PER_RANKING: Final = 1.5
"""The choices, the causes and the range simulate about so many times the steps of the job's own rounds."""
_NUM_CONFIRMED_CHOICES: Final = 5


def default_steps(space: Space) -> int:
    """Return the train steps of the longest runs. A step of an agent has thousands of turns, so it gets fewer."""
    experiment = space.given.experiment
    turns, ahead = experiment.batch_size * _mean_turns(space), ceil(experiment.batches_ahead)
    steady = _STEADY_STEPS if ahead else min(_STEADY_STEPS, max(_FEWEST_STEPS, int(_MOST_TURNS / turns)))
    return min(
        space.trial_steps, DEFAULT_STEPS, max(steady, fewest_steps(ahead), int(_AFFORDABLE_TURNS / turns))
    )


def choice_runs(space: Space, fresh: FreshSeeds, *, keeps_steps: bool) -> FreshSeeds:
    """Return the seeds and steps that confirm the choices, given those of the winner.

    Args:
        keeps_steps: Whether the user has set the steps.
    """
    experiment = space.given.experiment
    steady = max(fresh.num_steps, min(_STEADY_STEPS, experiment.total_steps))
    runs = fresh if keeps_steps else replace(fresh, num_steps=steady)
    if runs.num_steps * experiment.batch_size * _mean_turns(space) < _LONG_RUN_TURNS:
        return runs
    return runs.first(max(_FEWEST_SEEDS, ceil(_LONG_RUN_SEEDS * len(runs.seeds))))


def expected_duration(
    space: Space, rounds: Sequence[Round], fresh: FreshSeeds, ranking: Trials, choices: FreshSeeds | None
) -> str:
    """Return a line on how long a new search takes, from the turns that it will simulate.

    Args:
        ranking: What runs the rounds.
        choices: The seeds and steps of the choices, or None if they are left out.
    """
    batch, whole = space.given.experiment.batch_size, _mean_turns(space)

    def run_s(num_steps: int, turns: float) -> float:
        return _RUN_S + num_steps * batch * (_TRAJECTORY_S + turns * _TURN_S)

    ranking_s = sum(each.num_setups * run_s(each.num_steps, ranking.merged_turns or whole) for each in rounds)
    winner_s = ranking_s + 2 * len(fresh.seeds) * run_s(fresh.num_steps, whole)
    text = f"progress: expect the winner after about {duration(winner_s)} of CPU time"
    if choices is None:
        return text
    confirming_s = _NUM_CONFIRMED_CHOICES * len(choices.seeds) * run_s(choices.num_steps, whole)
    return f"{text}, and the choices after {duration(winner_s + _CHOICES_PER_RANKING * ranking_s + confirming_s)}"


def _mean_turns(space: Space) -> float:
    return float(workload_sizes(space.given).num_turns.mean())
