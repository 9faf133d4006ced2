"""The table of environment variables, from which docs/reference/environment.md is generated.

Each row gives the setting that a variable changes and how to parse it. Variables that only the Libra paper's
public code supports are listed with a reason and an alternative. Variables that identify a process (RANK,
MASTER_ADDR, SLURM_*, WANDB_*) belong to other programs and are not listed.
"""

import math
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any, Final, get_args

from libra.config.reading.tree import Origin, variable
from libra.planner.transition import Strategy


@dataclass(frozen=True, slots=True)
class Kind:
    """The value type of an environment variable.

    Attributes:
        wanted: The description that follows "must be" in error messages.
        read: The parser, which raises ValueError or KeyError for invalid text.
    """

    wanted: str
    read: Callable[[str], Any]


@dataclass(frozen=True, slots=True)
class Variable:
    """A supported environment variable and the config keys that it sets.

    If the variable is unset, the keys' own defaults apply.

    Attributes:
        keys: The space-separated dotted keys that receive the value.
        implies: Other settings that the variable needs to take effect. They are applied if its value is
            nonzero, unless a file or another variable sets them.
        workload: The only task environment `kind` that reads the variable, or empty for all.
    """

    name: str
    keys: str
    kind: Kind
    meaning: str
    implies: Mapping[str, Any] = field(default_factory=dict[str, Any])
    workload: str = ""

    @property
    def origin(self) -> Origin:
        """The source label that `--show-config` and errors show for values set by this variable."""
        return variable(self.name)


@dataclass(frozen=True, slots=True)
class Refusal:
    """A group of environment variables that the Libra paper's public code reads but this package rejects.

    Attributes:
        names: Space-separated shell patterns.
        workload: The only task environment `kind` concerned, or empty for all.
        is_shared: Whether other programs use these names too, so that setting one only causes a warning.
    """

    names: str
    reason: str
    workload: str = ""
    is_shared: bool = False


def one_of(*names: str, **others: str) -> Kind:
    """Return a variable type that accepts any of `names`, plus the aliases in `others` (alias=name)."""
    known = {name: name for name in names} | others
    return Kind(" or ".join(known), known.__getitem__)


def _parse_int(text: str, least: int) -> int:
    if not re.fullmatch(r"[0-9]{1,15}", text) or int(text) < least:
        raise ValueError(text)
    return int(text)


def _number(text: str, most: float = math.inf) -> float:
    value = float(text)
    if not (math.isfinite(value) and 0 <= value <= most):
        raise ValueError(text)
    return value


def _tp_list(text: str) -> list[int]:
    return [_parse_int(part.strip(), 1) for part in re.split(r"[:,;]", text)]


def _instances(text: str) -> list[dict[str, int]]:
    return [{"tp": tp, "count": len(list(same))} for tp, same in groupby(_tp_list(text))]


def _url(text: str) -> str:
    if not re.fullmatch(r"https?://\S+", text):
        raise ValueError(text)
    return text


def _ports(text: str) -> str:
    first = _parse_int(text, 1024)
    if first > 65_436:
        raise ValueError(text)
    return f"{first}-{first + 99}"


_ON: Final = ("1", "true", "yes", "on")
_SWITCH: Final[dict[str, bool]] = {word: word in _ON for word in (*_ON, "0", "false", "no", "off")}

SWITCH: Final = Kind("0 or 1", lambda text: _SWITCH[text.lower()])
WHOLE: Final = Kind("a whole number", lambda text: _parse_int(text, 0))
POSITIVE: Final = Kind("a whole number from 1", lambda text: _parse_int(text, 1))
NUMBER: Final = Kind("a number from 0", _number)
FRACTION: Final = Kind("a number from 0 to 1", lambda text: _number(text, 1.0))
TEXT: Final = Kind("text", str)
PATH: Final = Kind("a path", str)
URL: Final = Kind("an http(s) URL", _url)
URLS: Final = Kind("http(s) URLs with commas", lambda text: [_url(part.strip()) for part in text.split(",")])
TP_LIST: Final = Kind("TP sizes such as 4:2:2", _tp_list)
INSTANCES: Final = Kind(TP_LIST.wanted, _instances)
FIRST_PORT: Final = Kind("a port from 1024 to 65436", _ports)


PLANNER: Final = "global_resource_planner"
ROLLOUT: Final = "heterogeneous_rollout"
ROUTER: Final = f"{ROLLOUT}.scheduling"
TASKS: Final = "workload.environment"


