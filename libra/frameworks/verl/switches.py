"""Detection of optimizations, such as dynamic batching, that a verl job could still enable."""

from dataclasses import replace

from libra.frameworks import job as jobs
from libra.frameworks.job import Job
from libra.frameworks.settings import Changes, Settings
from libra.frameworks.verl.keys import ACTOR, MEGATRON, MODEL, REFERENCE, ROLLOUT
from libra.frameworks.verl.versions import has_engine_workers, minor_of


def with_switches(job: Job, settings: Settings, strategy: str) -> Job:
    """Return the job with `switches` listing optimizations it could enable, such as dynamic batching.

    Also fill in the job fields needed to predict their effect.
    """
    is_flash = settings.setting(f"{MODEL}override_config.attn_implementation") not in ("sdpa", "eager")
    offloads = settings.peek(f"{REFERENCE}megatron.param_offload").lower() == "true"
    if minor_of(settings) >= 7 and not settings.peek(f"{REFERENCE}megatron.param_offload"):
        offloads = "weights" in job.swapped
    switches: dict[str, Changes] = {}
    if strategy == "fsdp" or (strategy == "megatron" and minor_of(settings) >= 5):
        switches = _batching(job, settings, can_pack=is_flash) | _offloading(job, settings)
    return replace(
        job,
        switches=switches,
        fixed=job.fixed if is_flash else job.fixed | {"tokens_per_gpu"},
        reweighting=_reweighting(job, settings),
        reference_stays=strategy == "megatron" and not offloads,
        bf16_state=job.fsdp and settings.setting(f"{ACTOR}fsdp_config.model_dtype") in ("bf16", "bfloat16"),
        dense_attention=job.fsdp and not (is_flash or job.padded),
    )


def _reweighting(job: Job, settings: Settings) -> tuple[int, int]:
    """Return how micro-batching skews token loss weights, for (fixed-size, token-budget) micro-batches.

    A token's weight is its micro-batch's samples per token raised to the returned power, so 0 means no skew.

    Before verl 0.8, the loss is averaged per micro-batch. FSDP weights these averages by sample count, and
    Megatron weights them equally.
    """
    if has_engine_workers(settings):
        return 0, 0
    by_token = int(settings.setting(f"{ACTOR}loss_agg_mode") in ("", "token-mean"))
    return by_token, by_token - (not job.fsdp)


def _batching(job: Job, settings: Settings, *, can_pack: bool) -> dict[str, Changes]:
    found: dict[str, Changes] = {}
    passes = {ROLLOUT: job.logprob_batch} if job.priced["cost.train.recompute_logprobs"] else {}
    passes |= {REFERENCE: job.reference_batch} if job.priced["trainer.reference_model"] else {}
    if not job.deployment.trainer.tokens_per_gpu:
        size = (
            {f"{ACTOR}ppo_micro_batch_size": "null"} if settings.peek(f"{ACTOR}ppo_micro_batch_size") else {}
        )
        found |= {
            name: {**size, f"{ACTOR}ppo_micro_batch_size_per_gpu": str(factor * job.micro_batch_size)}
            for name, factor in jobs.LARGER.items()
        }
    unpadding = (f"{ACTOR}use_remove_padding", f"{MEGATRON}use_remove_padding")
    if not can_pack or any(settings.peek(key).lower() == "false" for key in unpadding):
        return found
    sections = [MODEL] * job.padded + ["critic.model."] * bool(job.critic and job.critic.padded)
    if sections:
        found[jobs.UNPADDED] = {f"{each}use_remove_padding": "True" for each in sections}
    if not job.deployment.trainer.tokens_per_gpu:
        found[jobs.DYNAMIC] = {f"{ACTOR}use_dynamic_bsz": "True"}
        if not settings.peek(f"{ACTOR}ppo_max_token_len_per_gpu"):
            found[jobs.DYNAMIC][f"{ACTOR}ppo_max_token_len_per_gpu"] = str(job.max_model_len)
    if static := [section for section, batch in passes.items() if batch and not batch.tokens]:
        values = {"use_dynamic_bsz": "True", "max_token_len_per_gpu": str(max(job.max_model_len, 8192))}
        found[jobs.DYNAMIC_PASSES] = {
            f"{each}log_prob_{key}": values[key] for each in static for key in values
        }
    if minor_of(settings) >= 4 and not settings.is_on(key := f"{MODEL}use_fused_kernels"):
        found[jobs.FUSED] = {key: "True"}
    return found


def _offloading(job: Job, settings: Settings) -> dict[str, Changes]:
    section = f"{ACTOR}fsdp_config." if job.fsdp else MEGATRON
    keys = [f"{section}{part}_offload" for part in ("param", "optimizer", *["grad"] * (not job.fsdp))]
    if len(job.swapped) == 2:
        return {jobs.RESIDENT: {key: "False" for key in keys if settings.is_on(key)}}
    if not job.fsdp and job.priced["trainer.reference_model"]:
        keys.append(f"{REFERENCE}megatron.param_offload")
    return {jobs.OFFLOADED: {key: "True" for key in keys if not settings.is_on(key)}}
