"""Parsing and editing of configs for EasyR1, a verl fork with its own keys.

Keys and defaults follow its `config.py` files as of July 2026.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from libra.frameworks import dialect
from libra.frameworks import job as jobs
from libra.frameworks.fitted import verl_costs, verl_host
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
from libra.frameworks.settings import Changes, Release, Settings, holding
from libra.frameworks.unmodelled import Topic

NAME: str = "easyr1"
_ACTOR: Final = "worker.actor."
_CRITIC: Final = "worker.critic."
_ROLLOUT: Final = "worker.rollout."
MODEL_KEY: str = f"{_ACTOR}model.model_path"
CLUSTER_KEYS: tuple[str, str] = ("trainer.nnodes", "trainer.n_gpus_per_node")
NOT_MODELLED: dict[Topic, str] = {
    Topic.VALIDATION: r"^trainer\.(val|test)_freq=",
    Topic.CHECKPOINTS: r"^trainer\.save_freq=",
    Topic.IMAGES: r"rollout\.limit_images=|model\.model_path=.*[-_]vl",
    Topic.FIXED_LENGTH: r"rollout\.ignore_eos=",
    Topic.LOADING_OPTIONS: r"\.fsdp\.|use_torch_compile|enable_chunked_prefill|"
    r"optim\.strategy=\w+16",
}
DIALECT: dialect.Dialect = dialect.Dialect(
    title="EasyR1",
    profile="verl",
    program=r"(.*/)?verl[./]trainer[./]main(\.py)?",
    mark=r"worker\.(actor|rollout)\.\S+=.*",
    yaml_mark=r"worker\.(actor|rollout)\..*",
    config_keys=("config",),
    harmless=r"seed$|trust_remote_code|tokenizer|\.optim\.|^worker\.(reward|critic|ref|hybrid_engine)|"
    r"^data\.(\w+_(files|key|dir|fps|pixels|prompt|template)$|val_|shuffle|filter_overlong|mini_rollout)|"
    r"^algorithm\.(gamma|lam|kl_|filter_)|^trainer\.(\w+_(name|path)$|logger|val_|save_|total_ep|critic_warmup|"
    r"max_try|find_last|ray_)|\.actor\.(clip_|max_grad|loss_|tau_|kl_|use_kl|disable_kl|strategy|"
    r"global_batch_size_per|model\.(freeze_vision|override|lora))|\.rollout\.(top_[pk]|disable_|val_override|"
    r"(prompt|response)_length|max_model_len|name$|dtype$)",
    sizes={
        "data.rollout_batch_size": dialect.BATCH,
        f"{_ROLLOUT}n": dialect.SAMPLES,
        "data.max_response_length": dialect.RESPONSE,
        "algorithm.adv_estimator": dialect.ALGORITHM,
        MODEL_KEY: dialect.MODEL,
    },
)
_ENGINE_KEYS: Final = {
    "tp": f"{_ROLLOUT}tensor_parallel_size",
    "memory_share": f"{_ROLLOUT}gpu_memory_utilization",
    "eager": f"{_ROLLOUT}enforce_eager",
}
_ULYSSES: Final = (f"{_ACTOR}ulysses_size", f"{_ACTOR}ulysses_sequence_parallel_size")
_LEARNING: Final = {
    "data": "data.train_files",
    "lr": f"{_ACTOR}optim.lr",
    "temperature": f"{_ROLLOUT}temperature",
}
_OFFLOADING: Final = {"offload_params": "weights", "offload_optimizer": "optimizer", **jobs.OFFLOADING}
_RECOMPUTE: Final = "model.enable_gradient_checkpointing"


def release(settings: Settings, folders: Sequence[Path], version: tuple[int, int] | None) -> Release:
    """Return the only supported EasyR1 release, raising `UserError` if `version` is given."""
    return jobs.only_release("EasyR1", version)


def read(settings: Settings) -> Job:
    """Parse EasyR1 settings into a job, raising `UserError` if they are invalid."""
    prompts, n_samples = settings.count("data.rollout_batch_size", 512), settings.count(f"{_ROLLOUT}n", 1)
    response = settings.count("data.max_response_length", 512, jobs.MAX_TOKENS)
    longest = settings.count("data.max_prompt_length", 512, jobs.MAX_TOKENS) + response
    per_node = settings.count("trainer.n_gpus_per_node", 8, jobs.MAX_GPUS)
    num_gpus = per_node * settings.count("trainer.nnodes", 1, jobs.MAX_GPUS)
    update, forward = _micro_batches(settings, _ACTOR, longest)
    trainer = Trainer(
        cp=max(map(settings.parallel_size, _ULYSSES)),
        recompute="full" if settings.flag(_ACTOR + _RECOMPUTE, True) else "none",
        tokens_per_gpu=update.tokens,
    )
    engines = Engines(
        settings.count(_ENGINE_KEYS["tp"], 2, jobs.MAX_GPUS),
        settings.number(_ENGINE_KEYS["memory_share"], 0.6, 1),
        settings.count(f"{_ROLLOUT}max_num_seqs", 0, 65_536) or 1024,
        settings.flag(_ENGINE_KEYS["eager"]),
    )
    estimator, swapped = settings.text("algorithm.adv_estimator", "grpo"), _offloaded(settings, _ACTOR)
    filters = settings.flag("algorithm.online_filtering")
    is_unpadded = settings.flag(f"{_ACTOR}padding_free", True)
    job = Job(
        model=settings.peek(MODEL_KEY),
        batch_size=prompts * n_samples,
        n_samples=n_samples,
        mini_batches=max(1, prompts // settings.count(f"{_ACTOR}global_batch_size", 256)),
        max_new_tokens=response,
        max_model_len=longest,
        total_steps=settings.count("trainer.max_steps", 0, jobs.MAX_STEPS),
        gpus_per_node=per_node,
        deployment=Deployment(Mode(True), num_gpus, num_gpus, trainer, engines),
        fsdp=True,
        micro_batch_size=update.samples,
        fixed=frozenset({"tp", "pp", "ep", "cp", "tokens_per_gpu", "max_num_seqs"}),
        stays_on_gpu=len(swapped) < 2,
        cost_settings=_cost_settings(settings),
        learning=jobs.learning_settings(settings, _LEARNING, lr=1e-6),
        objective=_objective(settings, estimator),
        algorithm=estimator,
        turns=Turns(settings.own_turns() or 1),
        logprob_batch=forward,
        reference_batch=forward,
        padded=not is_unpadded,
        epochs=settings.count(f"{_ACTOR}ppo_epochs", 0, 100) or 1,
        critic=_critic(settings, longest) if estimator == "gae" else None,
        generated=settings.count("data.mini_rollout_batch_size", 0) * n_samples if filters else 0,
        filters=filters,
        switches={} if is_unpadded else {jobs.UNPADDED: {f"{_ACTOR}padding_free": "True"}},
        swapped=swapped,
        host=verl_host(),
        peak_includes_engines=True,
    )
    return jobs.checked(job, settings, "data.rollout_batch_size", "trainer.nnodes")


def _micro_batches(settings: Settings, section: str, longest: int) -> tuple[MicroBatch, MicroBatch]:
    """Return the micro-batch sizes for the update and for forward-only passes.

    If the config lacks `dynamic_batching`, assume an older EasyR1 with fixed sample counts.
    """
    update = settings.count(f"{section}micro_batch_size_per_device_for_update", 4)
    forward = settings.count(f"{section}micro_batch_size_per_device_for_experience", 16)
    if settings.flag(f"{section}dynamic_batching", f"{_ACTOR}dynamic_batching" in settings):
        return MicroBatch(tokens=update * longest), MicroBatch(tokens=forward * longest)
    return MicroBatch(update), MicroBatch(forward)


def _offloaded(settings: Settings, section: str) -> frozenset[str]:
    return frozenset(part for name, part in _OFFLOADING.items() if settings.flag(f"{section}offload.{name}"))


def _critic(settings: Settings, longest: int) -> Scorer:
    update, forward = _micro_batches(settings, _CRITIC, longest)
    return Scorer(
        settings.peek(f"{_CRITIC}model.model_path"),
        forward,
        update,
        not settings.flag(f"{_CRITIC}padding_free"),
        settings.flag(_CRITIC + _RECOMPUTE, True),
        settings.parallel_size(f"{_CRITIC}ulysses_size"),
        len(_offloaded(settings, _CRITIC)) == 2,
    )


def _cost_settings(settings: Settings) -> dict[str, Any]:
    lora = f"{_ACTOR}model.lora."
    return {
        **verl_costs(minor=5, fsdp=True),
        "trainer.reference_model": not settings.flag("algorithm.disable_kl"),
        "cost.train.recompute_logprobs": True,
        "cost.rollout.expert_parallel": False,
        jobs.BATCHED_TOKENS: settings.count(f"{_ROLLOUT}max_num_batched_tokens", 8192, jobs.MAX_TOKENS),
        **jobs.lora_settings(
            rank := settings.count(f"{lora}rank", 0, 512),
            settings.peek(f"{lora}target_modules"),
            rank and settings.number(f"{lora}alpha", 64),
        ),
    }


def _objective(settings: Settings, estimator: str) -> Algorithm:
    loss, in_loss = settings.peek(f"{_ACTOR}loss_type") or "default", settings.flag("algorithm.use_kl_loss")
    kl_coef = (
        0.0 if settings.flag("algorithm.disable_kl") else coefficient(settings, "algorithm.kl_coef", 0.001)
    )
    omitted = {
        "the KL penalty in the reward": kl_coef and not in_loss,
        "dual clipping": loss != "cispo",
        "the discount": "reinforce" in estimator and coefficient(settings, "algorithm.gamma", 1) != 1,
    }
    return Algorithm(
        estimator,
        loss,
        clip=(
            coefficient(settings, f"{_ACTOR}clip_ratio_low", 0.2),
            coefficient(settings, f"{_ACTOR}clip_ratio_high", 0.3),
        ),
        per_token=settings.peek(f"{_ACTOR}loss_avg_mode") != "seq",
        kl_coef=kl_coef if in_loss else 0.0,
        omitted=holding(omitted),
    )


def refusals(settings: Settings, job: Job) -> list[str]:
    """Return a message for each EasyR1 assertion that the settings would fail."""
    dp = max(1, job.deployment.train_gpus // job.deployment.trainer.cp)
    micro = settings.count(f"{_ACTOR}micro_batch_size_per_device_for_update", 4)
    is_uneven = job.batch_size // job.mini_batches % (dp * micro)
    return ["a mini-batch must divide into each rank's micro-batches"] if is_uneven else []


def modes(settings: Settings, job: Job, staleness: float) -> list[Mode]:
    """Return the rollout/training scheduling modes that EasyR1 supports at this staleness bound."""
    return [] if staleness else [Mode(True)]


def changes(settings: Settings, job: Job, wanted: Deployment) -> Changes:
    """Return the config changes that give the job the GPU layout and settings in `wanted`."""
    given, found = job.deployment, jobs.changed_fields(job.deployment.engines, wanted.engines, _ENGINE_KEYS)
    if wanted.train_gpus != given.train_gpus:
        nodes, each = jobs.nodes_of(wanted.train_gpus, job.gpus_per_node)
        found |= {"trainer.nnodes": str(nodes), "trainer.n_gpus_per_node": str(each)}
    if wanted.trainer.recompute != given.trainer.recompute:
        found[_ACTOR + _RECOMPUTE] = str(wanted.trainer.recompute == "full")
    return found
