"""A search for a job's fastest trainer configuration.

Candidates must fit in memory, preserve the loss and pass the framework's assertions.
"""

import math
import operator
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import astuple, replace
from functools import cache
from itertools import product
from typing import Any, Final

import numpy as np

from libra.core.errors import UserError
from libra.cost.training.layout import TrainLayout
from libra.cost.training.memory import TRAIN_WORKSPACE_GIB
from libra.frameworks import job as jobs
from libra.frameworks.job import Deployment, Job, Trainer
from libra.frameworks.settings import Settings
from libra.frameworks.simulated_experiment import CostModel
from libra.frameworks.unmodelled import Topic
from sim.advice.readers.source import Source
from sim.advice.steps import StepTimer

SAFE_MEMORY_SHARE: Final = 0.9
"""The fraction of GPU memory that a trainer may use, unless the user's own trainer fits and uses more."""
PARALLEL_SIZES: Final = (1, 2, 4, 8, 16, 32, 64)
_TIE_FACTOR: Final = 1.015
"""Trainers within this factor of the fastest count as tied, and the one with the fewest changes wins."""
_BUDGET_SEARCH_FACTOR: Final = 1.2
"""Only layouts within this factor of the best time, or the user's own, are tried with larger micro-batches.

The best time is that of the fastest layout that needs no more memory than the user's.
"""
_LOSS_WEIGHT_TOLERANCE: Final = 1.05
"""The loss counts as unchanged if the token weight of the longest responses changes by at most this factor."""
_NEED_PACKING: Final = frozenset({jobs.DYNAMIC, jobs.DYNAMIC_PASSES, jobs.FUSED})
_MEMORY_SAVING_SWITCHES: Final = ((), (jobs.OFFLOADED,), (jobs.FUSED,), (jobs.OFFLOADED, jobs.FUSED))
Switches = frozenset[str]
Timed = dict[Trainer, float]


