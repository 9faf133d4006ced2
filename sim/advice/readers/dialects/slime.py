"""Parsing and editing of slime's command-line flags.

Flags and defaults follow `slime/utils/arguments.py` at v0.3.1.
"""

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from libra.frameworks import dialect
from libra.frameworks import job as jobs
from libra.frameworks.graphs import graph_changes, with_graphs
from libra.frameworks.job import (
    Algorithm,
    Deployment,
    Engines,
    Job,
    MicroBatch,
    Mode,
    Scorer,
    Trainer,
    Turns,
    coefficient,
)
from libra.frameworks.settings import ENTRY, Changes, Release, Settings, holding
from libra.frameworks.unmodelled import Topic

NAME: str = "slime"
MODEL_KEY: str = "--hf-checkpoint"
CLUSTER_KEYS: tuple[str, str] = ("--actor-num-nodes", "--actor-num-gpus-per-node")
NOT_MODELLED: dict[Topic, str] = {
    Topic.TEACHER: r"^--use-opd=",
    Topic.REWARD_SERVER: r"^--rm-url=",
    Topic.SKIPPED_STAGES: r"^--(debug-rollout-only|load-debug-rollout-data)=",
    Topic.OTHER_FILE: r"^--custom-config-path=",
    Topic.OVER_SAMPLING: r"^--over-sampling-batch-size=",
    Topic.PARTIAL_ROLLOUTS: r"^--partial-rollout=",
    Topic.EVALUATION: r"^--eval-interval=",
    Topic.CHECKPOINTS: r"^--save-interval=",
    Topic.SPECULATIVE_DECODING: r"^--sglang-speculative-algorithm=",
    Topic.MTP: r"^--enable-mtp-training=",
    Topic.DEEPEP: r"deepep",
    Topic.SEPARATE_PREFILL: r"^--prefill-num-servers=|^--sglang-config=",
    Topic.ROUTING_REPLAY: r"routing-replay=",
    Topic.UNEVEN_PIPELINES: r"virtual-pipeline|pipeline-num-layers",
    Topic.OTHER_TRANSPORT: r"^--update-weight-mode=delta|^--update-weight-transport=disk",
    Topic.DETERMINISTIC_KERNELS: r"deterministic",
    Topic.IMAGES: r"^--multimodal-keys=",
    Topic.INT4_WEIGHTS: r"^--hf-checkpoint=.*int4",
    Topic.LORA: r"^--lora-",
    Topic.ENGINE_OPTIONS: r"^--sglang-(?!router|log|watchdog)",
    Topic.OVERLAP_OPTIONS: r"^--(moe-(token-dispatcher|grouped|permute)|overlap-|attention-backend|fp8-|"
    r"(no-)?\w+(-\w+)*-fusion|tp-comm|transformer-impl|log-probs-(max|chunk)|recompute-loss)",
    Topic.STAGE_OFFLOADING: r"^--(no-)?offload",
}
DIALECT: dialect.Dialect = dialect.Dialect(
    title="slime",
    profile="slime",
    program=r"(.*/)?train\w*\.py",
    mark=r"--(rollout-batch-size|hf-checkpoint|actor-num-nodes)(=.*)?",
    needs_mark=dialect.NOTHING,
    flags=True,
    switches=True,
    harmless=r"^--(wandb|use-wandb|disable-wandb|(use-)?tensorboard|tb-|save|load|ref-load|ckpt|no-(load|save)|dump|"
    r"eval-|n-samples-per-eval|(input|label|metadata|tool|reward)-key|apply-chat|rollout-(shuffle|seed|top|stop|skip)|"
    r"(custom-)?rm-|group-rm|custom-reward|balance-data|seed|lr|min-lr|weight-decay|adam-|clip-grad|optimizer$|"
    r"kl-loss|entropy-coef|eps-clip|(use-)?tis|gamma|lambd|normalize|disable-(grpo|rewards|bias)|calculate-per|"
    r"(attention|hidden)-dropout|accumulate-allreduce|attention-softmax|sequence-parallel|recompute-(method|num)|"
    r"swiglu|group-query|use-rotary|rotary|rope|norm|qk-layernorm|add-qkv|untie|position-emb|max-position|spec$|"
    r"multi-latent|mscale|moe-(router|aux|layer|shared|token-drop)|post-|tokenizer|make-vocab|seq-length|num-epoch|"
    r"log-(passrate|multi|reward)|sglang-(router|log|watchdog)|distributed-timeout|critic-(lr|load|save)|bf16|"
    r"model-name|megatron-to-hf|update-weight-buffer|num-gpus-per-node|rollout-num-gpus$|"
    r"max-tokens-per-gpu|ref-update|apply-layernorm|no-check|no-position|update-weight-(disk|local|delta))",
    sizes={
        "--n-samples-per-prompt": dialect.SAMPLES,
        "--advantage-estimator": dialect.ALGORITHM,
        "--actor-num-nodes": r"nodes$",
    },
    metrics=dialect.Metrics(
        {
            "step_s": ("perf/step_time",),
            "generation_s": ("perf/rollout_time",),
            "rollout_s": ("perf/rollout_time",),
            "update_tokens_per_s": ("perf/actor_train_tok_per_s",),
            "response_tokens": ("rollout/response_len/mean", "rollout/response_lengths"),
            "longest_tokens": ("rollout/response_len/max",),
            "truncated_share": ("rollout/truncated_ratio", "rollout/truncated"),
            "total_tokens": ("rollout/total_lengths",),
            "update_s": ("perf/actor_train_time",),
            "logprob_s": ("perf/log_probs_time",),
            "reference_s": ("perf/ref_log_probs_time",),
            "sync_s": ("perf/update_weights_time",),
            "saving_s": ("perf/save_model_time",),
        },
        (("perf/train_time",), ("perf/actor_train_time", "perf/log_probs_time", "perf/ref_log_probs_time")),
        signs=(": {",),
        line=r"\b(?:perf|rollout) (\d+): \{",
    ),
)
_TRAINER_KEYS: Final = {
    "tp": "--tensor-model-parallel-size",
    "pp": "--pipeline-model-parallel-size",
    "cp": "--context-parallel-size",
    "ep": "--expert-model-parallel-size",
    "tokens_per_gpu": "--max-tokens-per-gpu",
}
_ENGINE_KEYS: Final = {"tp": "--rollout-num-gpus-per-engine", "memory_share": "--sglang-mem-fraction-static"}
_LIMITS: Final = ("--sglang-server-concurrency", "--sglang-max-running-requests")
_ENGINE_WIDTHS: Final = r"--sglang-((ep|dp|pp|\w+-parallel)-size|enable-ep-moe|config)|--prefill-num-servers"
_DP_ATTENTION_FLAGS: Final = (
    "--sglang-enable-dp-lm-head",
    "--sglang-moe-dense-tp-size",
    "--sglang-moe-a2a-backend",
    "--sglang-deepep-mode",
)
"""Flags whose usual values the cost model already assumes for data-parallel attention."""
_SHAPE: Final = {
    "hidden_size": "--hidden-size",
    "num_attention_heads": "--num-attention-heads",
    "num_key_value_heads": "--num-query-groups",
    "head_dim": "--kv-channels",
    "intermediate_size": "--ffn-hidden-size",
    "vocab_size": "--vocab-size",
    "num_experts": "--num-experts",
    "num_experts_per_tok": "--moe-router-topk",
    "moe_intermediate_size": "--moe-ffn-hidden-size",
    "shared_expert_intermediate_size": "--moe-shared-expert-intermediate-size",
    "q_lora_rank": "--q-lora-rank",
    "kv_lora_rank": "--kv-lora-rank",
    "qk_nope_head_dim": "--qk-head-dim",
    "qk_rope_head_dim": "--qk-pos-emb-head-dim",
    "v_head_dim": "--v-head-dim",
}
_LEARNING: Final = {"data": "--prompt-data", "lr": "--lr", "temperature": "--rollout-temperature"}
_DEFAULT_PROMPT_TOKENS: Final = 1024