_ENABLE_PLANNER: Final[dict[str, Any]] = {f"{PLANNER}.enabled": True}
_AS_CONFIGURED: Final[dict[str, Any]] = {f"{PLANNER}.initial_allocation_strategy": "configured"}
_PLAN_IMMEDIATELY: Final[dict[str, Any]] = {
    f"{PLANNER}.warmup_steps": 0,
    f"{PLANNER}.plan_interval": 1,
    f"{PLANNER}.min_history_size": 1,
}

# fmt: off
MODEL_PATH: Final = Variable("MODEL_PATH", "executor.model_path", PATH,
    "Folder or hub id of the Hugging Face model. On GPUs `model_arch_config` follows it, in the simulator too.")
INITIAL_TP_LIST: Final = Variable("GRP_INITIAL_ROLLOUT_TP_LIST", f"{ROLLOUT}.instances", INSTANCES,
    "The engines that a run starts with.", _AS_CONFIGURED)
FORCED_TP_LIST: Final = Variable("GRP_FORCE_ROLLOUT_TP_LIST", f"{PLANNER}.force_rollout_tp_list", TP_LIST,
    "The engines of every plan.", _ENABLE_PLANNER)
SCHEDULER_TYPE: Final = Variable("SCHEDULER_TYPE", f"{ROUTER}.scheduler_type", TEXT,
    "The router. Settings of the file's router that this one lacks are dropped.")
CPU_SCALE: Final = Variable("LIBRA_CPU_SCALE", "", POSITIVE,
    "Test a real run on CPUs, with all TP sizes and GPU counts divided by this.")

_RUN: Final = (
    MODEL_PATH,
    Variable("MODEL_ARCH_CONFIG", "model_arch_config", TEXT, "Catalogue name or `config.json` of the model."),
    Variable("HARDWARE_CONFIG", "hardware_config", TEXT, "Catalogue name of the GPU."),
    Variable("TOTAL_STEPS", "total_steps", POSITIVE, "Train steps."),
    Variable("TRAIN_BATCH_SIZE", "batch_size", POSITIVE, "Trajectories per train step."),
    Variable("N_SAMPLES", "n_samples", POSITIVE, "Trajectories per prompt."),
    Variable("MAX_MODEL_LEN", f"{ROLLOUT}.max_model_len executor.trainer.max_seq_length_tokens", POSITIVE,
        "Longest trajectory in tokens, prompt included."),
    Variable("MAX_NEW_TOKENS", "executor.sampling.max_new_tokens", POSITIVE, "Longest turn in tokens."),
    Variable("MAX_CONCURRENT_ROLLOUTS", "max_concurrent_rollouts", POSITIVE, "Trajectories in flight."),
    CPU_SCALE,
)

_TRAINER: Final = (
    Variable("TRAIN_GPUS", "train_gpus", POSITIVE, "GPUs of the trainer at the start."),
    Variable("TRAIN_BACKEND", "", one_of("megatron_core"), "Checked only: `trainer.fsdp` selects the backend."),
    Variable("TRAIN_TP_SIZE", "trainer.train_tp_size", POSITIVE, "Tensor parallelism."),
    Variable("TRAIN_PP_SIZE", "trainer.train_pp_size", POSITIVE, "Pipeline stages."),
    Variable("TRAIN_CP_SIZE", "trainer.train_cp_size", POSITIVE, "Context parallelism."),
    Variable("TRAIN_EP_SIZE", "trainer.train_ep_size", POSITIVE, "Expert parallelism."),
    Variable("EXPERT_TENSOR_PARALLEL_SIZE", "trainer.expert_tensor_parallel_size", POSITIVE,
        "Tensor parallelism inside an expert."),
    Variable("TRAIN_MICRO_BATCH_SIZE", "executor.trainer.micro_batch_size", POSITIVE,
        "Token budget of a forward pass, in trajectories of `MAX_MODEL_LEN` tokens. Unset, the memory plan chooses."),
    Variable("USE_DISTRIBUTED_OPTIMIZER", "trainer.optimizer.use_distributed_optimizer", SWITCH,
        "Shard optimizer state over data-parallel ranks."),
    Variable("MEGATRON_USE_PRECISION_AWARE_OPTIMIZER", "trainer.optimizer.use_precision_aware_optimizer", SWITCH,
        "Keep master weights as 16-bit remainders."),
    Variable("MEGATRON_OPTIMIZER_CPU_OFFLOAD", "trainer.optimizer.optimizer_cpu_offload", SWITCH,
        "Keep optimizer state in host memory."),
    Variable("MEGATRON_OPTIMIZER_OFFLOAD_FRACTION", "trainer.optimizer.optimizer_offload_fraction", FRACTION,
        "Share of the state that is offloaded."),
)

