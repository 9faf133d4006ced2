"""Classifies the config keys of the executor and built-in tasks by their effect on a simulation.

Each key must be in exactly one of these sets, which `tests/unit/libra/config/test_key_effects.py` checks.
Task keys are under `workload.environment`, and have the same meaning in every task that has them.
"""

from typing import Final

from libra.config.install_paths import manual_page
from libra.config.reading.tree import dotted, leaves
from libra.config.tasks.agent import AgentConfig
from libra.config.tasks.coding import R2EGymConfig
from libra.job.choices import is_chosen
from libra.job.deriving.episodes import ASSUMED_CORES_PER_GPU, PER_NODE, SLOTS, requested_cores
from libra.job.resolved import Resolved, to_plain
from libra.workloads.environment import EnvironmentWorkload, episode_slots
from libra.workloads.mix import under_source

TASK: Final = "workload.environment"


def _under(section: str, names: str) -> frozenset[str]:
    return frozenset(f"{section}.{name}" for name in names.split())


MODELLED: Final = (
    _under("executor", "model_path launcher playback tool_timeout_s")
    | _under("executor.sampling", "max_new_tokens")
    | _under("executor.engines", "kv_cache_memory_bytes endpoints sleeping_gib transport")
    | _under("executor.trainer", "train_tp_size train_pp_size train_dp_size train_cp_size train_ep_size")
    | _under("executor.trainer", "train_etp_size sequence_parallel micro_batch_size micro_batch_tokens")
    | _under("executor.trainer", "max_seq_length_tokens dtype recompute recompute_layers attention")
    | _under("executor.trainer", "logits_chunk_tokens share_prompts fsdp lora")
    | _under("executor.trainer.optimizer", "use_precision_aware_optimizer use_distributed_optimizer")
    | _under("executor.trainer.optimizer", "optimizer_cpu_offload optimizer_offload_fraction")
    | _under("executor.trainer.grpo", "kl_coef recompute_logprobs mini_batches")
    | _under("executor.weight_sync", "mode")
    | _under("executor.evaluation", "enabled interval_steps max_tasks n_samples max_new_tokens")
    | _under("executor.overlong", "penalty")
    | _under(TASK, "max_turns max_turn_tokens max_prompt_tokens max_calls answer_length")
    | _under(TASK, "dialogue.max_turns dialogue.max_turn_tokens")
    | _under(TASK, "sandbox.max_concurrent all_nodes slots_per_node grader.max_programs reward_concurrency")
    | _under(TASK, "searxng.max_requests_per_s")
)
"""The config keys whose values the simulator models directly."""

IN_WORKLOAD: Final = (
    _under("executor", "chat_template_kwargs limit_reward")
    | _under("executor.sampling", "temperature top_p top_k stop")
    | _under("executor.engines", "tool_call_parser")
    | _under("executor.evaluation", "data_path temperature top_p seed")
    | _under(TASK, "data_path skip_bad_rows made num_tasks num_test_tasks split task_seed code_seed")
    | _under(TASK, "columns.prompt columns.answer columns.system columns.tools max_prompt_characters")
    | _under(TASK, "chat system_prompt user_prompt question describe_tools allowed_characters")
    | _under(f"{TASK}.dialogue", "chat instructions turn_start loose_calls allowed_characters system_prompt")
    | _under(TASK, "num_operands max_operand operators answer_share num_keys key_repeats elsewhere_credit")
    | _under(TASK, "min_number max_number num_facts complete_starter partial_credit")
    | _under(TASK, "tool tools bare_command python_packages backend images_path skip_unsolvable")
    | _under(f"{TASK}.container", "start call end probe fetch variables folders")
    | _under(
        f"{TASK}.sandbox", "network memory_limit_bytes output_limit_bytes flood_limit_bytes max_processes"
    )
    | _under(f"{TASK}.sandbox", "folders")
    | _under(TASK, "corpus_path num_hits max_hit_characters searxng.url searxng.engines")
    | _under(TASK, "reward rewards reward_function reward_kwargs reward_on_error")
    | _under(TASK, "function function_kwargs interpreter_path command cwd_path anthropic_variables")
)
"""The config keys that shape episodes, and so are simulated only through `workload.simulated`.

That workload's lengths and times represent their effect.
"""