def _has(settings: Settings, flag: str) -> bool:
    settings.asked.add(flag)
    if flag in settings:
        settings.used[flag] = ""
    return flag in settings


def release(settings: Settings, folders: Sequence[Path], version: tuple[int, int] | None) -> Release:
    """Return the only supported slime release, raising `UserError` if `version` is another."""
    return jobs.only_release("slime 0.3.1", version)


def read(settings: Settings) -> Job:
    """Parse slime flags into a job, raising `UserError` if they are invalid."""
    if settings.peek("--loss-type") == "sft_loss" or "--debug-train-only" in settings:
        raise settings.error("--loss-type", "this job has no rollouts; give the script of an RL job")
    n_samples = settings.count("--n-samples-per-prompt", 1)
    batch_size = settings.count("--rollout-batch-size") * n_samples
    mini_batch = settings.count("--global-batch-size", 0) or batch_size
    mini_batches = settings.count("--num-steps-per-rollout", 0) or max(1, batch_size // mini_batch)
    context = settings.count("--rollout-max-context-len", 0, jobs.MAX_TOKENS)
    max_new_tokens = settings.count("--rollout-max-response-len", context or None, jobs.MAX_TOKENS)
    prompt = settings.count("--rollout-max-prompt-len", 0, jobs.MAX_TOKENS)
    first, last = (settings.count(key, 0, jobs.MAX_STEPS) for key in ("--start-rollout-id", "--num-rollout"))
    deployment = _deployment(settings)
    estimator = settings.text("--advantage-estimator", "grpo")
    facts = {
        "SGLang is modelled as vLLM": True,
        jobs.PIPELINE_AS_TP: any(
            settings.peek(f"--sglang-{name}-size") not in ("", "1") for name in ("pp", "pipeline-parallel")
        ),
        f"prompts have at most {_DEFAULT_PROMPT_TOKENS:,} tokens": not (prompt or context),
        "the critic has the actor's layout and shares its GPUs": estimator == "ppo",
        "a rollout function of your own may take several turns (--mean-turns)": _has(
            settings, "--rollout-function-path"
        ),
        "the fully asynchronous rollout is modelled with a staleness bound of 2": deployment.mode.in_flight,
    }
    micro = MicroBatch(settings.count("--micro-batch-size", 0) or 1, deployment.trainer.tokens_per_gpu)
    longest = context or max_new_tokens + (prompt or _DEFAULT_PROMPT_TOKENS)
    dynamic: Changes = {"--use-dynamic-batch-size": "", "--max-tokens-per-gpu": str(longest)}
    recomputes = deployment.trainer.recompute == "full"
    critic = Scorer("", micro, micro, recompute=recomputes, cp=deployment.trainer.cp, offloaded=True)
    filters = _has(settings, "--dynamic-sampling-filter-path")
    most_turns = jobs.UNLIMITED_TURNS if _has(settings, "--custom-generate-function-path") else 1
    per_node = settings.count("--actor-num-gpus-per-node", 8, jobs.MAX_GPUS)
    if not deployment.mode.colocate:
        per_node = min(settings.count("--num-gpus-per-node", 8, jobs.MAX_GPUS), deployment.num_gpus)
    job = Job(
        model=settings.peek(MODEL_KEY),
        batch_size=batch_size,
        n_samples=n_samples,
        mini_batches=mini_batches,
        max_new_tokens=max_new_tokens,
        max_model_len=longest,
        total_steps=max(0, last - first),
        gpus_per_node=per_node,
        deployment=deployment,
        fsdp=settings.text("--train-backend") == "fsdp",
        micro_batch_size=micro.samples,
        fixed=_fixed(settings),
        **jobs.sglang_draft_fields(settings, "--sglang-speculative-"),
        cost_settings=_cost_settings(settings, mini_batches),
        learning=jobs.learning_settings(settings, _LEARNING, lr=1e-6),
        shape=_shape(settings),
        objective=_objective(settings, estimator),
        assumptions=holding(facts),
        algorithm=estimator,
        turns=Turns(settings.count("--max-turns", 0, jobs.MAX_TURNS) or settings.own_turns() or most_turns),
        critic=critic if estimator == "ppo" else None,
        generated=settings.count("--over-sampling-batch-size", 0) * n_samples if filters else 0,
        filters=filters,
        switches={} if micro.tokens or settings.peek("--qkv-format") == "bshd" else {jobs.DYNAMIC: dynamic},
    )
    return jobs.checked(job, settings, "--rollout-batch-size", "--actor-num-nodes")


def _deployment(settings: Settings) -> Deployment:
    colocate = _has(settings, "--colocate")
    mode = Mode(colocate)
    if "async" in settings.peek(ENTRY).rpartition("/")[2] and not colocate:
        interval = settings.count("--update-weights-interval", 1, jobs.MAX_STALENESS)
        is_continuous = "fully_async" in settings.peek("--rollout-function-path")
        mode = Mode(False, max(2, interval) if is_continuous else interval, is_continuous, interval)
    train_gpus = settings.count("--actor-num-nodes", 1, jobs.MAX_GPUS)
    train_gpus *= settings.count("--actor-num-gpus-per-node", 8, jobs.MAX_GPUS)
    tp, pp, cp, ep = (settings.parallel_size(_TRAINER_KEYS[name]) for name in ("tp", "pp", "cp", "ep"))
    is_dynamic = _has(settings, "--use-dynamic-batch-size")
    tokens = settings.count("--max-tokens-per-gpu", None, jobs.MAX_TOKENS) if is_dynamic else 0
    granularity = (
        "full" if _has(settings, "--gradient-checkpointing") else settings.text("--recompute-granularity")
    )
    engines = Engines(
        settings.count(_ENGINE_KEYS["tp"], 1, jobs.MAX_GPUS),
        settings.number(_ENGINE_KEYS["memory_share"], 0.85, 1),
        min(settings.count(_LIMITS[0], 512), settings.count(_LIMITS[1], 0) or 65_536),
        is_sglang=True,
    )
    engines = with_graphs(_with_dp_attention(engines, settings), settings)
    rollout_gpus = train_gpus if colocate else settings.count("--rollout-num-gpus", None, jobs.MAX_GPUS)
    trainer = Trainer(tp, pp, cp, ep, jobs.recompute_of(granularity), tokens)
    return Deployment(mode, train_gpus, rollout_gpus, trainer, engines)


def _with_dp_attention(engines: Engines, settings: Settings) -> Engines:
    if not _has(settings, "--sglang-enable-dp-attention"):
        return engines
    key = "--sglang-data-parallel-size" if "--sglang-data-parallel-size" in settings else "--sglang-dp-size"
    jobs.use_all(settings, *_DP_ATTENTION_FLAGS)
    return jobs.with_ranks(engines, settings.parallel_size(key), settings, key)


def _fixed(settings: Settings) -> frozenset[str]:
    keys, stages = settings.entries, r"pipeline-(num-layers|stage|split|rank|model-parallel-layout)"
    facts = {
        "pp": any(re.search(stages, key) for key in keys),
        "rollout_tp": any(re.fullmatch(_ENGINE_WIDTHS, key) and settings.peek(key) != "1" for key in keys),
        "recompute": settings.peek("--recompute-granularity") == "selective",
    }
    layout = ("tp", "pp", "cp", "ep", "recompute") if settings.peek("--train-backend") == "fsdp" else ()
    return frozenset((*holding(facts), *layout))


def _cost_settings(settings: Settings, mini_batches: int) -> dict[str, Any]:
    has_penalty, engine = settings.number("--kl-coef", 0) > 0, "heterogeneous_rollout.engine."
    needs_old = mini_batches > 1 or has_penalty or settings.peek("--advantage-estimator") in ("gspo", "ppo")
    needs_old |= any(flag in settings for flag in ("--keep-old-actor", "--use-opd"))
    needs_old |= "--use-routing-replay" in settings and "--use-rollout-routing-replay" not in settings
    needs_old &= not _has(settings, "--use-rollout-logprobs")
    settings.asked.update(("--keep-old-actor", "--sglang-disable-cuda-graph", "--sglang-cuda-graph-max-bs"))
    cost_settings: dict[str, Any] = {
        "trainer.reference_model": _has(settings, "--use-kl-loss") or has_penalty,
        "cost.train.recompute_logprobs": needs_old | _has(settings, "--get-mismatch-metrics"),
        "trainer.fp8": _has(settings, "--fp8-format"),
        "trainer.expert_tensor_parallel_size": settings.count("--expert-tensor-parallel-size", 0),
        "trainer.optimizer.optimizer_cpu_offload": _has(settings, "--optimizer-cpu-offload"),
        "trainer.optimizer.use_precision_aware_optimizer": _has(settings, "--use-precision-aware-optimizer"),
        "cost.rollout.expert_parallel": max(
            settings.count(f"--sglang-{name}-size", 0) for name in ("ep", "expert-parallel")
        )
        > 1,
        jobs.BATCHED_TOKENS: 8192,
        f"{engine}enable_prefix_caching": not _has(settings, "--sglang-disable-radix-cache"),
    }
    if settings.text("--sglang-kv-cache-dtype").startswith("fp8"):
        cost_settings[f"{engine}kv_cache_dtype"] = "fp8"
    return cost_settings


def _objective(settings: Settings, estimator: str) -> Algorithm:
    """Return the job's advantage estimator and loss.

    slime selects the GSPO and CISPO losses through its estimator flag.
    """
    loss = estimator if estimator in ("gspo", "cispo") else "vanilla"
    low, is_reinforce = coefficient(settings, "--eps-clip", 0.2), "reinforce" in estimator
    omitted = {
        "the entropy bonus": coefficient(settings, "--entropy-coef", 0),
        "the KL penalty in the reward": coefficient(settings, "--kl-coef", 0),
        "dual clipping": settings.peek("--eps-clip-c"),
        "the discount": is_reinforce and coefficient(settings, "--gamma", 1) != 1,
        "normalisation over the batch": "--normalize-advantages" in settings and not is_reinforce,
    }
    return Algorithm(
        estimator if loss == "vanilla" else "grpo",
        settings.peek("--custom-loss-function-path") or loss,
        "--disable-grpo-std-normalization" not in settings,
        (low, coefficient(settings, "--eps-clip-high", low)),
        "--calculate-per-token-loss" in settings,
        coefficient(settings, "--kl-loss-coef", 0) if "--use-kl-loss" in settings else 0.0,
        holding(omitted),
    )


def _shape(settings: Settings) -> dict[str, Any]:
    """Translate Megatron's model flags into `config.json` keys, or return `{}` if they are missing."""
    if {"--num-layers", "--hidden-size", "--num-attention-heads", "--vocab-size"} - settings.entries.keys():
        return {}
    shape: dict[str, Any] = {name: settings.count(flag) for name, flag in _SHAPE.items() if flag in settings}
    shape["num_hidden_layers"] = settings.count("--num-layers", most=1000)
    return shape | {"tie_word_embeddings": "--untie-embeddings-and-output-weights" not in settings}


def refusals(settings: Settings, job: Job) -> list[str]:
    """Return a message for each slime assertion that the flags would fail."""
    setup, trainer = job.deployment, job.deployment.trainer
    dp = max(1, setup.train_gpus // (trainer.tp * trainer.pp * trainer.cp))
    at_once = dp * (1 if trainer.tokens_per_gpu else job.micro_batch_size)
    failed = {
        "train_async.py does not support --colocate": setup.colocated
        and "async" in settings.peek(ENTRY).rpartition("/")[2],
        "the global batch must divide among the data-parallel ranks and their micro-batches": job.batch_size
        // job.mini_batches
        % at_once,
    }
    return list(holding(failed))


def modes(settings: Settings, job: Job, staleness: float) -> list[Mode]:
    """Return the rollout/training scheduling modes that slime supports at this staleness bound."""
    if job.deployment.mode.in_flight:  # Fully asynchronous rollout runs only under train_async.py.
        return []
    if staleness:
        is_own = re.search(r"\btrain(_async)?\.py$", settings.peek(ENTRY))
        return [Mode(False, 1)] if staleness == 1 and is_own else []
    return [Mode(False)] if settings.peek("--update-weight-mode") == "delta" else [Mode(True), Mode(False)]


def changes(settings: Settings, job: Job, wanted: Deployment) -> Changes:
    """Return the flag changes that give the job the GPU layout and settings in `wanted`."""
    given, mode = job.deployment, wanted.mode
    found: Changes = {}
    if mode != given.mode:
        program = "train_async.py" if mode.staleness else "train.py"
        found[ENTRY] = re.sub(r"train(_async)?\.py$", program, settings.peek(ENTRY))
        found |= {"--colocate": "" if mode.colocate else None, "--update-weights-interval": None}
    if (mode, wanted.train_gpus, wanted.rollout_gpus) != (given.mode, given.train_gpus, given.rollout_gpus):
        nodes, each = jobs.nodes_of(wanted.train_gpus, job.gpus_per_node)
        found |= {"--actor-num-nodes": str(nodes), "--actor-num-gpus-per-node": str(each)}
        found["--rollout-num-gpus"] = None if mode.colocate else str(wanted.rollout_gpus)
        if job.gpus_per_node != 8:
            found["--num-gpus-per-node"] = str(job.gpus_per_node)
    found |= jobs.changed_fields(given.engines, wanted.engines, _ENGINE_KEYS)
    for flag in (_LIMITS[0], *(each for each in _LIMITS[1:] if each in settings)):
        found |= jobs.changed_fields(given.engines, wanted.engines, {"max_num_seqs": flag})
    found |= graph_changes(settings, given.engines, wanted.engines, "--sglang-cuda-graph-max-bs")
    found |= jobs.changed_fields(given.trainer, wanted.trainer, _TRAINER_KEYS)
    if wanted.trainer.tp > given.trainer.tp:
        found["--sequence-parallel"] = ""
    if wanted.trainer.recompute != given.trainer.recompute:
        values = {
            "--recompute-granularity": "full",
            "--recompute-method": "uniform",
            "--recompute-num-layers": "1",
        }
        found |= values if wanted.trainer.recompute == "full" else dict.fromkeys(values)
    return found
