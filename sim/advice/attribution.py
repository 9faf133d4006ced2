"""Attributes the speedup of a recommended setup to its individual config changes."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from libra.config.reading.tree import Document
from libra.core.errors import UserError
from libra.frameworks.cost_models.experiment import Pricing
from libra.frameworks.job import DYNAMIC, UNPADDED, Deployment
from sim.advice.costs.trainers import Trainers
from sim.advice.steps import StepTimer

_ENGINE_CHANGES: Final = {
    # CUDA graphs come first, because without them host overhead masks the other gains.
    "CUDA graphs": ("eager", "graph_limit"),
    "rollout TP": ("tp",),
    "engine memory": ("memory_share",),
    "sequence limit": ("max_num_seqs",),
}
_TRAINER_CHANGES: Final = {
    "trainer layout": ("tp", "pp", "cp", "ep"),
    "token budget": ("tokens_per_gpu",),
    "recomputation": ("recompute",),
}


def shares_of(
    wanted: Deployment,
    pricing: Pricing,
    timer: StepTimer,
    steps_s: tuple[float, float],
    trainers: Trainers | None = None,
) -> dict[str, float]:
    """Return each config change's effect on the step time, in percent of the original step time.

    Changes are applied cumulatively, so the effects add up. A change that cannot run alone is merged with the
    next.

    Args:
        steps_s: The step times of the original setup and of `wanted`.
    """
    (given_s, wanted_s), trainers = steps_s, trainers or Trainers(pricing, timer)
    before_s, names, shares = given_s, list[str](), dict[str, float]()
    for name, setup in _cumulative_changes(pricing.job.deployment, wanted):
        names.append(name)
        try:
            pricing = trainers.pricing(setup.trainer.switches)
            if not setup.mode.staleness and replace(setup, trainer=wanted.trainer) == wanted:
                # Rollout and training alternate, so only the trainer's time differs.
                own_s, last_s = (trainers.train_s(each.trainer, each.train_gpus) for each in (setup, wanted))
                step_s = wanted_s + timer.calibration.training * (own_s - last_s)
            else:
                tree = pricing.experiment(replace(pricing.job, deployment=setup))
                step_s = wanted_s if setup == wanted else timer.times(Document(tree, source="the job")).step_s
        except UserError:
            continue
        shares[" with ".join(names)] = 100 * (step_s - before_s) / given_s
        before_s, names = step_s, []
    return shares


def _cumulative_changes(given: Deployment, wanted: Deployment) -> Iterator[tuple[str, Deployment]]:
    """Yield the name of each change from `given` to `wanted`, with the setup after applying it."""
    setup = replace(wanted, trainer=given.trainer, engines=given.engines)
    if setup != given:
        yield "placement", setup
    for name, fields in _ENGINE_CHANGES.items():
        engines = replace(setup.engines, **{field: getattr(wanted.engines, field) for field in fields})
        if engines != setup.engines:
            yield name, (setup := replace(setup, engines=engines))
    for name in sorted(wanted.trainer.switches, key=lambda each: (each != UNPADDED, each)):
        tokens = wanted.trainer.tokens_per_gpu if name == DYNAMIC else setup.trainer.tokens_per_gpu
        trainer = replace(setup.trainer, switches=setup.trainer.switches | {name}, tokens_per_gpu=tokens)
        yield name, (setup := replace(setup, trainer=trainer))
    for name, fields in _TRAINER_CHANGES.items():
        trainer = replace(setup.trainer, **{field: getattr(wanted.trainer, field) for field in fields})
        if trainer != setup.trainer:
            yield name, (setup := replace(setup, trainer=trainer))
