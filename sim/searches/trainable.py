"""Finds the best setup that the real executor supports, if it does not support the winner."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from libra.core.errors import UserError
from libra.job.loading.profiles import PROFILE
from libra.job.resolve import resolve
from libra.job.runnable.rules import setup_obstacles
from sim.backend.config import SimConfig
from sim.searches.confirming import FreshSeeds
from sim.searches.result import BEST_FILE
from sim.searches.setups import Setup, with_settings
from sim.searches.space import Space
from sim.searches.trials import Trials

TRAINABLE_FILE: Final = "trainable.yaml"


def first_trainable(
    space: Space, ranking: Sequence[Setup], trials: Trials, fresh: FreshSeeds
) -> tuple[Setup | None, str]:
    """Find the best setup that the real executor supports, if it does not support the winner.

    Returns the setup, or None, and a message for the user. The result is `(None, "")` if the winner
    (`ranking[0]`) is supported, or if the job models another framework's costs.
    """
    obstacle = _obstacle(space, ranking[0])
    if obstacle is None or obstacle.key == PROFILE:
        return None, ""
    for setup in _with_direct_sync(ranking):
        if not space.allows(setup) or _obstacle(space, setup) is not None:
            continue
        confirmed = fresh.run(trials, str(setup), space.settings(setup))
        if not confirmed.error:
            best = f"{TRAINABLE_FILE}, with {confirmed.rate:,.0f} tokens/s: {setup}"
            return setup, f"the best that the executor can train is {best}"
    # Changing the sync mode did not help, so report the obstacle that remains after that change.
    obstacle = _obstacle(space, next(_with_direct_sync(ranking))) or obstacle
    return None, f"the executor can train none of these setups: {obstacle}"


def launch_of(space: Space, winner: Setup, trainable: Setup | None) -> dict[str, str]:
    """Return instructions for running the result of a config search.

    They say how to train with `trainable` if given, and otherwise with `winner`. If the job has no
    `executor.model_path`, or the executor can train neither, they say how to simulate `winner` instead.

    Args:
        winner: The best config that the search found.
        trainable: The best config that Libra's executor can train, if it cannot train `winner`.

    Returns:
        A dict with `file`, the experiment file's name, and `sentence`, the text with `{}` for the file's
        path. The path is filled in later, because the user may move the search's directory.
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


def _with_direct_sync(ranking: Sequence[Setup]) -> Iterator[Setup]:
    """Yield the setups with host weight sync replaced by direct, which barely affects their ranking."""
    for setup in ranking:
        yield replace(setup, sync="direct") if setup.sync == "host" else setup


def _obstacle(space: Space, setup: Setup) -> UserError | None:
    """Return the error with which the executor would reject the setup, or None.

    This assumes Libra's own trainer, and that a model and tasks will be provided.
    """
    settings = space.settings(setup) | {"trainer.implementation": "libra"}
    try:
        resolved = resolve(with_settings(space.document, settings), {"sim": SimConfig})
    except UserError as error:
        return error
    return next(iter(setup_obstacles(resolved)), None)
