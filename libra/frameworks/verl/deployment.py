"""Parses a verl job's GPU deployment, and translates a new deployment into changes of its config."""

import math
import re
from dataclasses import replace
from math import ceil
from typing import Any, Final

from libra.core.asynchrony import NO_AGE_LIMIT, plain_number
from libra.frameworks import job as jobs
from libra.frameworks.graphs import graph_changes, with_graphs
from libra.frameworks.job import MAX_STALENESS, Deployment, Engines, Job, Mode, Trainer
from libra.frameworks.settings import ENTRY, Changes, Settings, holding
from libra.frameworks.verl import keys
from libra.frameworks.verl.keys import (
    ACTOR,
    MEGATRON,
    MODEL,
    NEWEST,
    RECOMPUTE,
    ROLLOUT,
    V1,
    has_key,
    minor_of,
)

THRESHOLD: Final = f"{V1}sampler.max_off_policy_threshold"
STRATEGY: Final = f"{V1}sampler.max_off_policy_strategy"
_DEFAULT_THRESHOLD: Final = 8


def read_deployment(
    settings: Settings, program: str, strategy: str, notes: list[str]
) -> tuple[Deployment, int]:
    """Return the verl job's deployment and its number of GPUs per node."""
    mode = _mode(settings, program, notes)
    per_node = settings.count("trainer.n_gpus_per_node", 8, jobs.MAX_GPUS)
    train_gpus = rollout_gpus = settings.count("trainer.nnodes", 1, jobs.MAX_GPUS) * per_node
    if not mode.colocate:
        pool = ROLLOUT if program == "main" else "rollout."
        each = settings.count(f"{pool}n_gpus_per_node", per_node if program == "main" else 8, jobs.MAX_GPUS)
        rollout_gpus = settings.count(f"{pool}nnodes", 1, jobs.MAX_GPUS) * each
        per_node = per_node + each if per_node + each <= 8 else math.gcd(train_gpus + rollout_gpus, 8)
    trainer, engines = _read_trainer(settings, strategy), _read_engines(settings)
    return Deployment(mode, train_gpus, rollout_gpus, trainer, engines), per_node


def is_padded(settings: Settings, section: str, since: int) -> bool:
    """Return whether the model in a config section trains on padded samples.

    Args:
        since: The verl minor version from which padding is removed by default.
    """
    return not settings.flag(f"{section}use_remove_padding", minor_of(settings) >= since)


def _mode(settings: Settings, program: str, notes: list[str]) -> Mode:
    if program == "one_step_off":
        return Mode(False, 1)
    if program == "fully_async":
        if not (ahead := _batches_of(settings, "async_training.staleness_threshold", 0.1)):
            settings.flag("async_training.partial_rollout", True)  # No response is in flight at an update.
            return Mode(False)
        return Mode(False, ahead, settings.flag("async_training.partial_rollout", True), max_age=NO_AGE_LIMIT)
    name = settings.text(f"{V1}trainer_mode") if minor_of(settings) == NEWEST else ""
    if name not in ("colocate_async", "separate_async") or settings.peek("trainer.use_v1").lower() == "false":
        return Mode(True)
    ahead = _batches_of(settings, f"{V1}{name}.num_warmup_batches", 1)
    return _as_verl_runs(_sampled_mode(settings, ahead, colocate=name == "colocate_async"), notes)