_ENGINES: Final = (
    INITIAL_TP_LIST,
    Variable("GPU_MEMORY_UTILIZATION", f"{ROLLOUT}.gpu_memory_utilization", FRACTION,
        "Share of a GPU's memory that its engine takes."),
    Variable("VLLM_ENDPOINTS", "executor.engines.endpoints", URLS,
        "Engines that are already running, one per replica.", {"executor.launcher": "static"}),
    Variable("VLLM_BASE_PORT", "executor.engines.ports", FIRST_PORT, "First of 100 ports that the run may take."),
    *(Variable(name, "executor.engines.startup_timeout_s", NUMBER, "Seconds that engines and trainer have to start.")
        for name in ("MAX_WAIT", "VLLM_READY_TIMEOUT", "GRP_VLLM_READY_TIMEOUT_S")),
    Variable("VLLM_READ_TIMEOUT", "executor.engines.request_timeout_s", NUMBER, "Seconds for one attempt at a turn."),
    Variable("ROLLOUT_WEIGHT_SYNC_MODE", "executor.weight_sync.mode",
        one_of("none", "disk", "direct", restart="disk", nccl="direct"),
        "How engines get new weights; `restart` means `disk`, `nccl` means `direct`."),
    Variable("REQUIRE_ROLLOUT_WEIGHT_SYNC", "executor.weight_sync.required", SWITCH,
        "A failed sync ends the run. Must be 0 with mode `none`."),
    Variable("ROLLOUT_WEIGHT_RELOAD_STRATEGY", "rollout_weight_reload_strategy", one_of("parallel", "serial"),
        "Whether engines load weights together or in turn."),
    Variable("SYNC_INTERVAL", "sync_interval", POSITIVE, "Train steps between weight publications."),
    Variable("GRP_BATCH_COLLECTION_TIMEOUT_S", "policies.recovery.batch_collection_timeout_s", NUMBER,
        "Seconds without a batch until turns in flight are retried; 0 waits forever."),
    Variable("GRP_BATCH_COLLECTION_MAX_RETRIES", "policies.recovery.batch_collection_max_retries", WHOLE,
        "Retries before unfinished groups are sampled again."),
)

_ROUTING: Final = (
    SCHEDULER_TYPE,
    Variable("QUEUE_SIZE", f"{ROUTER}.max_queue_length", POSITIVE, "Load at which a replica takes no more."),
    Variable("CMLFQ_TREE_PATH", f"{ROUTER}.cmlfq_tree_path", PATH,
        "Where tree files are written; a relative path lies below the run's `evidence/`."),
    Variable("CMLFQ_WARM_START_TREE", f"{ROUTER}.cmlfq_warm_start_tree", PATH, "Tree file of an earlier run."),
    Variable("CMLFQ_REBUILD_INTERVAL", f"{ROUTER}.cmlfq_rebuild_interval", POSITIVE,
        "Completed trajectories between tree updates."),
    Variable("CMLFQ_SHARED_LOAD_DIR", f"{ROUTER}.cmlfq_shared_load_dir", PATH,
        "Where several routers share their load; a relative path lies below the run's `logs/`."),
    Variable("CMLFQ_SHARED_LOAD_TTL", f"{ROUTER}.cmlfq_shared_load_ttl_s", NUMBER,
        "Seconds until a silent router's load is forgotten."),
    Variable("CMLFQ_SHARED_LOAD_HEARTBEAT", f"{ROUTER}.cmlfq_shared_load_heartbeat_s", NUMBER,
        "Seconds between load reports."),
)

