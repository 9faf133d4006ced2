"""Variables of the public Libra artifact that set nothing here: whoever relies on one hears why, and what to do.

Those that identify a process (RANK, MASTER_ADDR, SLURM_*, WANDB_*) belong to other programs and are not listed.
"""

from typing import Final

from libra.config.env_rows import Refusal

_NO_EVALUATION: Final = "runs do not evaluate; evaluate the weights that they publish"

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
        "ELASTIC_TRAINING_STATE_DIR", "a real trainer takes no hybrid workers; the elastic pool is simulated"),
    Refusal("GRP_PROFILE_*", "no lengths are guessed from a data set; use `python -m sim plan --history RUN`"),
    Refusal("CMLFQ_TREE_PERSIST_INTERVAL", "each completed trajectory is written at once"),
    Refusal("MEGATRON_GRAD_REDUCE_IN_FP32", "gradients are always reduced in float32"),
    Refusal("MEGATRON_OPTIMIZER_PIN_CPU_*", "offloading uses Megatron's own pinning defaults"),
    Refusal("MEGATRON_USE_CPU_INITIALIZATION", "weights are copied from the model's files, never initialised"),
    Refusal("MEGATRON_STREAMING_EXPORT MEGATRON_ROLLOUT_EXPORT_ONLY ROLLOUT_WEIGHT_SYNC_EXPORT_ONLY",
        "a sync exports weights only; executor.checkpoint sets when checkpoints are written"),
    Refusal("MCORE_MOE_GROUPED_GEMM", "the trainer uses Megatron's local layers, without grouped GEMM"),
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
    Refusal("MOCK_ROLLOUT_TEXT", "rehearse with LIBRA_CPU_SCALE, or simulate"),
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
        "the trainer is Megatron-Core and sets up its own process groups", is_shared=True),
)
# fmt: on