def prompts_in_flight(settings: Settings, deployment: Deployment, prompts: int) -> int:
    """Return how many prompts verl's fully asynchronous rollouter keeps in flight."""
    replicas = max(1, deployment.rollout_gpus // deployment.engines.tp)
    allowed = int(prompts * (1 + settings.number("async_training.staleness_threshold", 0.1)))
    return min(allowed, replicas * settings.count("async_training.concurrent_samples_per_replica", 16))


def _read_trainer(settings: Settings, strategy: str) -> Trainer:
    is_dynamic = settings.flag(f"{ACTOR}use_dynamic_bsz")
    tokens = settings.count(f"{ACTOR}ppo_max_token_len_per_gpu", 16384, jobs.MAX_TOKENS) if is_dynamic else 0
    if strategy == "megatron":
        tp, pp, cp, ep = (settings.count(MEGATRON + key, 0, jobs.MAX_GPUS) for key in keys.SIZES.values())
        granularity = settings.text(f"{RECOMPUTE}granularity")
        # Every layer is recomputed, as the cost model assumes.
        if settings.peek(f"{RECOMPUTE}method") == "uniform":
            jobs.use_all(settings, RECOMPUTE)
        if minor_of(settings) == 4 and settings.flag(f"{MODEL}enable_gradient_checkpointing"):
            older = f"{MODEL}gradient_checkpointing_kwargs.activations_checkpoint_granularity"
            granularity = granularity or settings.text(older)
        if granularity == "selective" and re.search(r"\b(mlp|moe)\b", settings.peek(f"{RECOMPUTE}modules")):
            granularity = "full"  # The FFN accounts for most of a layer's activations.
        tp = tp or (4 if minor_of(settings) < 4 else 1)
        return Trainer(tp, pp or 1, cp or 1, ep or 1, jobs.recompute_of(granularity), tokens)
    recompute = "full" if settings.flag(f"{MODEL}enable_gradient_checkpointing", True) else "none"
    if strategy in ("mlite", "mindspeed"):
        own = [(f"{ACTOR}engine.{name}", f"{ACTOR}{strategy}.{key}") for name, key in keys.SIZES.items()]
        tp, pp, cp, ep = (max(map(settings.parallel_size, pair)) for pair in own)
        return Trainer(tp, pp, cp, ep, recompute, tokens)
    cp = max(map(settings.parallel_size, (*keys.ULYSSES, f"{ACTOR}{strategy}.ulysses_parallel_size")))
    ep = settings.parallel_size(f"{ACTOR}{strategy}.expert_parallel_size")
    return Trainer(cp=cp, ep=ep, recompute=recompute, tokens_per_gpu=tokens)


def _read_engines(settings: Settings) -> Engines:
    dp, pp = (settings.parallel_size(ROLLOUT + key) for key in ("data_parallel_size", keys.SIZES["pp"]))
    minor = minor_of(settings)
    most = settings.count(keys.ENGINE_KEYS["max_num_seqs"], 1024 if minor < 9 else 256, 65_536)
    is_sglang = settings.setting(f"{ROLLOUT}name").startswith("sglang")
    ignores_eager = is_sglang and (minor < 6 or settings.setting(f"{ROLLOUT}mode") == "sync")
    engines = Engines(
        settings.count(keys.ENGINE_KEYS["tp"], 2, jobs.MAX_GPUS) * dp * pp,
        settings.number(keys.ENGINE_KEYS["memory_share"], 0.5, 1),
        # Before verl 0.6, vLLM's default for an 80 GB GPU applies.
        most if minor >= 6 else 1024 if minor >= 4 else 256,
        settings.flag(keys.ENGINE_KEYS["eager"], minor < 6) and not ignores_eager,
        is_sglang=is_sglang,
        dp=dp,
    )
    return with_graphs(engines, settings)


def read_drafts(settings: Settings, engines: Engines) -> dict[str, Any]:
    """Return the `Job` fields for speculative decoding, from verl's MTP settings or engine options."""
    mtp = f"{MODEL}mtp."
    if not (settings.is_on(f"{mtp}enable") and settings.is_on(f"{mtp}enable_rollout")):
        if engines.is_sglang:
            return jobs.sglang_draft_fields(settings, f"{ROLLOUT}engine_kwargs.sglang.speculative_", "_")
        return jobs.draft_fields(settings, keys.SPECULATION)
    if engines.is_sglang and settings.peek(f"{mtp}speculative_eagle_topk") not in ("", "1"):
        return {}
    jobs.use_all(settings, f"{mtp}enable_rollout", f"{mtp}speculative_", f"{mtp}method")
    key, default = ("speculative_num_steps", 3) if engines.is_sglang else ("num_speculative_tokens", 1)
    return {"draft_tokens": settings.count(mtp + key, default, 32), "drafts_by_mtp": True}


def fixed_settings(settings: Settings, strategy: str, engines: Engines) -> frozenset[str]:
    fixed = {"megatron": set[str](), "fsdp": {"tp", "pp", "ep"}}.get(strategy, {*keys.SIZES, "recompute"})
    stages = ("virtual_pipeline", "pipeline_stage", "pipeline_split", "pipeline_model_parallel_layout")
    if any(settings.peek(key) for key in settings.entries if any(each in key for each in stages)):
        fixed.add("pp")
    unpadding = (f"{ACTOR}use_remove_padding", f"{MEGATRON}use_remove_padding")
    if any(settings.peek(key).lower() == "false" for key in unpadding) or (
        strategy == "fsdp" and is_padded(settings, MODEL, since=7)
    ):
        fixed.add("cp")
    if strategy == "megatron":
        fixed |= {name for name in ("cp", "ep") if not has_key(settings, MEGATRON + keys.SIZES[name])}
        if not has_key(settings, f"{RECOMPUTE}granularity"):
            fixed.add("recompute")
        if settings.text("algorithm.adv_estimator", "gae") == "gae" or settings.is_on("reward_model.enable"):
            fixed |= set(keys.SIZES)  # The critic and reward model share the actor's process groups.
    engine = settings.setting(f"{ROLLOUT}name")
    sizes = ("data_parallel_size", "expert_parallel_size", keys.SIZES["pp"])
    widths = {settings.peek(ROLLOUT + key) for key in sizes}
    facts = {
        "max_num_seqs": minor_of(settings) < 6,
        # In these versions, vLLM cannot free a KV cache that CUDA graphs use, and SGLang receives no graph
        # options.
        "eager": minor_of(settings) < (6 if engines.is_sglang else 3),
        "engines": engine == "hf",
        "rollout_tp": engine == "hf" or not widths <= {"", "1"},
        "recompute": settings.peek(f"{RECOMPUTE}granularity") == "selective",
        "tp": settings.peek(f"{MEGATRON}sequence_parallel").lower() == "false",
    }
    return frozenset((*fixed, *holding(facts)))


def _batches_of(settings: Settings, key: str, default: float) -> float:
    """Read a possibly fractional number of batches, as an int if it is whole."""
    return plain_number(settings.number(key, default, MAX_STALENESS))


def _sampled_mode(settings: Settings, ahead: float, *, colocate: bool) -> Mode:
    """Return the rollout/training schedule under verl's `trainer.v1`, with the job's sample age limit.

    Args:
        ahead: How many batches rollout may start ahead of training.
    """
    drops = settings.text(STRATEGY, "drop") != "wait"
    if THRESHOLD in settings and not settings.peek(THRESHOLD):
        settings.text(THRESHOLD)  # Mark the key as read.
        max_age, drops = NO_AGE_LIMIT, False
    else:
        # The threshold includes the current weight version.
        max_age = settings.count(THRESHOLD, _DEFAULT_THRESHOLD, NO_AGE_LIMIT) - 1
    if not ahead:
        return Mode(colocate)
    if max_age == ahead and not drops:
        return Mode(colocate, ahead, in_flight=True)
    return Mode(colocate, ahead, in_flight=True, max_age=max_age, drops=drops)


def _exceeds_age_limit(mode: Mode) -> bool:
    """Return whether rollout runs so far ahead of training that samples exceed `mode.max_age` steps."""
    return mode.max_age is not None and mode.staleness > mode.max_age


def _as_verl_runs(mode: Mode, notes: list[str]) -> Mode:
    """Return the schedule with `max_age` raised to the sample staleness that verl really reaches.

    verl's "wait" sampler never drops a finished group, so samples can be older than the configured limit. Any
    change is reported in `notes`.
    """
    if mode.drops or not _exceeds_age_limit(mode):
        return mode
    age = ceil(mode.staleness)
    notes.append(
        f"more batches start ahead than the sampler's limit allows, so it is modelled at an age of {age}"
    )
    return replace(mode, max_age=age)


def refusals(settings: Settings, job: Job) -> list[str]:
    """Return a message for each of verl's own assertions that these settings would fail."""
    setup, trainer, engines = job.deployment, job.deployment.trainer, job.deployment.engines
    dp = max(1, setup.train_gpus // (trainer.tp * trainer.pp * trainer.cp))
    mini, is_static = job.turns.mini_batch or job.batch_size // job.mini_batches, not trainer.tokens_per_gpu
    passes = (
        job.logprob_batch,
        job.reference_batch if job.cost_settings["trainer.reference_model"] else None,
    )
    budgets = [trainer.tokens_per_gpu, *(each.tokens for each in passes if each)]
    shared = settings.count(f"{ACTOR}ppo_micro_batch_size", 0) if is_static else 0
    is_vllm = settings.setting(f"{ROLLOUT}name") in ("", "vllm")
    failed = {
        "a token budget must hold the longest sample": any(
            0 < each * trainer.cp < job.max_model_len for each in budgets
        ),
        "the batch must divide among the trainer's GPUs": job.batch_size
        % (setup.train_gpus if job.fsdp else dp),
        "the prompts must divide among the GPUs": keys.minor_of(settings) < 5
        and (job.generated or job.batch_size) // settings.count(f"{ROLLOUT}n", 1) % setup.train_gpus,
        "a mini-batch must divide into each rank's micro-batches": is_static
        and mini % (dp * job.micro_batch_size),
        "ppo_micro_batch_size must give each rank a sample": 0
        < shared * trainer.cp
        < setup.train_gpus * job.fsdp,
        "log_prob_use_dynamic_bsz must equal use_dynamic_bsz": keys.has_engine_workers(settings)
        and job.logprob_batch is not None
        and bool(job.logprob_batch.tokens) == is_static,
        "sequence parallelism needs use_remove_padding": job.padded and trainer.cp > 1,
        "CUDA graphs need free_cache_engine=False": keys.minor_of(settings) < 5
        and is_vllm
        and not engines.eager
        and settings.flag(keys.FREE_CACHE, True),
        "max_num_seqs must not exceed max_num_batched_tokens": is_vllm
        and engines.max_num_seqs > job.cost_settings[jobs.BATCHED_TOKENS],
        "separate_async needs whole mini-batches": keys.program_of(settings) == "main"
        and not setup.colocated
        and settings.count("data.train_batch_size", 1024)
        % settings.count(f"{ACTOR}ppo_mini_batch_size", 256),
    }
    return list(holding(failed))


def modes(settings: Settings, job: Job, staleness: float) -> list[Mode]:
    """Return the rollout/training schedules that verl offers this job at the given staleness.

    `staleness` is how many batches rollout runs ahead of training. The job's limit on sample age is kept,
    and schedules that would exceed it are omitted.
    """
    if not staleness:  # The keys needed to leave an older version's experimental trainer are unknown.
        return [Mode(True)] * (job.deployment.colocated or keys.minor_of(settings) == keys.NEWEST)
    if keys.program_of(settings) == "recipe" or not keys.has_key(settings, f"{V1}trainer_mode"):
        return []
    placements, program = (True,) if job.reward_model else (True, False), keys.program_of(settings)
    # This trainer has no sampler, so sample age equals the number of batches ahead.
    if program == "one_step_off":
        return [Mode(colocate, staleness, True) for colocate in placements]
    if program == "fully_async" and staleness == job.deployment.mode.staleness:
        return []  # The main trainer would drop old groups, which this job trains on.
    offered = (_sampled_mode(settings, staleness, colocate=each) for each in placements)
    return [mode for mode in offered if not _exceeds_age_limit(mode)]


def changes(settings: Settings, job: Job, wanted: Deployment) -> Changes:
    """Return the verl config changes that give the job the `wanted` deployment."""
    given, program = job.deployment, keys.program_of(settings)
    found: Changes = {}
    if wanted.mode != given.mode:
        found |= _to_main_trainer(settings, job) if program in ("fully_async", "one_step_off") else {}
        found |= _mode_changes(settings, job, wanted.mode)
        program = "main"
    if replace(wanted, trainer=given.trainer, engines=given.engines) != given:
        pools = {"trainer.": wanted.train_gpus}
        if not wanted.mode.colocate:
            pools[ROLLOUT if program == "main" else "rollout."] = wanted.rollout_gpus
        for prefix, num_gpus in pools.items():
            nodes, each = jobs.nodes_of(num_gpus, job.gpus_per_node)
            found |= {f"{prefix}nnodes": str(nodes), f"{prefix}n_gpus_per_node": str(each)}
    found |= jobs.changed_fields(given.engines, wanted.engines, keys.ENGINE_KEYS)
    limit_key = f"{ROLLOUT}engine_kwargs.sglang.cuda_graph_max_bs"
    found |= graph_changes(settings, given.engines, wanted.engines, limit_key)
    if given.engines.eager and not wanted.engines.eager and keys.minor_of(settings) < 5:
        found[keys.FREE_CACHE] = "False"
    return found | _trainer_changes(settings, job, wanted.trainer)


def _to_main_trainer(settings: Settings, job: Job) -> Changes:
    """Return the changes that replace an experimental trainer with `main_ppo`.

    The batch size, step count and loss stay the same.
    """
    own = (
        "async_training.",
        "rollout.",
        "--config-",
        "defaults",
        "actor_rollout_ref.hybrid_engine",
        "data.gen_batch_size",
    )
    found: Changes = {
        key: None for key in settings.entries if key.startswith((*own, f"{ACTOR}use_rollout_log"))
    }
    found |= {ENTRY: keys.MAIN, "data.train_batch_size": str(job.batch_size // job.n_samples)}
    found[keys.BYPASS] = str(not job.cost_settings["cost.train.recompute_logprobs"])
    if job.total_steps:
        found["trainer.total_training_steps"] = str(job.total_steps)
    if keys.strategy_of(settings) == "megatron":
        found["model_engine"] = "megatron"
    if settings.peek(keys.FREE_CACHE).lower() == "false":
        found[keys.FREE_CACHE] = "True"
    return found


def _mode_changes(settings: Settings, job: Job, mode: Mode) -> Changes:
    found: Changes = {}
    backend = f"{ROLLOUT}checkpoint_engine.backend"
    if mode.colocate:
        found |= dict.fromkeys((f"{ROLLOUT}nnodes", backend) if not job.deployment.mode.colocate else ())
    elif settings.peek(backend) in ("", "naive"):
        found[backend] = "nccl"
    if not mode.staleness:
        return found | ({f"{V1}trainer_mode": "sync"} if f"{V1}trainer_mode" in settings else {})
    name = "colocate_async" if mode.colocate else "separate_async"
    found |= {"trainer.use_v1": "True"} if "trainer.use_v1" in settings else {}
    found |= {
        f"{V1}trainer_mode": name,
        f"{V1}{name}.num_warmup_batches": str(mode.staleness),
    }
    if keys.program_of(settings) == "one_step_off":
        found |= {THRESHOLD: str(mode.staleness + 1), STRATEGY: "wait"}
    return found | ({} if mode.colocate else {f"{V1}{name}.parameter_sync_step": str(job.mini_batches)})


def _trainer_changes(settings: Settings, job: Job, wanted: Trainer) -> Changes:
    given = job.deployment.trainer
    found = jobs.changed_fields(given, wanted, {"tokens_per_gpu": f"{ACTOR}ppo_max_token_len_per_gpu"})
    if job.fsdp:
        sizes = [("cp", key) for key in [key for key in keys.ULYSSES if key in settings] or keys.ULYSSES[:1]]
    else:
        sizes = [(name, MEGATRON + key) for name, key in keys.SIZES.items()]
    for name, key in sizes:
        found |= jobs.changed_fields(given, wanted, {name: key})
    for key, value in list(found.items()):  # The reference model shares the actor's process groups.
        if (twin := key.replace(".actor.", ".ref.")) in settings:
            found[twin] = value
    if wanted.cp < given.cp and wanted.tokens_per_gpu:
        # The longest sequence must still fit in the log-prob passes' token budgets.
        limits = (f"{section}log_prob_max_token_len_per_gpu" for section in (keys.REFERENCE, ROLLOUT))
        for key in (each for each in limits if each in settings):
            if settings.count(key, most=10 * jobs.MAX_TOKENS) * wanted.cp < job.max_model_len:
                found[key] = str(wanted.tokens_per_gpu)
    if wanted.recompute == given.recompute:
        return found
    if job.fsdp:
        return found | {f"{MODEL}enable_gradient_checkpointing": str(wanted.recompute == "full")}
    if wanted.recompute == "none":
        return found | {f"{RECOMPUTE}granularity": "null"}
    values = {"granularity": "full", "method": "uniform", "num_layers": "1"}
    return found | {RECOMPUTE + key: value for key, value in values.items()}
