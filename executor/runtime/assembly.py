"""Assembles a training run's engines, trainer, environment, event loop and run record.

The record includes every controller step, and is closed however the run ends.
"""

import asyncio
import dataclasses
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any, TextIO

import aiohttp

from executor.backend.environment import MixedEnvironment, RealEnvironment
from executor.backend.learning_signal import SolvedTask
from executor.backend.outages import OutageError, Outages
from executor.backend.planner import RealPlanner
from executor.backend.prompt_digests import mixed_groups_warning
from executor.backend.referee import Referee
from executor.backend.saving import Saver
from executor.backend.source import TaskSource, task_columns
from executor.backend.trainer import RealTrainer, Resizer, StepLog, TrainerHooks
from executor.backend.weights import Probe, PublishedWeights
from executor.engines.launch import VllmLauncher
from executor.engines.rollout import VllmEngines
from executor.engines.serving import Surroundings
from executor.monitoring.acceptance import AcceptanceWatch
from executor.monitoring.batch_checks import ConstantRewards, CopiedSamples, GapWatch, RolloutTally
from executor.monitoring.dashboards import Dashboard
from executor.monitoring.evaluation import EpisodePlayer, Evaluator
from executor.monitoring.held_out import HeldOut
from executor.monitoring.models import FINAL, BestModel, write_final_model
from executor.monitoring.run_log import RunLog
from executor.monitoring.shared_load import LoadFiles, SharedLoad, settings_of
from executor.monitoring.stage_times import TrainStep
from executor.monitoring.stage_watch import PredictionWatch, groups_of
from executor.runtime.driver import ExecutorDriver
from executor.runtime.heap import release_free_pages
from executor.runtime.policy_state import restore_policies
from executor.runtime.retries import Retries
from executor.runtime.run_warnings import keep_warning
from executor.runtime.stall_detection import GivingUp, nothing_trained
from executor.runtime.status import Status
from executor.runtime.task_order import task_order
from executor.sharing.lending.engines import WarmEngines
from executor.sharing.lending.loans import LoanHooks, Loans
from executor.sharing.lending.workers import WorkerLauncher
from executor.sharing.swap.gpus import GpuLedger
from executor.sharing.swap.history import PlanHistory
from executor.sharing.swap.last_engine import bring_one_up
from executor.sharing.swap.restart import RestartHooks, Restarts
from executor.sharing.swap.trainer import LaunchedTrainer
from executor.startup.backend import described_backend
from executor.startup.launching import empty_kv_folder, engine_launcher
from executor.startup.plan import RunPlan, train_layout
from executor.storage.checkpoints import Checkpoints, Progress, remove_in_background
from executor.storage.journal import JournaledRecord
from executor.storage.run_folder import CHECKPOINTS, RunFolder
from executor.system import progress as progress_module
from executor.system.clock import WallClock, WallClockPort, unless_set
from executor.system.launchers.base import Launcher
from executor.tasks.environments.data_source import data_source_of
from executor.tasks.environments.hosting import LeavesOutNodes, UsesNodes
from executor.tasks.environments.lifetime import OpenEpisodes
from executor.tasks.environments.mixed import parts_of
from executor.tasks.environments.serving import serving_notes
from executor.tasks.episodes import Episode, EpisodeStore
from executor.tasks.prompts.chat import ChatTokens
from executor.tasks.rewards.groups import Schedule
from executor.tasks.rewards.weighted_rewards import rewards_of
from executor.trainer.client import TrainerLost
from executor.trainer.models.any_family import probe_tokens
from libra.core import events as ev
from libra.core.actions import (
    AbortTurn,
    LoadWeights,
    PublishWeights,
    SleepReplica,
    SolvePlan,
    Step,
    WakeReplica,
)
from libra.core.errors import PolicyError, UserError
from libra.core.ids import NO_ACTION, EndReason, FailureKind, Place, TrajectoryId, WeightVersion
from libra.core.invariants import InvariantViolation
from libra.core.livelock import ProgressWatch
from libra.core.ports import Ports
from libra.core.state import GONE
from libra.cost.transitions import share_beside_trainer
from libra.job.policies.requirements import ahead_limits, evaluation_limit
from libra.job.runnable.fast_rollouts import fp8_keys
from libra.policies.base import STATE_FILE, save_states
from libra.policies.guard import check_reachable
from libra.record.learning import has_fixed_lengths, read_curve
from libra.record.manifest import HostInfo, RunInfo
from libra.record.trajectory_history import GIVEN_FILE, RunHistory
from libra.usercode.reads import watching_reads
from libra.workloads.mixing import exhausted_sources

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