NEUTRAL: Final = (
    _under("executor", "trainer_python max_trainer_restarts rank metrics_period_s max_run_s outage_limit_s")
    | _under("executor", "heartbeat_timeout_s hang_timeout_s trainer_timeout_s collective_timeout_s")
    | _under("executor.sampling", "seeded")
    | _under("executor.engines", "python host ports api_key_variable startup_timeout_s health_period_s")
    | _under("executor.engines", "request_timeout_s silence_timeout_s stop_grace_s lost_after_failures")
    | _under("executor.trainer", "seed trust_remote_code")
    | _under("executor.trainer.optimizer", "lr beta1 beta2 eps weight_decay clip_grad")
    | _under("executor.trainer.optimizer", "lr_warmup_steps lr_schedule lr_decay_steps min_lr")
    | _under("executor.trainer.grpo", "clip clip_high loss_aggregation importance_cap max_empty_batches")
    | _under("executor.trainer.grpo", "normalize_advantage_std advantage loss convention")
    | _under("executor.trainer.grpo", "kl_importance_weight fixed_length_tokens")
    | _under("executor.weight_sync", "required deadline_s keep_versions")
    | _under("executor.checkpoint", "keep allow_changed_data")
    | _under("executor.logging", "samples max_sample_characters keep_sample_files tensorboard")
    | _under("executor.logging.wandb", "project entity name mode")
    | _under("executor.overlong", "mask mask_endings buffer_fraction")
    | _under(TASK, "max_body_bytes searxng.outage_limit_s sandbox.allow_unconfined")
)
"""The config keys that affect step time only through failures, what the model learns or which groups are skipped."""

UNPRICED: Final[dict[str, tuple[object, ...]]] = {
    "executor.engines.extra_args": ([], ()),
    "executor.trainer.routing_replay": (False,),
    "executor.weight_sync.verify_after_sync": (False,),
    "executor.checkpoint.interval_steps": (0,),
    "executor.checkpoint.keep_best": (False,),
    "executor.engines.dtype": ("auto", "bfloat16"),
    "executor.engines.stream_interval_tokens": (16,),
    "executor.engines.omp_threads": (1,),
    "executor.trainer.custom_kernels": (True,),
    "executor.debug": (False,),
    "executor.score_timeout_s": (),
    "executor.evaluation.environment": ({},),
    **dict.fromkeys(sorted(_under(TASK, "stop_reward slow_call_share slow_call_s")), (0,)),
    **dict.fromkeys(
        sorted(_under(TASK, "timeout_s reward_timeout_s search_limit_s grader.time_limit_s")), ()
    ),
    **dict.fromkeys(sorted(_under(TASK, "tool_time_limit_s tests_time_limit_s")), ()),
    **dict.fromkeys(sorted(_under(TASK, "case_time_limit_s cases_time_limit_s")), ()),
    **dict.fromkeys(sorted(_under(TASK, "sandbox.time_limit_s sandbox.cpu_limit_s")), ()),
    **dict.fromkeys(sorted(_under(f"{TASK}.searxng", "time_limit_s num_tries retry_wait_s")), ()),
}
"""The config keys that the simulator does not model, each mapped to its values that cost no time.

A simulation warns if a job sets any other value.
"""


def unpriced_warnings(job: Resolved) -> list[str]:
    """Return warnings about settings that affect real speed but that the simulator ignores or guesses.

    CPU runs get no warnings, because their cost model is too rough for these settings to matter.
    """
    if job.spec.is_on_cpu:
        return []
    if job.spec.mix:
        lines = (
            under_source(line, name) for name, own in job.sources().items() for line in unpriced_warnings(own)
        )
        return list(dict.fromkeys(lines))
    task = job.spec.environment.environment if job.spec.environment else {}
    values = {"executor": to_plain(job.executor), "workload": {"environment": task}}
    slow = {
        key: value
        for path, value in leaves(
            values, lambda path, value: isinstance(value, dict) and dotted(path) not in UNPRICED
        )
        if (key := dotted(path)) in UNPRICED
        and not is_chosen(job.document, key)
        and value not in UNPRICED[key]
    }
    lines = [*_unknown_evaluations(job), *_unknown_slots(job)]
    if not slow:
        return lines
    listed = ", ".join(f"{key}={slow[key]}" for key in UNPRICED if key in slow)
    page = manual_page("reference/costs")
    return [f"not modelled, although it changes a real run's speed: {listed}; see {page}", *lines]


def _unknown_evaluations(job: Resolved) -> list[str]:
    evaluation, workload = job.executor.evaluation, job.experiment.workload
    is_modelled = isinstance(workload, EnvironmentWorkload) and workload.evaluation is not None
    if is_modelled or not (evaluation.is_on and evaluation.interval_steps):
        return []
    return [
        "not modelled, because the evaluations' size is unknown: executor.evaluation.interval_steps="
        f"{evaluation.interval_steps}; set executor.evaluation.max_tasks to the number of held-out tasks"
    ]


def _unknown_slots(job: Resolved) -> list[str]:
    task, slots = job.spec.task, episode_slots(job.experiment.workload)
    follows_cores = isinstance(task, R2EGymConfig) and task.all_nodes and not task.slots_per_node
    if (
        slots
        and follows_cores
        and not requested_cores(job.spec.slurm.options, job.experiment.cluster.gpus_per_node)
    ):
        return [
            f"each node is assumed to have {ASSUMED_CORES_PER_GPU} cores for each GPU, and so "
            f"{slots.calls_per_node} slots for tool calls; set {PER_NODE} if yours differ"
        ]
    if isinstance(task, AgentConfig) and task.rewards and not slots:
        return [
            "not modelled: each of an agent's reward functions runs 8 calls at once; to simulate that for a group's "
            f"reward, set sim.group_reward_s and {SLOTS}.rewards"
        ]
    return []
