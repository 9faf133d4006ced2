"""Logs a training run's steps, and warns the user about problems in their metrics and samples."""

import ctypes
import dataclasses
from typing import Final

from executor.backend.prompt_digests import mixed_groups_warning
from executor.backend.trainer import StepLog
from executor.monitoring.acceptance import AcceptanceWatch
from executor.monitoring.batch_checks import ConstantRewards, CopiedSamples, GapWatch, RolloutTally
from executor.monitoring.run_log import RunLog
from executor.monitoring.stage_times import TrainStep
from executor.monitoring.stage_watch import PredictionWatch, groups_of
from executor.runtime.stall_detection import Retries
from executor.runtime.status import Status
from executor.startup.plan import RunPlan
from executor.storage.run_folder import RunFolder
from executor.tasks.episodes import Episode
from executor.tasks.rewards.weighted_rewards import rewards_of
from libra.core.actions import Step
from libra.core.errors import UserError
from libra.core.views import ClusterView
from libra.job.runnable.fast_rollouts import fp8_keys

_MALLOC_TRIM: Final = getattr(ctypes.CDLL(None), "malloc_trim", None)


class Monitors:
    """Passes each controller step and train step to the run's logs, tallies and checks.

    Attributes:
        bad_samples: The error with which the run must end, set if the last batch shows that sampling is broken.
    """

    def __init__(
        self, plan: RunPlan, folder: RunFolder, view: ClusterView, status: Status, log: RunLog
    ) -> None:
        self._plan, self._folder, self._view, self._status, self._log = plan, folder, view, status, log
        experiment, sampling = plan.resolved.experiment, plan.config.sampling
        self.prediction = PredictionWatch(plan.resolved, status.show)
        self.tally = RolloutTally(status.say)
        self.acceptance = AcceptanceWatch(experiment, status.say)
        self._retries = Retries(view, plan.resolved.policies["recovery"].config, status.say)
        self._constant_rewards = ConstantRewards(rewards_of(plan.environment))
        # With truncated or greedy sampling, the engines' log-probs do not describe the sampling distribution.
        is_known = sampling.temperature > 0 and not (sampling.is_truncated or plan.config.playback)
        # At temperature 1, log-probs cover the whole vocabulary, even if only some characters are allowed.
        is_restricted = sampling.temperature == 1 and plan.environment.turn_rules.allowed_characters
        self._copied_samples = CopiedSamples(is_watching=is_known and not is_restricted)
        dtype = "float32" if plan.trainer.dtype == plan.engine_dtype == "float32" else "bfloat16"
        dtype = "fp8" if fp8_keys(experiment) else dtype
        self._gap = GapWatch(dtype, lora=bool(plan.trainer.lora), experts=bool(plan.shape.num_experts))
        self._has_warned_of_prompts = False
        self._last_log: StepLog | None = None
        self.bad_samples: UserError | None = None

    def on_step(self, step: Step) -> None:
        """Count a controller step's drops, retries and durations."""
        self.tally.on_step(step)
        self._retries.on_step(step)
        self.prediction.on_step(step)

    def on_step_logged(self, log: StepLog) -> None:
        """Log a train step's metrics. Warn if a group's prompts differ, or if engine and trainer log-probs do."""
        row = dataclasses.asdict(log) | self.tally.take() | self.acceptance.take(log.version)
        self._folder.log_step(row)
        self._log.add_step(row)
        self._status.on_train_step(log, row)
        self._last_log = log
        if log.num_mixed_groups and not (self._has_warned_of_prompts or self._plan.config.playback):
            self._has_warned_of_prompts = True
            self._status.say(
                mixed_groups_warning(log.num_mixed_groups, log.version, self._folder.sampling.shares_problems)
            )
        lora = self._plan.trainer.lora
        expects_gap = (lora and lora.dropout) or self._plan.config.sampling.is_truncated
        if not expects_gap and (warning := self._gap.warning(log.version, log.staleness_mean, log.figures)):
            self._status.say(warning)
        _release_free_pages()

    def on_batch_trained(self, version: int, episodes: list[Episode]) -> None:
        """Log the episodes of the latest train step, and check them for constant rewards and duplicated samples."""
        self._log.add_batch(version, episodes)
        log, layout = self._last_log, self._view.trainer.layout
        assert log is not None, "a step is logged before its batch is reported"
        train_s = log.finished_s - log.started_s
        self.prediction.on_train_step(
            TrainStep(version, log.finished_s, train_s, layout, groups_of(episodes), log.group_reward_s)
        )
        is_last = version == self._plan.resolved.experiment.total_steps
        for line in self._constant_rewards.warnings(episodes, is_last=is_last):
            self._status.say(line)
        self.bad_samples = self._copied_samples.error(episodes) or self._gap.error


def _release_free_pages() -> None:
    """Return free heap pages to the OS, which takes about a millisecond. A no-op without glibc.

    The buffers of thousands of open streams fragment the heap, and glibc only trims its top automatically. The
    driver's resident memory would otherwise grow with every step, even though the memory in use does not.
    """
    if _MALLOC_TRIM is not None:
        _MALLOC_TRIM(ctypes.c_size_t(0))