class RealBackend:
    """The backend that connects the controller to real engines, trainer and environment.

    `executor.fleet.backend` extends it for runs that share GPUs.

    Attributes:
        start_s: The startup time of the engines and trainer.
        is_saving: Whether the run has been told to end, and may still write its last checkpoint.
    """

    engines_type: type[VllmEngines] = VllmEngines
    status_out: TextIO | None = None
    _has_warned_of_prompts = _is_hopeless = _saves_at_end = is_saving = False
    _solved_note = ""
    _bad_samples: UserError | None = None

    def __init__(
        self,
        plan: RunPlan,
        folder: RunFolder,
        launcher: Launcher,
        trainer: LaunchedTrainer,
        weights: PublishedWeights,
        checkpoints: Checkpoints,
        session: aiohttp.ClientSession,
        tokens: ChatTokens,
        evidence: RunHistory,
        loads: LoadFiles | None,
        held_out: HeldOut | None = None,
        dashboards: Sequence[Dashboard] = (),
    ) -> None:
        self._plan, self._folder, self._trainer, self._weights = plan, folder, trainer, weights
        self._checkpoints, self._tokens = checkpoints, tokens
        experiment, config = plan.resolved.experiment, plan.config
        self._attempt = folder.next_attempt()
        self._writer: JournaledRecord | None = None
        self.start_s = 0.0
        self.clock = WallClock(asyncio.get_running_loop().time)
        self._evidence, self._loads = evidence, loads
        with watching_reads() as self._reads:
            self.controller = plan.resolved.build_controller({"evidence": evidence.given}, debug=config.debug)
        check_reachable(self.controller.policies)
        self._learn = evidence.observer(self.controller.view)
        self.driver = ExecutorDriver(self.controller, self.clock, self._record, self._on_step)
        self._giving_up = GivingUp(max(64, 4 * experiment.batch_size), lambda: self.engines.last_turn_error)
        self.status = self._new_status()
        self._prepare_policies()
        self.prediction = PredictionWatch(plan.resolved, self.status.show)
        self._tally = RolloutTally(self.status.say)
        self._outages = Outages(config.outage_limit_s, self.status.say)
        self.status.outage = self._outages.describe
        self._retries = Retries(
            self.controller.view, plan.resolved.policies["recovery"].config, self.status.say
        )
        self.store = EpisodeStore(
            config.sampling,
            max_model_len=experiment.heterogeneous_rollout.max_model_len,
            seed=experiment.seed,
            stop_token_ids=tokens.stop_token_ids,
            keep_experts=config.trainer.routing_replay,
        )
        self._open_episodes = OpenEpisodes()
        self.port = self._environment_port(tokens)
        lends = experiment.global_resource_planner.elastic_hybrid_planning_enabled
        self._engine_launcher = engine_launcher(plan, launcher, folder)
        self.engines = (WarmEngines if lends else self.engines_type)(
            plan.replicas,
            self._engine_launcher,
            weights,
            self.port,
            config=config.engines,
            engine=experiment.heterogeneous_rollout.engine,
            attention_dp=experiment.heterogeneous_rollout.attention_dp,
            model=experiment.model,
            partial_rollout=experiment.partial_rollout,
            load_deadline_s=config.weight_sync.deadline_s,
            session=session,
            around=Surroundings(self.clock.now_s, self._on_engine_event, self.status.say, self._is_last_try),
            fail=self.driver.fail,
            kv_folder=empty_kv_folder(plan, folder),
            gpus=plan.layout.replica_gpus,
        )
        self.gpus = GpuLedger(self.engines.states, plan.layout.gpus_per_node)
        self.restarts = self._build_restarts(launcher)
        self._loans = self._build_loans(launcher)
        self._history: PlanHistory | None = None
        self._log = RunLog(folder.root, config, self.version, tokens, dashboards, folder.curve)
        self._evaluator = self._build_evaluator(held_out, tokens) if held_out else None
        self._best: BestModel | None = None
        if config.checkpoint.keep_best:
            self._best = BestModel(folder.root / CHECKPOINTS, trainer, tokens, folder.curve)
        self.saver = Saver(checkpoints, trainer, folder.progress, self._sync_record, self.driver.spawn)
        self._solved_task = SolvedTask(row["reward_mean"] for row in read_curve(folder.steps))
        self._out_of_time = asyncio.Event()
        self._finishing = False
        self._asked_to_stop: EndReason | None = None

    @property
    def version(self) -> int:
        """The trainer's current weight version."""
        return self._folder.progress.version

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
        if is_behind or takes_turns or self._plan.shape.priced.caveat:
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
        utilization = plan.resolved.experiment.heterogeneous_rollout.gpu_memory_utilization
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
        if not (plan.trainer.fsdp or fp8_keys(plan.resolved.experiment)):
            return None
        longest = plan.resolved.experiment.heterogeneous_rollout.max_model_len - 1
        length = probe_tokens(plan.model_path, longest, plan.shape.priced, on_gpus=plan.layout.on_gpus)
        return await self._weights.probe_model(plan.shape.vocab_size, length, bool(plan.trainer.lora))

    async def close(self) -> None:
        """Stop the evaluation, engines, borrowed trainer ranks and open episodes."""
        if self._evaluator:
            self._evaluator.stop()
        await asyncio.gather(self.engines.close(), *([self._loans.close()] if self._loans else []))
        await self._open_episodes.close_all()
        await self.prediction.close()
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
                error = UserError(nothing_trained(self._tally.drops))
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
        notes += self._acceptance.summary()
        return Outcome(
            reason, figures, self._attempt, error, (*notes, *self._tally.summary(), *self._log.summary())
        )

    async def _wind_down(self, reason: EndReason, error: BaseException | None) -> None:
        """Let the trainer finish its update, if the run ends early but its weights can still be saved.

        A run that has lost contact with all engines ends at once, because its nodes may be failing and its
        job needs requeuing. That does not hold for a run that was told to end, because a preemption's notice
        ends the engines but not the trainer.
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
        """Write the last checkpoint and the final model. If stopped before then, return the reason."""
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
        if self._plan.resolved.experiment.start_ahead.enabled:  # Free prewarmed sandboxes for the evaluation.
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
            await bring_one_up(self.engines)
        with progress_module.stage("evaluation", f"evaluating step {version}"):
            return await evaluator.finish(list(self.controller.view.replicas), version)

    def _prepare_policies(self) -> None:
        """Prepare the scheduling policies: restore their state, and look up the dataset columns they need.

        Later checkpoints include their state.
        """
        resolved, controller = self._plan.resolved, self.controller
        self._restored = restore_policies(resolved, controller, self._folder.checkpoint, self.status.say)
        policies = resolved.policies_of(controller)
        self._checkpoints.policy_state = lambda: save_states(policies, self._warn_state_not_saved)
        if controller.prompt_columns and not self._plan.config.playback:
            self._columns_of = task_columns(self._plan.environment.tasks, controller.prompt_columns)
        else:
            self._columns_of = resolved.prompt_columns(controller)

    def _warn_state_not_saved(self, error: PolicyError) -> None:
        self.status.say(f"warning: the checkpoint of step {self.version} lacks a policy's state: {error}")

    def files_read(self) -> list[str]:
        """Return the user files read by the policies' constructors and, so far, by the reward functions."""
        rewards = filter(None, map(rewards_of, parts_of(self._plan.environment).values()))
        return [*self._reads.files(), *(file for each in rewards for file in each.files_read())]

    def _environment_port(self, tokens: ChatTokens) -> RealEnvironment | MixedEnvironment:
        environments = self._plan.environments()
        for each in environments:
            if isinstance(each, UsesNodes):
                each.use_logs(self._folder.logs)
        pools = [each for each in environments if isinstance(each, LeavesOutNodes)]
        for each in pools:
            each.report_nodes_to(self.status.say)
        self.status.left_out_nodes = lambda: sorted(
            {name for each in pools for name in each.left_out_nodes()}
        )
        limits = ahead_limits(self._plan.resolved.experiment)
        config, progress = self._plan.config, self._folder.progress
        adapter = partial(
            RealEnvironment,
            seed=self._plan.resolved.experiment.seed,
            tool_timeout_s=config.tool_timeout_s,
            score_timeout_s=config.score_timeout_s,
            open_episodes=self._open_episodes,
            step_timeout_s=config.step_timeout_s,
            slots=asyncio.Semaphore(limits.max_live) if limits else None,
            referee=Referee(
                self._outages, config.limit_reward, progress.lowest_rewards, self._tally.on_penalty
            ),
            schedule=self._schedule,
            overlong=config.overlong,
        )
        emit = self._emit_after_drain if self._plan.resolved.experiment.drain_interval else self.driver.emit
        shared = tokens, self.store, progress, emit, self.driver.spawn
        ports = [adapter(each, *shared) for each in parts_of(self._plan.environment).values()]
        for port in ports:
            port.stepper.shares_problems = self._folder.sampling.shares_problems
        n_samples = self._plan.resolved.experiment.n_samples
        return MixedEnvironment(ports, n_samples) if self._plan.parts else ports[0]

    def _new_status(self) -> Status:
        plan = self._plan
        status = Status(
            self.controller.view,
            plan.resolved.experiment.total_steps,
            self.status_out,
            has_reference=plan.trainer.grpo.kl_coef > 0,
            has_fixed_lengths=has_fixed_lengths(plan.resolved.tree()),
        )
        status.on_line = lambda line: keep_warning(self._folder.root, line)
        return status

    @cached_property
    def _schedule(self) -> Schedule:
        return Schedule.of(self._plan.resolved.experiment, len(self._plan.environment.tasks))

    @cached_property
    def _constant_rewards(self) -> ConstantRewards:
        return ConstantRewards(rewards_of(self._plan.environment))

    @cached_property
    def _copied_samples(self) -> CopiedSamples:
        # With truncated or greedy sampling, the engines' log-probs do not describe the sampling distribution.
        sampling = self._plan.config.sampling
        is_known = sampling.temperature > 0 and not (sampling.is_truncated or self._plan.config.playback)
        # At temperature 1, log-probs cover the whole vocabulary, even if only some characters are allowed.
        is_restricted = sampling.temperature == 1 and self._plan.environment.turn_rules.allowed_characters
        return CopiedSamples(is_watching=is_known and not is_restricted)

    def _build_evaluator(self, held_out: HeldOut, tokens: ChatTokens) -> Evaluator:
        experiment, config = self._plan.resolved.experiment, self._plan.config
        rollout = experiment.heterogeneous_rollout
        player = EpisodePlayer(
            held_out, tokens, config, rollout.max_model_len, self._open_episodes, self._outages
        )
        sources = set(self._plan.parts or map(data_source_of, held_out.tasks))
        earned = self._folder.progress.lowest_rewards
        player.lowest_reward = lambda: min(
            [self._log.lowest_reward(), *(earned.get(each, 0.0) for each in sources)]
        )
        player.schedule, player.has_own_streams = self._schedule, self._folder.sampling.separates_evaluation
        player.check_prompts()
        if max_open := evaluation_limit(experiment):
            player.limit(max_open)

        def on_result(version: int, episodes: Sequence[Episode], duration_s: float) -> None:
            self.status.show(self._log.add_evaluation(held_out, version, episodes, duration_s))
            if self._best:
                self._best.on_evaluated(self._log.last_evaluation)

        share = max(1, experiment.max_concurrent_rollouts // len(self._plan.replicas))
        return Evaluator(
            player,
            self.engines,
            on_result,
            self.status.say,
            interval_steps=config.evaluation.interval_steps,
            concurrency=min(share, rollout.engine.max_num_seqs),
            last_version=self._log.last_evaluated,
        )

    def _is_last_try(self, trajectory_id: TrajectoryId) -> bool:
        """Return whether one more failed turn may get the trajectory dropped.

        A custom recovery policy without `max_turn_failures` may drop it after any failure.
        """
        most = getattr(self._plan.resolved.policies["recovery"].config, "max_turn_failures", 1)
        trajectory = self.controller.view.trajectories.get(trajectory_id)
        return trajectory is not None and trajectory.num_failures + 1 >= most

    def _emit_after_drain(self, event: ev.Event) -> None:
        if self._evaluator:
            self._evaluator.after_drain(
                self._plan.resolved.experiment.drain_interval, self.driver.emit, event
            )
        else:
            self.driver.emit(event)

    def _on_engine_event(self, event: ev.Event) -> None:
        if self._evaluator and isinstance(event, ev.WeightsLoaded):
            self._evaluator.on_loaded(event.replica_id, event.version)
        elif self._evaluator and isinstance(event, ev.ReplicaReady) and event.closes != NO_ACTION:
            self._evaluator.on_loaded(event.replica_id, event.weight_version)
        if isinstance(event, ev.ReplicaStopped):
            self._weights.forget(event.replica_id)
        self.driver.emit(event)

    async def _publish(self, version: int) -> None:
        await self._weights.publish(version)
        if self._best and self._evaluator and self._evaluator.is_due(version):
            await self._best.offer(version)

    async def _wait_for_forced_plan(self, version: int) -> None:
        """Delay the last train step until the GPU reallocation of `force_runtime_reconfigure` has finished.

        Otherwise a short run could end before the user sees the reallocation.
        """
        experiment = self._plan.resolved.experiment
        planner = experiment.global_resource_planner
        is_forced = planner.force_runtime_reconfigure and planner.runtime_dynamic_reconfiguration_enabled
        if self._history is not None and is_forced and version == experiment.total_steps:
            await self._history.at_rest.wait()

    async def _before_step(self) -> None:
        """Wait until any colocated engines have freed the trainer's GPUs."""
        if self._plan.layout.colocated:
            await self.engines.wait_vacated()

    async def _after_step(self, version: int, progress: Progress) -> None:
        """Wait for any running evaluation, then start a checkpoint if one is due.

        Engines load no new weights while evaluating. Without the wait, the trainer would delete published
        weights that they still need.
        """
        if self._evaluator:
            self._evaluator.note_wanted()
            with progress_module.stage("evaluation", "holding up the next train step"):
                await self._evaluator.wait()
        self._checkpoints.heard.clear()
        await self.saver.after_step()

    def _ports(self) -> Ports:
        plan, experiment = self._plan, self._plan.resolved.experiment
        source = TaskSource(
            plan.environment.tasks,
            task_order(plan, self.controller.view, self._folder.progress),
            experiment.n_samples,
            self.store,
            self._folder.progress,
            self.driver.emit,
            self.port.open,
            self._tally.on_too_long,
            on_skipped=self.port.close_episode,
            spawn=self.driver.spawn,
            columns_of=self._columns_of,
        )
        trainer = self._training = RealTrainer(
            self._trainer,
            self.store,
            self._folder.progress,
            self.clock,
            self.driver.emit,
            self.driver.spawn,
            TrainerHooks(
                self._after_step, self._on_step_logged, self._on_batch_trained, self._wait_for_forced_plan
            ),
            self._publish,
            max_empty_batches=plan.trainer.grpo.max_empty_batches,
            before_step=self._before_step,
            temperature=plan.config.sampling.temperature,
            turn=lambda: self._weights.turns.step(self._wait_for_loads_to_start),
            overlong=plan.config.overlong,
            resizer=self._resizer(),
            settle=self._wait_for_loads_to_start,
            sorts_groups=plan.trainer.grpo.mini_batches == 1 and not experiment.stream_training,
        )
        applies = experiment.global_resource_planner.runtime_dynamic_reconfiguration_enabled
        # A dry run exists to record its plans, so it waits for them.
        spawn = self.driver.spawn if applies else self.driver.spawn_awaited
        planner = self._planner(spawn)
        timers = WallClockPort(self.clock, self.driver.emit)
        return Ports(source, self.port, self.engines, trainer, planner, timers)

    def _resizer(self) -> Resizer | None:
        """Return the component that changes the trainer's GPU count, or None if engines share its GPUs."""
        return None if self._plan.layout.colocated else self._loans or self.restarts

    def _build_loans(self, launcher: Launcher) -> Loans | None:
        if not isinstance(self.engines, WarmEngines):
            return None
        return Loans(
            self._trainer,
            self.restarts,
            self.engines,
            self.gpus,
            self._plan.resolved.experiment.global_resource_planner,
            LoanHooks(self._joiner_launcher(launcher), self.driver.emit, self.status.say, self.driver.spawn),
            silence_s=self._plan.config.heartbeat_timeout_s,
        )

    def _joiner_launcher(self, launcher: Launcher) -> WorkerLauncher:
        """Return the launcher for trainer ranks on GPUs borrowed from rollout.

        Test backends without subprocesses override this.
        """
        plan, config = self._plan, self._plan.config
        return WorkerLauncher(
            launcher,
            plan.model_path,
            self._folder.logs,
            config.trainer_python,
            config.heartbeat_timeout_s,
            plan.secret,
            config.collective_timeout_s,
        )

    def _planner(self, spawn: Callable[[Coroutine[Any, Any, None], str], object]) -> RealPlanner:
        """Return the component that searches for GPU allocation plans in a subprocess.

        Test backends without subprocesses override this.
        """
        return RealPlanner(self._plan.solve, self.clock, self.driver.emit, spawn)

    def _build_restarts(self, launcher: Launcher) -> Restarts:
        plan = self._plan
        return Restarts(
            self._trainer,
            plan.trainer,
            plan.layout.ranks,
            launcher,
            self.gpus,
            self._weights,
            self._checkpoints,
            self._folder.progress,
            RestartHooks(plan.trainer_under, self._sync_record, self.status.say, self.driver.spawn),
            startup_timeout_s=plan.config.engines.startup_timeout_s,
            last_step=plan.resolved.experiment.total_steps,
        )

    def _plan_history(self) -> PlanHistory | None:
        plan = self._plan
        if "planning" not in plan.resolved.policies:
            return None
        configured = train_layout(plan.trainer_under()).numbers
        return PlanHistory(self._folder.root, self.controller.view, plan.split, configured, self.status.show)

    def _sync_record(self) -> None:
        assert self._writer is not None
        self._writer.sync()

    async def _poll(self) -> None:
        while True:
            await self.engines.sample(self._acceptance.on_metrics)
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

    async def _wait_for_loads_to_start(self) -> None:
        await self.driver.caught_up()
        await asyncio.sleep(0)

    @cached_property
    def _acceptance(self) -> AcceptanceWatch:
        return AcceptanceWatch(self._plan.resolved.experiment, self.status.say)

    @cached_property
    def _gap(self) -> GapWatch:
        plan = self._plan
        dtype = "float32" if plan.trainer.dtype == plan.engine_dtype == "float32" else "bfloat16"
        dtype = "fp8" if fp8_keys(plan.resolved.experiment) else dtype
        return GapWatch(dtype, lora=bool(plan.trainer.lora), experts=bool(plan.shape.num_experts))

    def _on_step_logged(self, log: StepLog) -> None:
        row = dataclasses.asdict(log) | self._tally.take() | self._acceptance.take(log.version)
        self._folder.log_step(row)
        self._log.add_step(row)
        self.status.on_train_step(log, row)
        self._last_log = log
        if log.num_mixed_groups and not (self._has_warned_of_prompts or self._plan.config.playback):
            self._has_warned_of_prompts = True
            self.status.say(
                mixed_groups_warning(log.num_mixed_groups, log.version, self._folder.sampling.shares_problems)
            )
        lora = self._plan.trainer.lora
        # A log-prob gap is expected.
        expects_gap = (lora and lora.dropout) or self._plan.config.sampling.is_truncated
        if not expects_gap and (warning := self._gap.warning(log.version, log.staleness_mean, log.figures)):
            self.status.say(warning)
        release_free_pages()

    def _on_batch_trained(self, version: int, episodes: list[Episode]) -> None:
        self._log.add_batch(version, episodes)
        log, layout = self._last_log, self.controller.view.trainer.layout
        train_s = log.finished_s - log.started_s
        self.prediction.on_train_step(
            TrainStep(version, log.finished_s, train_s, layout, groups_of(episodes), log.group_reward_s)
        )
        is_last = version == self._plan.resolved.experiment.total_steps
        for line in self._constant_rewards.warnings(episodes, is_last=is_last):
            self.status.say(line)
        self._bad_samples = self._copied_samples.error(episodes) or self._gap.error

    def _record(self, step: Step) -> None:
        assert self._writer is not None
        self._writer.append(step)

    def _on_step(self, step: Step) -> None:
        event = step.event
        self._tally.on_step(step)
        self._retries.on_step(step)
        self.prediction.on_step(step)
        if self._evaluator:
            for action in step.actions:
                if isinstance(action, SleepReplica | LoadWeights) and self.engines.is_held(action.replica_id):
                    self._evaluator.note_wanted()
        if isinstance(event, ev.ActionFailed) and event.kind not in _REPLICA_GONE_KINDS:
            closed = self.controller.view.closed
            if isinstance(closed, LoadWeights | PublishWeights | WakeReplica):
                self._sync_failed(event.message)
            elif isinstance(closed, SolvePlan):
                self.status.say(f"the run keeps its layout, since no plan was found: {event.message}")
        self._check_policy_health(step)
        if self._history is not None:
            self._history.on_step(step)
        if self._learn is not None:
            self._learn(step)
        self.status.on_step(step)

    def _check_policy_health(self, step: Step) -> None:
        """End the run if the policies abort, make no progress, or have state that cannot be saved."""
        if isinstance(step.event, ev.TrainStepFinished):
            self._checkpoints.heard.set()
            if self._bad_samples:
                self._give_up(self._bad_samples)
                return
        if self._solved_note or self._ends_without_signal(step):
            return
        if hopeless := self.controller.view.failure or self._giving_up.on_step(step):
            self._give_up(UserError(hopeless))
        elif fault := self._progress_watch.on_step(step):
            if self.controller.end_reason() is EndReason.STEPS_DONE:
                self.driver.stop(EndReason.STEPS_DONE)  # The driver misses this while its inbox is busy.
            else:
                self.driver.fail(PolicyError(f"{fault}, then the same command resumes"))
        event, resolved = step.event, self._plan.resolved
        if isinstance(event, ev.TrainStepFinished) and event.version == 1 < resolved.experiment.total_steps:
            save_states(resolved.policies_of(self.controller), self.driver.fail)

    def _ends_without_signal(self, step: Step) -> bool:
        """End the run if its batches no longer teach anything, and return whether it does.

        The run completes if the task is solved, and fails otherwise.
        """
        empty = self._training.empty_batches
        error = empty.error if isinstance(step.event, ev.TrainStepFinished) else None
        self._solved_note = self._solved_task.note_after(step, self.controller.view, empty)
        if self._solved_note:
            self.driver.stop(EndReason.COMPLETED)
        elif error:
            self._give_up(error)
        return bool(error or self._solved_note)

    def _give_up(self, error: UserError) -> None:
        """Fail the run after a last checkpoint."""
        self._is_hopeless = True
        self.driver.fail(error)

    @cached_property
    def _progress_watch(self) -> ProgressWatch:
        resolved = self._plan.resolved
        given = getattr(resolved.policies["training"].config, "max_filtered_groups", None)
        max_filtered = given or 10 * resolved.experiment.batch_size // resolved.experiment.n_samples
        return ProgressWatch(self.controller, is_endless=True, max_filtered=max_filtered)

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
