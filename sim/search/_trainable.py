"""Finds the best setup of a search that the executor can train, for a winner that it cannot."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from libra.config._runnable.rules import setup_obstacles
from libra.config.job._profiles import PROFILE
from libra.config.job.trainer_spec import IMPLEMENTATION
from libra.config.resolve import resolve
from libra.core.errors import UserError
from sim.model.config import SimConfig
from sim.search._confirming import FreshSeeds
from sim.search._result import BEST_FILE
from sim.search.halving import Standings
from sim.search.setups import Setup, with_settings
from sim.search.space import Space
from sim.search.trials import Trials

TRAINABLE_FILE: Final = "trainable.yaml"


def first_trainable(
    space: Space, ranking: Sequence[Setup], trials: Trials, fresh: FreshSeeds
) -> tuple[Setup | None, str]:
    """Return the best setup that can be trained, if there is one, and a sentence on it.

    Both are empty if that setup is the winner, which leads `ranking`, or if the job has another framework's profile.
    """
    obstacle = _obstacle(space, ranking[0])
    if obstacle is None or obstacle.key == PROFILE:
        return None, ""
    for setup in _with_real_syncs(ranking):
        if not space.allows(setup) or _obstacle(space, setup) is not None:
            continue
        confirmed = fresh.run(trials, str(setup), space.settings(setup))
        if not confirmed.error:
            best = f"{TRAINABLE_FILE}, with {confirmed.rate:,.0f} tokens/s: {setup}"
            return setup, f"the best that the executor can train is {best}"
    # Another sync mode is no way out, so the reason is what remains with it.
    obstacle = _obstacle(space, next(_with_real_syncs(ranking))) or obstacle
    return None, f"the executor can train none of these setups: {obstacle}"


def best_trainable(
    space: Space, standings: Standings[Setup], trials: Trials, num_steps: int, seeds: Sequence[int]
) -> tuple[Setup | None, str]:
    """Call `first_trainable` on the ranking of `standings`. This is kept for released callers."""
    return first_trainable(space, standings.ranking(), trials, FreshSeeds(seeds, num_steps))


def launch_of(space: Space, winner: Setup, trainable: Setup | None) -> dict[str, str]:
    """Return how to train the winner or the best setup that can be trained, or else how to simulate the winner.

    `file` is a name in the search's folder, which may move, and `{}` in the `sentence` stands for its path.
    """
    given, simulating = space.given, "To simulate the winner, run `libra run {}`."
    training = f"`libra executor {'submit' if given.experiment.cluster.num_nodes > 1 else 'run'} {{}}`"
    if not given.executor.model_path:
        return {"sentence": f"{simulating} Training needs executor.model_path and tasks.", "file": BEST_FILE}
    if trainable is not None:
        return {
            "sentence": f"To train the best setup that the executor can, run {training}.",
            "file": TRAINABLE_FILE,
        }
    if _obstacle(space, winner) is not None:
        return {"sentence": f"{simulating} The executor cannot train it.", "file": BEST_FILE}
    return {"sentence": f"To train the winner, run {training}.", "file": BEST_FILE}


def _with_real_syncs(ranking: Sequence[Setup]) -> Iterator[Setup]:
    """Yield the setups in their order, with direct sync in place of host sync, which hardly changes that order."""
    for setup in ranking:
        yield replace(setup, sync="direct") if setup.sync == "host" else setup


def _obstacle(space: Space, setup: Setup) -> UserError | None:
    """Return why the executor would refuse the setup with its own trainer, once it has a model and tasks."""
    settings = space.settings(setup) | {IMPLEMENTATION: "libra"}
    try:
        resolved = resolve(with_settings(space.document, settings), {"sim": SimConfig})
    except UserError as error:
        return error
    return next(iter(setup_obstacles(resolved)), None)
