"""Marks a simulation with what a real run would refuse of its job."""

from typing import Final

from libra.config._runnable.data_parallel import dp_obstacle
from libra.config._runnable.rules import engine_obstacles, obstacles, setup_obstacles
from libra.config.job._profiles import PROFILE
from libra.config.job.trainer_spec import SYNC_MODE
from libra.config.resolve import Resolved
from libra.core._parts import Place
from libra.core.errors import UserError, changed

_REFUSES: Final = "the executor would refuse this"
_NO_MODEL: Final = "no model to train"
_FORESIGHT: Final = "foresight"
"""A policy that asks for this is meant as a yardstick, so it is no fault of the job."""


def faults(resolved: Resolved) -> list[UserError]:
    """Return the broken rules that make a simulation misleading.

    A job that names a model to train is meant for the executor, and one that is priced as the executor's stands for
    such a job. Any other may describe another framework, of which only vLLM is known.
    """
    if resolved.executor.model_path:
        return obstacles(resolved, [_FORESIGHT])
    if resolved.experiment.trainer.implementation == "libra":
        return setup_obstacles(resolved, [_FORESIGHT])
    return engine_obstacles(resolved)


def refusal_warnings(errors: list[UserError]) -> list[str]:
    """Return a warning for each of a job's `faults`. It names no file, so that equal jobs have equal records."""
    return [
        f"{_REFUSES}: {changed(each, lambda part: '' if isinstance(part, Place) else part)}"
        for each in errors
    ]


def simulated_only(resolved: Resolved, errors: list[UserError]) -> list[str]:
    """Return in a few words each reason why the job cannot be trained as it stands. errors: its `faults`."""
    cost = resolved.experiment.cost
    reasons = [each.key or "see the warnings" for each in errors if each.key not in (SYNC_MODE, PROFILE)]
    if cost.profile not in (None, "libra"):
        reasons.append(f"the profile {cost.profile}")
    elif cost.sync.mode == "host" and resolved.experiment.training:
        reasons.append("host sync")
    if max(resolved.experiment.heterogeneous_rollout.tp_list()) > resolved.experiment.cluster.gpus_per_node:
        reasons.append("engines over several nodes")
    if resolved.experiment.heterogeneous_rollout.attention_dp and (found := dp_obstacle(resolved)):
        reasons = [*(each for each in reasons if each != found.key), f"{found.key} with dp"]
    if resolved.asks_for(_FORESIGHT):
        reasons.append("a policy that knows the future")
    if not resolved.executor.model_path:
        reasons.append(_NO_MODEL)
    return list(dict.fromkeys(reasons))