_PLANNING: Final = (
    Variable("GRP_ENABLED", f"{PLANNER}.enabled", SWITCH, "Whether a run plans."),
    Variable("GRP_DYNAMIC_RECONFIG_ENABLED", f"{PLANNER}.runtime_dynamic_reconfiguration_enabled", SWITCH,
        "1 applies plans; 0 only records them.", _ENABLE_PLANNER),
    Variable("GRP_FORCE_RUNTIME_RECONFIGURE", f"{PLANNER}.force_runtime_reconfigure", SWITCH,
        "Take a plan whatever it gains or costs.", _ENABLE_PLANNER | _AS_CONFIGURED | _PLAN_IMMEDIATELY),
    Variable("GRP_FORCE_TRAIN_GPUS", f"{PLANNER}.force_train_gpus", WHOLE, "Train GPUs of every plan.",
             _ENABLE_PLANNER),
    FORCED_TP_LIST,
    Variable("GRP_REQUIRE_HETEROGENEOUS_ROLLOUT_TP", f"{PLANNER}.require_heterogeneous_rollout_tp", SWITCH,
        "Refuse pools whose engines all have one TP size."),
    Variable("GRP_INTERVAL", f"{PLANNER}.plan_interval", POSITIVE, "Train steps between searches."),
    Variable("GRP_WARMUP_STEPS", f"{PLANNER}.warmup_steps", WHOLE, "Train steps before the first search."),
    Variable("GRP_MIN_HISTORY", f"{PLANNER}.min_history_size", POSITIVE, "Trajectories that a search needs."),
    *(Variable(name, f"{PLANNER}.min_gain_ratio", FRACTION, "Share of a step's time that a plan must save.")
        for name in ("GRP_GAIN_THRESHOLD", "GRP_MIN_GAIN_RATIO")),
    Variable("GRP_ONLINE_REPLANNING", f"{PLANNER}.runtime_online_replanning", SWITCH,
        "Also search between intervals, when a threshold is crossed."),
    Variable("GRP_REPLAN_COOLDOWN_STEPS", f"{PLANNER}.runtime_replan_cooldown_steps", POSITIVE,
        "Train steps between such searches."),
    Variable("GRP_QUEUE_PRESSURE_THRESHOLD", f"{PLANNER}.runtime_queue_pressure_threshold", NUMBER,
        "Waiting turns per engine slot."),
    Variable("GRP_ACTIVE_ROLLOUT_PRESSURE_THRESHOLD", f"{PLANNER}.runtime_active_rollout_pressure_threshold", NUMBER,
        "Trajectories in flight, as a share of those allowed."),
    Variable("GRP_REJECTED_ROLLOUT_DELTA_THRESHOLD", f"{PLANNER}.runtime_rejected_rollout_delta_threshold", WHOLE,
        "Groups dropped since the last search."),
    Variable("GRP_ROLLOUT_TRAIN_IMBALANCE_THRESHOLD", f"{PLANNER}.runtime_rollout_train_imbalance_threshold", NUMBER,
        "Ratio of the slower side's time to the faster side's."),
)

_CHANGES: Final = (
    Variable("GRP_MANAGE_ROLLOUT_PROCESSES", f"{PLANNER}.runtime_manage_rollout_processes", SWITCH,
        "0: a plan that would start or stop engines is only recorded."),
    Variable("GRP_RECONFIGURE_TRAINING", f"{PLANNER}.runtime_reconfigure_training", SWITCH,
        "Whether plans may change the trainer. Each change restarts it."),
    Variable("GRP_TRAINING_POOL_PLAN_ONLY", f"{PLANNER}.runtime_training_pool_plan_only", SWITCH,
        "1: a plan that would change the trainer is only recorded."),
    Variable("GRP_TRAINING_POOL_TARGET_GPUS", f"{PLANNER}.runtime_training_pool_target_gpus", WHOLE,
        "Train GPUs of plans, unless `GRP_FORCE_TRAIN_GPUS` gives them."),
    Variable("GRP_DECOUPLE_COMMUNICATION_DOMAINS", f"{PLANNER}.decouple_communication_domains", SWITCH,
        "0: replicas join the trainer's own DP group, so each loan costs a restart. A swap always does."),
    Variable("GRP_ELASTIC_HYBRID_PLANNING_ENABLED", f"{PLANNER}.elastic_hybrid_planning_enabled", SWITCH,
        "Whether rollout replicas are lent to the trainer (the elastic hybrid pool)."),
    Variable("GRP_CLUSTER_SWAP_ENABLED", f"{PLANNER}.runtime_cluster_swap_enabled", SWITCH,
        "1: apply plans by `cluster_swap`, whatever strategy is named."),
    Variable("GRP_ROLLOUT_RECONFIGURE_STRATEGY", f"{PLANNER}.runtime_rollout_reconfigure_strategy",
        one_of(*get_args(Strategy)), "Order in which engines stop and start."),
    Variable("GRP_PREWARM_NO_SPARE_FALLBACK_STRATEGY", f"{PLANNER}.runtime_prewarm_no_spare_fallback_strategy",
        one_of("diff", "restart_all", "cluster_swap"), "Replaces `prewarm` when no GPUs are spare."),
    Variable("GRP_DRAIN_BEFORE_RECONFIGURE", f"{PLANNER}.runtime_drain_before_reconfigure", SWITCH,
        "0: engines stop at once, and their turns continue elsewhere."),
)

