"""Translation of a new deployment into verl config changes, and checks of verl's assertions."""

from dataclasses import replace

from libra.frameworks import job as jobs
from libra.frameworks.graphs import graph_changes
from libra.frameworks.job import Deployment, Job, Mode, Trainer
from libra.frameworks.settings import ENTRY, Changes, Settings, holding
from libra.frameworks.verl import deployment, keys
from libra.frameworks.verl.keys import ACTOR, MEGATRON, MODEL, RECOMPUTE, ROLLOUT, V1


def refusals(settings: Settings, job: Job) -> list[str]:
    """Return a message for each of verl's own assertions that these settings would fail."""
    setup, trainer, engines = job.deployment, job.deployment.trainer, job.deployment.engines
    dp = max(1, setup.train_gpus // (trainer.tp * trainer.pp * trainer.cp))
    mini, is_static = job.turns.mini_batch or job.batch_size // job.mini_batches, not trainer.tokens_per_gpu
    passes = (job.logprob_batch, job.reference_batch if job.priced["trainer.reference_model"] else None)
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
        and engines.max_num_seqs > job.priced[jobs.BATCHED_TOKENS],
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
    offered = (deployment.sampled_mode(settings, staleness, colocate=each) for each in placements)
    return [mode for mode in offered if not deployment.exceeds_age_limit(mode)]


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
    found[keys.BYPASS] = str(not job.priced["cost.train.recompute_logprobs"])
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
        found |= {deployment.THRESHOLD: str(mode.staleness + 1), deployment.STRATEGY: "wait"}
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