class Trainers:
    """A search for the fastest trainer parallelism and optimizations, for any GPU count.

    Attributes:
        least_gain_s: The seconds per step that a candidate must save if it needs more memory than the user's
            setup.
        fits: Whether the user's setup is estimated to fit in GPU memory, or a log shows that it ran.
    """

    def __init__(
        self, cost_model: CostModel, timer: StepTimer, source: Source, *, has_run: bool = False
    ) -> None:
        self._timer = timer
        self._source, self._cost_model, self._job = source, cost_model, cost_model.job
        self.layout, self._gibs = cache(self.layout), cache(self._memory_gibs)
        self._switched, self._is_accepted = cache(self._switch), cache(self._accepts)
        self.best, self._fitting_s = cache(self._best), cache(self._seconds)
        self.least_gain_s = self.given_gib = self.given_resident_gib = 0.0
        self._refused = source.framework.refusals(source.settings.changed({}), self._job)
        self._long_tokens = float(np.percentile(timer.sizes.context_tokens, 99.5))
        self._is_plain = all(
            layer.mixer.kind in ("attention", "latent") for layer, _ in cost_model.model.kinds
        )
        self._offered = frozenset(self._job.switches)
        if not self._is_plain or Topic.IMAGES.is_in(self._job.unpriced_memory):
            self._offered -= {jobs.UNPADDED, *_NEED_PACKING}
        given, gib = self._job.deployment, cost_model.gpu.memory_gib
        free_gib = (SAFE_MEMORY_SHARE - given.engines.memory_share * (not self._job.engines_sleep)) * gib
        self._limits_gib, self._given_gibs = [free_gib, math.inf], [0.0, 0.0]
        self.fits, self.given_weight, self._most_gib = has_run, None, gib
        with suppress(UserError):  # The user's trainer layout may be invalid.
            self._given_gibs = self._gibs(given.trainer, given.train_gpus)
            self.given_gib, self._limits_gib[1] = self._given_gibs[0], max(free_gib, self._given_gibs[1])
            self.given_weight = self.weight(given.trainer, given.train_gpus)
            self.fits |= max(self.need_gibs(given)) <= gib
        if self.fits and self.given_gib:
            self._most_gib = max(gib, *self.need_gibs(given))
            self._limits_gib[0] = max(free_gib, self.given_gib)
            if self._job.shares_gpus(given.mode):
                layout = self.layout(given.trainer, given.train_gpus)
                self.given_resident_gib = cost_model.stages.resident_gib(layout)
        if self._job.unpriced_memory and self.given_gib:
            self._limits_gib = list(map(min, self._limits_gib, self._given_gibs))

    def cost_model(self, switches: Switches) -> CostModel:
        """Return the job's cost model with the optional optimizations in `switches` enabled.

        Raises:
            UserError: If the resulting settings are invalid.
        """
        return self._switched(switches)[1]

    def _switch(self, switches: Switches) -> tuple[Job, CostModel]:
        if not switches:
            return self._job, self._cost_model
        job = self._source.framework.read(self._applied(switches))
        return job, self._cost_model.switched(job, fused=jobs.FUSED in switches)

    def _applied(self, switches: Switches) -> Settings:
        return self._source.settings.changed(
            {key: text for name in sorted(switches) for key, text in self._job.switches[name].items()}
        )

    def changed(self, setup: Deployment) -> Settings:
        """Return a copy of the user's settings, edited to use the deployment `setup`.

        Raises:
            UserError: If the framework does not support that deployment.
        """
        settings = self._applied(setup.trainer.switches)
        job = self.cost_model(setup.trainer.switches).job
        return settings.changed(self._source.framework.changes(settings.changed({}), job, setup))

    def layout(self, trainer: Trainer, num_gpus: int) -> TrainLayout:
        """Return the trainer's parallel layout on `num_gpus` GPUs, raising `UserError` if it is invalid."""
        return self.cost_model(trainer.switches).layout(trainer, num_gpus)

    def train_s(self, trainer: Trainer, num_gpus: int) -> float:
        """Predict the duration of a train step, whether or not the trainer fits in memory.

        Raises:
            UserError: If the trainer's layout is invalid.
        """
        return self.cost_model(trainer.switches).train_s(self.layout(trainer, num_gpus))

    def _memory_gibs(self, trainer: Trainer, num_gpus: int) -> list[float]:
        """Return a trainer GPU's peak memory in GiB, first as expected and then with all logits materialized.

        The second estimate covers jobs that lack a memory-saving loss kernel.
        """
        cost_model, layout = self.cost_model(trainer.switches), self.layout(trainer, num_gpus)
        return [cost_model.memory(layout, whole_logits=each).total_gib for each in (False, True)]

    def need_gibs(self, setup: Deployment) -> tuple[float, float]:
        """Return the memory used on a trainer GPU during training and during rollout, in GiB.

        A colocated engine counts while it is awake, unless the job's engine settings are fixed.

        Raises:
            UserError: If the trainer's layout is invalid.
        """
        job, peak_gib = self._job, self._gibs(setup.trainer, setup.train_gpus)[0]
        if "engines" in job.fixed or not job.shares_gpus(setup.mode):
            return peak_gib, 0.0
        engine_gib = setup.engines.memory_share * self._cost_model.gpu.memory_gib
        stages = self.cost_model(setup.trainer.switches).stages
        idle_gib = stages.resident_gib(self.layout(setup.trainer, setup.train_gpus))
        return (
            peak_gib + engine_gib * (not job.engines_sleep),
            engine_gib + idle_gib + TRAIN_WORKSPACE_GIB * bool(idle_gib),
        )

    def holds(self, setup: Deployment) -> bool:
        """Return whether a deployment is estimated to fit in GPU memory.

        A deployment also counts as fitting if it needs no more memory than one that is known to have run.

        Raises:
            UserError: If the trainer's layout is invalid.
        """
        return max(self.need_gibs(setup)) <= self._most_gib

    def weight(self, trainer: Trainer, num_gpus: int) -> float:
        """Return the loss weight of a token in the longest responses, relative to a plain mean over tokens.

        A loss that is averaged per micro-batch makes this weight depend on the micro-batch size.

        Raises:
            UserError: If the trainer's layout is invalid.
        """
        stages = self.cost_model(trainer.switches).stages
        return stages.long_weight(self.layout(trainer, num_gpus), self._long_tokens)

    def _keeps_loss(self, trainer: Trainer, num_gpus: int) -> bool:
        if not any(self._job.reweighting) or self.given_weight is None:
            return True
        return (
            1 / _LOSS_WEIGHT_TOLERANCE
            <= self.weight(trainer, num_gpus) / self.given_weight
            <= _LOSS_WEIGHT_TOLERANCE
        )

    def seconds(
        self, trainer: Trainer, num_gpus: int, colocate: bool, any_loss: bool = False
    ) -> float | None:
        """Predict the train step time, or None if the trainer is invalid, may not fit or alters the loss.

        Args:
            colocate: Whether rollout engines share the trainer's GPUs.
            any_loss: Whether to allow micro-batch sizes that change the loss's token weights.
        """
        with suppress(UserError):
            if any_loss or self._keeps_loss(trainer, num_gpus):
                return self._fitting_s(trainer, num_gpus, colocate)
        return None

    def takes_more_memory(self, trainer: Trainer, num_gpus: int, than: Deployment | None = None) -> bool:
        """Return whether `trainer` needs more GPU memory than the deployment `than`, by default the user's."""
        others = self._gibs(than.trainer, than.train_gpus) if than else self._given_gibs
        pairs = zip(self._gibs(trainer, num_gpus), others, strict=True)
        grows = any(own > 1.01 * other for own, other in pairs)
        other = self.cost_model(than.trainer.switches).job if than else self._job
        return grows or (self.cost_model(trainer.switches).job.stays_on_gpu and not other.stays_on_gpu)

    def new_refusals(self, settings: Settings, job: Job) -> list[str]:
        """Return the RL framework's assertions that `settings` fail but the user's original settings pass."""
        refusals = self._source.framework.refusals(settings, job)
        return [each for each in refusals if each not in self._refused]

    def _seconds(self, trainer: Trainer, num_gpus: int, colocate: bool) -> float | None:
        cost_model, given = self.cost_model(trainer.switches), self._job.deployment
        job, (dp, rest) = cost_model.job, divmod(num_gpus, trainer.tp * trainer.pp * trainer.cp)
        is_given = (trainer, num_gpus) == (given.trainer, given.train_gpus)
        at_once = dp * (1 if trainer.tokens_per_gpu else job.micro_batch_size)
        if rest or (not is_given and job.batch_size // job.mini_batches % at_once):
            return None
        layout = self.layout(trainer, num_gpus)
        if any(map(operator.gt, self._gibs(trainer, num_gpus), self._limits_gib)):
            return None
        room_gib = (SAFE_MEMORY_SHARE - min(0.6, given.engines.memory_share)) * cost_model.gpu.memory_gib
        if colocate and cost_model.stages.resident_gib(layout) > max(room_gib, self.given_resident_gib):
            return None
        return cost_model.train_s(layout)

    def _best(self, num_gpus: int, colocate: bool, any_loss: bool = False) -> Trainer | None:
        """Return the fastest valid trainer, or None. One that needs more memory must save over `least_gain_s`.

        Memory-saving optimizations are tried if nothing else fits, and again when refining the winner.
        `any_loss` allows changes to the loss's token weights.
        """
        place, timed, fastest = (num_gpus, colocate, any_loss), Timed(), None
        free = self._offered & {jobs.UNPADDED, jobs.DYNAMIC_PASSES}
        for saver in dict.fromkeys(self._offered & set(each) for each in _MEMORY_SAVING_SWITCHES):
            for batching in dict.fromkeys((free | self._offered & {jobs.DYNAMIC}, free, frozenset[str]())):
                timed |= self._time_candidates(place, saver | batching)
                lean = (each for each in timed if not self.takes_more_memory(each, num_gpus))
                if any(self._is_accepted(each, num_gpus) for each in lean):
                    break  # The remaining batching options are slower.
            if fastest := self._fastest(timed, num_gpus):
                break
        if fastest is None:
            return None
        for name in sorted(self._offered):
            like = self._fastest(timed, num_gpus) or fastest
            timed |= self._time_candidates(place, like.switches ^ {name}, like)
        fastest = self._fastest(timed, num_gpus) or fastest
        if not (self.fits and self.takes_more_memory(fastest, num_gpus)):
            return fastest
        factor = self._timer.calibration.training
        near = (each for each in timed if factor * (timed[each] - timed[fastest]) <= self.least_gain_s)
        lean = {each: timed[each] for each in near if not self.takes_more_memory(each, num_gpus)}
        return self._fastest(lean, num_gpus) or fastest

    def _time_candidates(
        self, place: tuple[int, bool, bool], switches: Switches, like: Trainer | None = None
    ) -> Timed:
        """Predict the step times of the candidate trainers with the optimizations in `switches`.

        Each parallel layout is timed with its smallest micro-batches, and promising layouts also with larger
        ones.

        Args:
            place: The tuple `(num_gpus, colocate, any_loss)` to pass to `seconds`.
            like: A trainer whose parallelism to keep.
        """
        num_gpus = place[0]
        is_padded = self._job.padded and jobs.UNPADDED not in switches
        if len(switches & {jobs.DYNAMIC, *jobs.LARGER}) > 1 or (is_padded and switches & _NEED_PACKING):
            return {}
        layouts: dict[Trainer, list[Trainer]] = {}
        for budgets in self._candidates(num_gpus, switches, like):
            with suppress(UserError):
                if kept := [each for each in budgets if place[2] or self._keeps_loss(each, num_gpus)]:
                    layouts[kept[0]] = kept
        timed = {each: s for each in layouts if (s := self.seconds(each, *place))}
        ranked = sorted(timed, key=timed.__getitem__)
        usable = (each for each in ranked if not self.takes_more_memory(each, num_gpus))
        lean = next((each for each in usable if self._is_accepted(each, num_gpus)), None)
        given = replace(self._job.deployment.trainer, tokens_per_gpu=0)
        for first in ranked:
            is_near = lean is None or timed[first] <= _BUDGET_SEARCH_FACTOR * timed[lean]
            for each in layouts[first][1:] if is_near or replace(first, tokens_per_gpu=0) == given else ():
                if (seconds := self.seconds(each, *place)) is None:
                    break  # A larger budget needs even more memory.
                timed[each] = seconds
        return timed

    def _fastest(self, timed: Timed, num_gpus: int) -> Trainer | None:
        """Return the fastest trainer in `timed` that passes the RL framework's assertions, or None.

        Near ties go to the trainer that changes the fewest of the user's settings.
        """
        given, ranked = astuple(self._job.deployment.trainer)[:-1], sorted(timed, key=timed.__getitem__)
        first = next((each for each in ranked if self._is_accepted(each, num_gpus)), None)
        near = [
            each for each in ranked if first and timed[first] <= timed[each] <= _TIE_FACTOR * timed[first]
        ]
        near.sort(key=lambda each: len(each.switches) + sum(map(operator.ne, astuple(each), given)))
        return next((each for each in near if self._is_accepted(each, num_gpus)), None)

    def _accepts(self, trainer: Trainer, num_gpus: int) -> bool:
        framework, given = self._source.framework, self._job.deployment
        rollout_gpus = num_gpus if given.colocated else given.rollout_gpus
        wanted = replace(given, trainer=trainer, train_gpus=num_gpus, rollout_gpus=rollout_gpus)
        try:
            changed = self.changed(wanted)
            return not self.new_refusals(changed, framework.read(changed))
        except UserError:
            return True  # The GPU count was rejected, but that depends on the whole deployment.

    def _candidates(self, num_gpus: int, switches: Switches, like: Trainer | None) -> Iterator[list[Trainer]]:
        """Yield one list of candidate trainers per parallel layout, sorted by tokens per micro-batch.

        If `like` is given, only its parallelism is considered.
        """
        job, model = self._switched(switches)[0], self._cost_model.model
        given, is_plain = job.deployment.trainer, self._is_plain
        open_values: dict[str, list[Any]] = {
            "tp": [tp for tp in PARALLEL_SIZES if tp <= job.gpus_per_node],
            "pp": [pp for pp in range(1, 17) if model.num_layers % pp == 0],
            "cp": [cp for cp in PARALLEL_SIZES[:4] if is_plain and not (job.fsdp and model.num_heads % cp)],
            "ep": [ep for ep in PARALLEL_SIZES if model.num_experts and model.num_experts % ep == 0],
            "recompute": ["none", "full"],
        }
        choices = [
            [getattr(like, name)]
            if like and name != "recompute"
            else dict.fromkeys([getattr(given, name), *(() if name in job.fixed else values)])
            for name, values in open_values.items()
        ]
        for tp, pp, cp, ep, recompute in product(*choices):
            if num_gpus % (tp * pp * cp) or num_gpus // pp % ep:
                continue
            least = -(-job.max_model_len // cp)
            budgets = [least * factor for factor in (1, 2, 4, 8) if factor == 1 or least * factor <= 32_768]
            budgets += [given.tokens_per_gpu] * (given.tokens_per_gpu >= least or cp >= given.cp)
            budgets += [max(least, given.tokens_per_gpu * given.cp // cp)] * any(job.reweighting)
            budgets = [given.tokens_per_gpu] if "tokens_per_gpu" in job.fixed else budgets
            budgets = sorted(set(budgets)) if given.tokens_per_gpu else [0]
            yield [Trainer(tp, pp, cp, ep, recompute, tokens, switches) for tokens in budgets]