_WORKLOADS: Final = (
    Variable("R2E_DATA_PATH", f"{TASKS}.data_path", PATH, "The data set.", workload="r2e_gym"),
    Variable("R2E_BACKEND", f"{TASKS}.backend", one_of("local", "apptainer", "docker"),
        "Where commands run; the public data set needs containers.", workload="r2e_gym"),
    Variable("R2E_IMAGES_PATH", f"{TASKS}.images_path", PATH, "The folder of images, for Apptainer.",
        workload="r2e_gym"),
    Variable("R2E_MAX_TURNS", f"{TASKS}.max_turns", POSITIVE, "Turns per episode.", workload="r2e_gym"),
    Variable("R2E_MAX_PROMPT_TOKENS", f"{TASKS}.max_prompt_tokens", WHOLE,
        "An episode whose next prompt is longer is judged at once; 0 for no limit.", workload="r2e_gym"),
    Variable("R2E_STOP_REWARD", f"{TASKS}.stop_reward", FRACTION,
        "Reward that ends an episode early; 0 never does.", workload="r2e_gym"),
    Variable("SEARCH_R1_DATA", f"{TASKS}.data_path", PATH, "The questions.", workload="search_r1"),
    Variable("SEARCH_R1_CORPUS", f"{TASKS}.corpus_path", PATH, "Corpus or index for `fts5`.", workload="search_r1"),
    Variable("SEARCH_BACKEND", f"{TASKS}.backend", one_of("fts5", "searxng"), "What answers searches.",
        workload="search_r1"),
    Variable("SEARXNG_URL", f"{TASKS}.searxng.url", URL, "The SearXNG server.", {f"{TASKS}.backend": "searxng"},
        workload="search_r1"),
    Variable("DAPO_MATH_PATH", f"{TASKS}.data_path", PATH, "The problems.", workload="dapo_math"),
    Variable("DAPO_MAX_TURNS", f"{TASKS}.dialogue.max_turns", POSITIVE, "Turns per episode; a tool needs 2.",
        workload="dapo_math"),
)
# fmt: on

TABLE: Final[dict[str, tuple[Variable, ...]]] = {
    "Model and sizes": _RUN,
    "Trainer": _TRAINER,
    "Engines, weight sync and batch collection": _ENGINES,
    "Routing": _ROUTING,
    "Planner": _PLANNING,
    "Applying plans": _CHANGES,
    "Workloads": _WORKLOADS,
}
"""The supported variables, by documentation heading. If two set the same key, the later wins."""

VARIABLES: Final = {row.name: row for rows in TABLE.values() for row in rows}


_NO_EVALUATION: Final = "executor.evaluation configures evaluation"

