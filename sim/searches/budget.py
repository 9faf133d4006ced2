"""Chooses how many train steps a search simulates, and estimates the search's duration."""

from collections.abc import Sequence
from math import ceil
from typing import Final

from libra.job.deriving.table import fewest_steps
from libra.job.planning import workload_sizes
from sim.runner.estimating import expected_steps
from sim.searches.confirming import FreshSeeds
from sim.searches.halving import DEFAULT_STEPS, Round
from sim.searches.progress import duration
from sim.searches.space import Space
from sim.searches.trials import Trials

_STEADY_STEPS: Final = 12
"""The steps needed for a steady state. In shorter runs, waiting for the first batch hides much of the gain
from asynchronous rollout.
"""
_AFFORDABLE_TURNS: Final = 30_000
"""The turn budget of one simulation. Steps beyond those needed for a steady state are added only while they fit."""
_MAX_ON_POLICY_TURNS: Final = 300_000
"""An on-policy simulation runs fewer than `_STEADY_STEPS` steps if it would exceed this many turns. Its steps
are nearly independent, so fewer suffice.
"""
_MIN_STEPS: Final = 4

# CPU times of the uncompiled simulator on an AMD EPYC.
_TURN_S: Final = 110e-6
_TRAJECTORY_S: Final = 200e-6
_RUN_S: Final = 0.06
_CHOICES_PER_RANKING: Final = 1.5
"""The approximate steps simulated for the alternatives, gain attribution and uncertainty range, relative to
the main ranking rounds.
"""
_NUM_CONFIRMED_CHOICES: Final = 5


def default_steps(space: Space) -> int:
    """Return the default for the most train steps that a search simulates to rank a configuration.

    Agentic workloads get fewer steps, because each step has thousands of turns to simulate.
    """
    experiment = space.given.experiment
    turns, ahead = step_turns(space), ceil(experiment.batches_ahead)
    steady = (
        _STEADY_STEPS if ahead else min(_STEADY_STEPS, max(_MIN_STEPS, int(_MAX_ON_POLICY_TURNS / turns)))
    )
    return min(
        space.trial_steps, DEFAULT_STEPS, max(steady, fewest_steps(ahead), int(_AFFORDABLE_TURNS / turns))
    )


def expected_duration(
    space: Space, rounds: Sequence[Round], fresh: FreshSeeds, ranking: Trials, *, has_choices: bool
) -> str:
    """Return a message estimating a new search's CPU time from the number of turns to simulate.

    Args:
        fresh: The held-out seeds and steps on which the winner is evaluated.
        ranking: The runner of the simulations that rank the candidates.
        has_choices: Whether the winner's alternatives are searched too.
    """
    batch, whole = space.given.experiment.batch_size, _mean_turns(space)

    def run_s(num_steps: int, turns: float, scale: int = 1) -> float:
        return _RUN_S + num_steps * batch / scale * (_TRAJECTORY_S + turns * _TURN_S)

    turns = ranking.merged_turns or whole
    ranking_s = sum(each.num_setups * run_s(each.num_steps, turns, ranking.scale) for each in rounds)
    setup_s = len(fresh.at_first().seeds) * run_s(expected_steps(space.given), whole)
    winner_s = ranking_s + 2 * setup_s
    text = f"progress: expect the winner after about {duration(winner_s)} of CPU time"
    if not has_choices:
        return text
    confirming_s = _NUM_CONFIRMED_CHOICES * setup_s
    return f"{text}, and the choices after {duration(winner_s + _CHOICES_PER_RANKING * ranking_s + confirming_s)}"


def step_turns(space: Space) -> float:
    """Return the mean number of turns in the batch of one train step."""
    return space.given.experiment.batch_size * _mean_turns(space)


def _mean_turns(space: Space) -> float:
    return float(workload_sizes(space.given).num_turns.mean())
