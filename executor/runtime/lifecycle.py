"""Starts a training run, decides when it must end, and writes its last checkpoint and final model.

The run record includes every controller step, and is closed however the run ends.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from executor.backend.learning_signal import SignalWatch
from executor.backend.outages import OutageError
from executor.backend.source import TaskSource
from executor.backend.weights import Probe
from executor.engines.launch import VllmLauncher
from executor.engines.rollout import VllmEngines
from executor.monitoring.evaluation import Evaluator
from executor.monitoring.models import FINAL, write_final_model
from executor.monitoring.shared_load import LoadFiles, SharedLoad, settings_of
from executor.runtime.assembly import Assembly
from executor.runtime.stall_detection import StallDetector, nothing_trained
from executor.sharing.swap.history import PlanHistory
from executor.startup.backend import described_backend
from executor.storage.checkpoints import remove_in_background
from executor.storage.journal import JournaledRecord
from executor.system import progress as progress_module
from executor.system.clock import unless_set
from executor.tasks.prompts.serving import serving_notes
from executor.tasks.rewards.weighted_rewards import rewards_of
from executor.trainer.client import TrainerLost
from executor.trainer.models.any_family import probe_tokens
from executor.trainer.spec import running_layout
from libra.core import events as ev
from libra.core.actions import (
    AbortTurn,
    LoadWeights,
    PublishWeights,
    SolvePlan,
    StartReplica,
    Step,
    WakeReplica,
)
from libra.core.errors import PolicyError, UserError
from libra.core.ids import NO_ACTION, EndReason, FailureKind, Place, WeightVersion
from libra.core.invariants import InvariantViolation
from libra.core.livelock import ProgressWatch
from libra.core.signal_gap import least_groups
from libra.core.state import GONE
from libra.cost.transitions import share_beside_trainer
from libra.job.runnable.fast_rollouts import fp8_keys
from libra.policies.base import STATE_FILE, save_states
from libra.record.learning import read_curve
from libra.record.manifest import HostInfo, RunInfo
from libra.record.trajectory_history import GIVEN_FILE
from libra.workloads.mix import exhausted_sources

_POLL_S = 0.1
_REPLICA_GONE_KINDS = (FailureKind.REPLICA_LOST, FailureKind.ABORTED)
"""The ways in which a weight load can end without counting as a failed weight sync: its replica was lost, or
was stopped by a plan transition.
"""


@dataclass(frozen=True)
class Outcome:
    """The result of one attempt at a training run.

    Attributes:
        figures: The run record's summary metrics.
        notes: Closing messages for the user.
    """

    reason: EndReason
    figures: dict[str, float]
    attempt: Path
    error: BaseException | None = None
    notes: tuple[str, ...] = ()


@dataclass(frozen=True)
class Host:
    """Callbacks that describe the run and its machine for the run record.

    Attributes:
        info: Returns the run's metadata, given the end reason and notes.
        shape: Returns the content of `host.json`.
    """

    info: Callable[[EndReason, tuple[str, ...]], RunInfo]
    shape: Callable[[], HostInfo]


class RealBackend(Assembly):
    """The backend that runs the controller on real engines, trainer and environment.

    `executor.fleet.backend` extends it for runs that share GPUs. Its arguments go to `Assembly`.

    Attributes:
        start_s: The startup time of the engines and trainer.
        is_saving: Whether the run has been told to end, and may still write its last checkpoint.
    """

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        resolved, experiment = self._plan.resolved, self._experiment
        self.start_s = 0.0
        self._stall_detector = StallDetector(
            max(64, 4 * experiment.batch_size), lambda: self.engines.last_turn_error
        )
        groups_per_step, training = (
            experiment.batch_size // experiment.n_samples,
            resolved.policies["training"],
        )
        max_filtered = 10 * groups_per_step
        if getattr(
            training.config, "dynamic_sampling", False
        ):  # That ends the run itself, on its own evidence.
            least = getattr(training.config, "max_filtered_groups", None) or least_groups(groups_per_step)
            max_filtered = 10 * least * len(self._plan.sources())
        self._progress_watch = ProgressWatch(self.controller, is_endless=True, max_filtered=max_filtered)
        rewards = rewards_of(self._plan.environment)
        self._signal_watch = SignalWatch(
            (row["reward_mean"] for row in read_curve(self._folder.steps)),
            groups_per_step,
            f"the reward {rewards.name}" if rewards else "the environment's reward",
            self.status.say,
        )
        self._solved_note = ""
        self._out_of_time = asyncio.Event()
        self._finishing = self._is_hopeless = self._saves_at_end = self.is_saving = False
        self._asked_to_stop: EndReason | None = None

    @property
    def is_in_a_hurry(self) -> bool:
        """Whether the run must end without waiting for the trainer."""
        return self._out_of_time.is_set()

    async def start(self, start_version: int) -> None:
        """Start the trainer and engines, and run the initial evaluation if due. Raises UserError."""
        # Engine events use the run's clock, which is reset to zero once the engines are up.
        layout = self._plan.layout
        # vLLM sizes its KV cache from the whole GPU's free memory, so a colocated trainer must be idle by
        # then. An engine that pauses instead of sleeping has a fixed cache size, and starts in parallel with
        # the trainer. The FSDP backend may reject a model that Libra does not list, and should do so before
        # any engine starts.
        is_behind = self._weights.published_version() < start_version
        takes_turns = layout.colocated and layout.on_gpus and not layout.pauses
        if is_behind or takes_turns or self._plan.shape.modelled.caveat:
            probe = await self._trainer_ready()
            self._size_engines()
            if is_behind:
                await self._publish(start_version)
            await self.engines.boot()
        else:
            try:
                async with asyncio.TaskGroup() as group:
                    ready = group.create_task(self._trainer_ready())
                    group.create_task(self.engines.boot())
            except BaseExceptionGroup as group:
                raise _first_user_error(group) from group
            probe = ready.result()
        if layout.pauses and layout.on_gpus and isinstance(self._engine_launcher, VllmLauncher):
            # With paused engines, the trainer keeps torch's cache, but a restarted engine needs its memory
            # free.
            self._engine_launcher.free_memory_first(self._trainer.empty_cache)
        # Checking one replica per TP size is enough.
        for replica_id in {each.tp: each.replica_id for each in self._plan.replicas}.values():
            if probe and (client := self.engines.client(replica_id)):
                await self._weights.check_model(probe, client)
        if probe and probe.adapter:
            remove_in_background(probe.adapter[0])
        if self._evaluator:
            replicas = [replica.replica_id for replica in self._plan.replicas]
            with progress_module.stage("evaluation", f"evaluating step {start_version}"):
                await self.driver.run_aside(self._evaluator.start(replicas, start_version))
        self.start_s = self.clock.now_s()

    def _size_engines(self) -> None:
        """Lower the colocated engines' memory fraction if the warmed-up trainer uses more than planned.

        Raises UserError.
        """
        plan, measured, launcher = self._plan, self._trainer.gpu_gib, self._engine_launcher
        sleeps = plan.layout.colocated and not plan.layout.pauses
        if not (measured and sleeps and isinstance(launcher, VllmLauncher)):
            return
        free_gib, total_gib = measured
        utilization = self._experiment.heterogeneous_rollout.gpu_memory_utilization
        share = share_beside_trainer(utilization, total_gib, total_gib - free_gib)
        if share < plan.engine_memory_share:
            self.status.show(
                f"the idle trainer leaves {free_gib:.1f} of a GPU's {total_gib:.1f} GiB, so engines take "
                f"{share:.0%} of it instead of {plan.engine_memory_share:.0%}"
            )
            for line in plan.check_caches(share):
                self.status.say(f"warning: {line}")
            launcher.set_memory_share(share)

    async def _trainer_ready(self) -> Probe | None:
        """Wait for the trainer to start.

        With FSDP or FP8, return its log-probs on random sequences, to check that the engines run the same
        model.
        """
        plan = self._plan
        await self._trainer.wait_ready(plan.config.engines.startup_timeout_s)
        for line in filter(None, (described_backend(plan.trainer, plan.shape), *self._trainer.notes)):
            self.status.show(line)
        if not (plan.trainer.fsdp or fp8_keys(self._experiment)):
            return None
        longest = self._experiment.heterogeneous_rollout.max_model_len - 1
        length = probe_tokens(plan.model_path, longest, plan.shape.modelled, on_gpus=plan.layout.on_gpus)
        return await self._weights.probe_model(plan.shape.vocab_size, length, bool(plan.trainer.lora))

    async def close(self) -> None:
        """Stop the evaluation, engines, borrowed trainer ranks and open episodes."""
        if self._evaluator:
            self._evaluator.stop()
        await asyncio.gather(self.engines.close(), *([self._loans.close()] if self._loans else []))
        await self._open_episodes.close_all()
        await self.monitors.prediction.close()
        if self._best:
            self._best.close()

    def save_and_stop(self, reason: EndReason) -> None:
        """Finish the current train step, write a checkpoint and end the run."""

        async def save() -> None:
            await self._training.hold()
            if self.version:
                await self.saver.save_now()
            await self.driver.caught_up()
            self.driver.stop(reason)

        if self._evaluator:
            self._evaluator.stop()
        self._asked_to_stop = reason
        self.is_saving = self._folder.progress.is_ending = True
        if self._finishing:
            self.driver.stop(reason)
        else:
            self.driver.spawn(save(), "last checkpoint")

    def stop_now(self, reason: EndReason) -> None:
        """End the run without waiting for a train step or a checkpoint."""
        self._out_of_time.set()
        self.driver.stop(reason)

    async def _save_after(self, limit_s: float) -> None:
        await asyncio.sleep(limit_s)
        if self._asked_to_stop is None:
            self.status.show(
                "executor.max_run_s is over; finishing the current train step, then writing a checkpoint"
            )
            self.save_and_stop(EndReason.TIME_LIMIT)

    async def run(self, host: Host, version: WeightVersion) -> Outcome:
        """Run and record the training loop, and write the final model if it completes."""
        config = self._plan.config
        error: BaseException | None = None
        files = {GIVEN_FILE: self._evidence.content()} if self._evidence.given else {}
        if self._restored:
            files[STATE_FILE] = self._restored
        with JournaledRecord(
            self._attempt, host.info(EndReason.FAILED, self._trainer.notes), files
        ) as writer:
            self._writer = writer
            self.clock.restart()
            self.saver.start()
            self.driver.spawn(self._poll(), "poll of the engines")
            if config.max_run_s:
                self.driver.spawn(self._save_after(config.max_run_s), "the time limit")
            self.restarts.watch()
            self._history = self._plan_history()
            if self._loads is not None:
                self.driver.spawn(self._share_load(self._loads), "load shared with other routers")
            try:
                begins = self._plan.run_started(TaskSource.supply, version)
                reason = await self.driver.run(self._ports(), begins, wind_down=self._wind_down)
            except Exception as raised:
                error, reason = raised, EndReason.FAILED
            finally:
                self._checkpoints.heard.set()
                if self._history is not None:
                    self._history.close(str(error or ""))
                self.status.close()
                self._evidence.close()
                if self._loads is not None:
                    self._loads.close()
            if reason is EndReason.COMPLETED and not self.controller.view.trainer.version:
                error = UserError(nothing_trained(self.monitors.tally.drops))
            if reason is EndReason.STALLED and self._has_no_engines() and self.engines.last_failure:
                error = UserError(
                    f"all engines are lost, the last with: {self.engines.last_failure}; fix that, then the same "
                    "command resumes"
                )
            if error is not None and not writer.is_whole:
                raise error
            figures = writer.close(
                host.info(reason, (*self._trainer.notes, *self._evidence.notes)),
                host.shape(),
                self._evaluator.figures() if self._evaluator else None,
            )
        notes = [self._solved_note] if self._solved_note else []
        notes += (f"warning: {each}" for each in exhausted_sources(self.controller.view))
        try:
            if reason in (EndReason.STEPS_DONE, EndReason.COMPLETED) and error is None:
                reason = await self._complete(notes) or reason
            elif self._saves_at_end:
                await unless_set(self._out_of_time, self.saver.save_now())
        except Exception as raised:
            error, reason = error or raised, EndReason.FAILED
        self.is_saving = False
        # Unlike a run whose prompts ran out, a run that solved its task can be extended.
        is_solved = self._solved_note and reason is EndReason.COMPLETED
        self._folder.finish(EndReason.STEPS_DONE if is_solved else reason, failed=error is not None)
        notes += self._best.summary() if self._best else []
        notes += self.monitors.acceptance.summary()
        return Outcome(
            reason,
            figures,
            self._attempt,
            error,
            (*notes, *self.monitors.tally.summary(), *self._log.summary()),
        )

    async def _wind_down(self, reason: EndReason, error: BaseException | None) -> None:
        """Let the trainer finish its update, if the run ends early but its weights can still be saved.

        A run that has lost contact with all engines ends at once, because its nodes may be failing and its job needs
        requeuing. The exception is a run that was told to stop, because Slurm's preemption signal ends the engines
        but not the trainer.
        """
        has_failed = error is not None or reason is EndReason.STALLED
        if self._solved_note and not has_failed:
            await unless_set(self._out_of_time, self._finish_last_step())
            return
        is_cut_off = self.engines.has_lost_contact and self._has_no_engines()
        is_halted = isinstance(error, PolicyError | InvariantViolation | OutageError)
        is_stuck = is_halted or self._is_hopeless or reason is EndReason.STALLED
        was_saving = self.is_saving and has_failed and not isinstance(error, TrainerLost)
        if was_saving or (is_stuck and not is_cut_off):
            is_consistent = await unless_set(self._out_of_time, self._training.finish_update())
            self._saves_at_end = bool(is_consistent) and self.version > 0

    async def _finish_last_step(self) -> None:
        await self._training.finish_update()
        await self._training.finish_publication()

    async def _complete(self, notes: list[str]) -> EndReason | None:
        """Write the last checkpoint and the final model. Return None, or the reason if the run is stopped first."""
        stopped = await self.driver.run_aside(self.saver.save_now())
        if stopped:
            return stopped
        if self._evaluator and self._asked_to_stop:
            return self._asked_to_stop  # There may be no time to evaluate, so the next attempt does it.
        self._finishing = True
        return await self.driver.run_aside(self._finish(notes))

    async def _finish(self, notes: list[str]) -> None:
        """Write and evaluate the final model.

        The run is marked done only afterwards, so a resume repeats this.
        """
        view, version = self.controller.view, self.version
        for each in view.trajectories.values():
            if each.place is Place.GENERATING:
                self.engines.abort(AbortTurn(each.trajectory_id, each.submit_id, "the run is over"))
        with progress_module.stage("trainer", "writing the final model"):
            root, lora, dtype = self._folder.root, bool(self._plan.trainer.lora), self._plan.trainer.dtype
            checked = await write_final_model(
                self._trainer, version, root, lora, tokens=self._tokens, dtype=dtype
            )
        notes += [f"final model (step {version}): {root / FINAL}", *checked]
        notes += serving_notes((*self._plan.config.sampling.stop, *self._plan.environment.turn_rules.stop))
        if self._evaluator is None:
            return
        if self._experiment.start_ahead.enabled:  # Free prewarmed sandboxes for the evaluation.
            await self._open_episodes.close_all()
        if self._best and self._evaluator.last_version != version:
            await self._best.offer(version)
        if self._weights.published_version() < version:
            await self._weights.publish(version)
        if not await self._evaluate_last(self._evaluator, version):
            raise UserError(
                f"step {version} was saved but not evaluated ({self._evaluator.last_problem}); run the same "
                "command to try again"
            )

    async def _evaluate_last(self, evaluator: Evaluator, version: int) -> bool:
        if self._history is not None:
            await _bring_one_up(self.engines)
        with progress_module.stage("evaluation", f"evaluating step {version}"):
            return await evaluator.finish(list(self.controller.view.replicas), version)

    def _plan_history(self) -> PlanHistory | None:
        plan = self._plan
        if "planning" not in plan.resolved.policies:
            return None
        configured = running_layout(plan.trainer_under()).numbers
        return PlanHistory(self._folder.root, self.controller.view, plan.split, configured, self.status.show)

    async def _poll(self) -> None:
        while True:
            await self.engines.sample(self.monitors.acceptance.on_metrics)
            await asyncio.sleep(self._plan.config.metrics_period_s)
            if self.controller.view.trainer.resizing:  # New replicas may start on the GPUs that it frees.
                continue
            if self._has_no_engines():
                self.driver.stop(EndReason.STALLED)  # Timers alone would occupy the GPUs forever.

    def _has_no_engines(self) -> bool:
        replicas = self.controller.view.replicas.values()
        return bool(replicas) and all(each.status in GONE and not each.wanted for each in replicas)

    async def _share_load(self, files: LoadFiles) -> None:
        settings = settings_of(self._plan.resolved)
        assert settings is not None
        view, emit, say = self.controller.view, self.driver.emit, self.status.say
        await SharedLoad(files, view, emit, say, heartbeat_s=settings.heartbeat_s).run()

    def _on_step(self, step: Step) -> None:
        super()._on_step(step)
        event = step.event
        if isinstance(event, ev.ActionFailed) and event.kind not in _REPLICA_GONE_KINDS:
            closed = self.controller.view.closed
            if isinstance(closed, LoadWeights | PublishWeights | WakeReplica):
                self._sync_failed(event.message)
            elif isinstance(closed, SolvePlan):
                self.status.say(f"the run keeps its layout, since no plan was found: {event.message}")
        self._check_policy_health(step)

    def _check_policy_health(self, step: Step) -> None:
        """End the run on bad samples, no learning signal, or policies that abort, stall or cannot save state."""
        if isinstance(step.event, ev.TrainStepFinished):
            self._checkpoints.heard.set()
            if self.monitors.bad_samples:
                self._fail_run(self.monitors.bad_samples)
                return
        if self._solved_note or self._ends_without_signal(step):
            return
        if hopeless := self.controller.view.failure or self._stall_detector.on_step(step):
            self._fail_run(UserError(hopeless))
        elif fault := self._progress_watch.on_step(step):
            if self.controller.end_reason() is EndReason.STEPS_DONE:
                self.driver.stop(EndReason.STEPS_DONE)  # The driver misses this while its inbox is busy.
            else:
                self.driver.fail(PolicyError(f"{fault}, then the same command resumes"))
        event, resolved = step.event, self._plan.resolved
        if isinstance(event, ev.TrainStepFinished) and event.version == 1 < resolved.experiment.total_steps:
            save_states(resolved.policies_of(self.controller), self.driver.fail)

    def _ends_without_signal(self, step: Step) -> bool:
        """End the run if its batches have stopped giving a learning signal, and return whether it was ended.

        The run completes if the task is solved, and fails otherwise.
        """
        empty = self._training.empty_batches
        error = empty.error if isinstance(step.event, ev.TrainStepFinished) else None
        self._solved_note = self._signal_watch.note_after(step, self.controller.view, empty)
        if self._solved_note:
            self.driver.stop(EndReason.COMPLETED)
        elif error:
            self._fail_run(error)
        return bool(error or self._solved_note)

    def _fail_run(self, error: UserError) -> None:
        """Fail the run with `error`, after a last checkpoint if its weights can still be saved."""
        self._is_hopeless = True
        self.driver.fail(error)

    def _sync_failed(self, message: str) -> None:
        if self._plan.config.weight_sync.required:
            self.driver.fail(UserError(f"weight sync failed, and weight_sync.required is true: {message}"))
        else:
            self.status.say(f"weight sync failed; the engine keeps its previous version: {message}")


def _first_user_error(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the group's first `UserError`, or the whole group if it has none."""
    found: BaseException | None = group.subgroup(UserError)
    while isinstance(found, BaseExceptionGroup):
        found = found.exceptions[0]
    return found or group


async def _bring_one_up(engines: VllmEngines) -> None:
    """Try to get one engine serving after the controller has stopped.

    The last train step may end during a plan transition, while no engine is serving. Wait for an engine that
    is starting, or else try to start the replicas, newest first.
    """
    states = list(engines.states.values())
    untried = [state.plan for state in states]
    while not any(state.replica for state in states):
        if any(state.starting for state in states):
            await asyncio.sleep(_POLL_S)
        elif untried:
            plan = untried.pop()
            engines.start(NO_ACTION, StartReplica(plan.replica_id, plan.tp, plan.node_id, "final evaluation"))
        else:
            return