# fmt: off
REFUSALS: Final = (
    Refusal("GRP_RUNTIME_ASYNC_PLANNING", "a search always runs beside the run"),
    Refusal("GRP_TRAINING_POOL_ONLY", "TRAIN_TP_SIZE and TRAIN_PP_SIZE pin the trainer's shape"),
    Refusal("GRP_RUNTIME_PEER_REQUEST_WAIT_S GRP_USE_NCCL_BARRIER_* ROLLOUT_RANK_READY_* WEIGHT_SYNC_RANK_READY_*",
        "one controller drives all ranks, so there are no barriers to tune"),
    Refusal("GRP_ROLLOUT_MANIFEST_PATH GRP_ROLLOUT_PID_REGISTRY_PATH", "plans and replicas are in the run's record"),
    Refusal("GRP_WAIT_ROLLOUT_PROCESS_START_READY GRP_POST_ROLLOUT_STOP_GRACE_S",
        "an engine serves once it is healthy, and its GPUs are free once it has ended"),
    Refusal("GRP_VLLM_*_COMMAND_TEMPLATE VLLM_SERVER_MODULE VLLM_DISABLE_CUSTOM_ALL_REDUCE",
        "the launcher writes the engine's command; add flags with executor.engines.extra_args"),
    Refusal("GRP_HYBRID_WORKER_* GRP_HYBRID_TRAINING_PREWARM_* GRP_GRADIENT_* NATIVE_RDMA_* "
        "ELASTIC_TRAINING_STATE_DIR", "Libra starts joiners itself, and they use torch.distributed"),
    Refusal("GRP_PROFILE_*", "no lengths are guessed from a data set; use `python -m sim plan --history RUN`"),
    Refusal("CMLFQ_TREE_PERSIST_INTERVAL", "each completed trajectory is written at once"),
    Refusal("MEGATRON_GRAD_REDUCE_IN_FP32", "gradients are always reduced in float32"),
    Refusal("MEGATRON_OPTIMIZER_PIN_CPU_*", "offloaded state is always pinned"),
    Refusal("MEGATRON_USE_CPU_INITIALIZATION", "weights are copied from the model's files, never initialised"),
    Refusal("MEGATRON_STREAMING_EXPORT MEGATRON_ROLLOUT_EXPORT_ONLY ROLLOUT_WEIGHT_SYNC_EXPORT_ONLY",
        "a sync exports weights only; executor.checkpoint sets when checkpoints are written"),
    Refusal("MCORE_MOE_GROUPED_GEMM", "experts always use grouped products"),
    Refusal("ROLLOUT_WEIGHT_RELOAD_METHOD", "engines always load weights in place"),
    Refusal("NCCL_RELOAD_PORT", "the port of a weight broadcast is chosen when it is needed"),
    Refusal("TRAIN_MAX_SEQ_LENGTH", "MAX_MODEL_LEN sets the length for trainer and engines"),
    Refusal("RL_TRAIN_START_STEP RL_INITIAL_MODEL_VERSION", "the same command resumes from the newest checkpoint"),
    Refusal("RL_TRAIN_PHASE_TRACE*", "every run records all its events"),
    Refusal("ALLOW_QWEN30_FALLBACK", "no other model is ever substituted for MODEL_PATH"),
    Refusal("LONG_CONTEXT_TP_FIRST", "TRAIN_TP_SIZE and GRP_INITIAL_ROLLOUT_TP_LIST set the layout"),
    Refusal("PREFERRED_TRAIN_NODE AVOID_TRAIN_NODE", "choose nodes with slurm.nodes and slurm.exclude"),
    Refusal("HETERO_INSTANCE_HOSTS", "name running engines in VLLM_ENDPOINTS"),
    Refusal("RUN_NCCL_PREFLIGHT NCCL_PREFLIGHT_*", "the preflight (`python -m executor check`) has no switches"),
    Refusal("VLLM_CONNECT_TIMEOUT VLLM_WRITE_TIMEOUT VLLM_POOL_TIMEOUT", "VLLM_READ_TIMEOUT bounds a whole turn"),
    Refusal("VLLM_NCCL_P2P_DISABLE VLLM_NCCL_IB_DISABLE VLLM_CUDA_LAUNCH_BLOCKING",
        "export the name without VLLM_ instead"),
    Refusal("MOCK_ROLLOUT_TEXT", "test it with LIBRA_CPU_SCALE, or simulate"),
    Refusal("R2E_EVAL_*", _NO_EVALUATION, "r2e_gym"),
    Refusal("DAPO_MATH_ROOT DAPO_MATH_SPLIT", "DAPO_MATH_PATH names the file or folder to read", "dapo_math"),
    Refusal("DAPO_MIN_ROWS DAPO_DEDUPLICATE", "duplicates are always dropped, and `check` counts rows", "dapo_math"),
    Refusal("DAPO_MAX_PROMPT_TOKENS", "use workload.environment.max_prompt_characters", "dapo_math"),
    Refusal("SEARCH_PREFLIGHT_QUERY", "the preflight sends a fixed query", "search_r1"),
    Refusal("SERPER_KEY_ID", "searches go to SearXNG or a local corpus", "search_r1", is_shared=True),
    Refusal("EVAL_INTERVAL EVAL_MAX_* EVAL_CONCURRENCY EVAL_ACCURACY_THRESHOLD EVAL_WAIT_TIMEOUT EVAL_METRICS_FILE",
        _NO_EVALUATION, is_shared=True),
    Refusal("ASYNC_RL_CONFIG RUNTIME_CONFIG CONFIG_PATH", "the command line names the experiment", is_shared=True),
    Refusal("EXPERIMENT_TAG", "name a run with --set name=... or --out", is_shared=True),
    Refusal("FSDP_* DIST_BACKEND ACCELERATOR_BACKEND TORCH_DISTRIBUTED_TIMEOUT",
        "trainer.fsdp chooses the backend, which sets up its own process groups", is_shared=True),
)
# fmt: on
