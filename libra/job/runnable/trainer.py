"""Checks that the executor's trainer can train a job's model with its settings."""

from typing import Final

from libra.config.executor.block import EnginesConfig, SamplingConfig
from libra.config.executor.trainer import GrpoConfig, TrainerConfig
from libra.core.errors import UserError
from libra.cost.hardware import Model
from libra.job.deriving.trainer import traits_of
from libra.job.resolved import Resolved
from libra.job.runnable.vllm import Installed, has_own_worker_extension

_TEMPERATURES: Final = (0.01, 2.0)
"""The temperature range that vLLM supports. It silently clamps lower values and rejects higher ones."""
PROCESSED_LOGPROBS: Final = ("--logprobs-mode", "processed_logprobs")


def check_trainable(model: Model, *, fsdp: bool) -> None:
    """Raise UserError unless the training backend supports the model's precision and architecture."""
    key = "executor.model_path"
    if (model.weight_dtype, model.kv_dtype) != ("bf16", "bf16"):
        raise UserError(
            f"the executor cannot train {model.name} in this precision; use its bfloat16 release", key=key
        )
    if model.layers and not fsdp:
        raise UserError(f"Megatron's backend cannot train {model.name}; set trainer.fsdp: true", key=key)


def check_seed(resolved: Resolved) -> None:
    """Raise UserError if the trainer's seed conflicts with the experiment's seed."""
    own, shared = resolved.executor.trainer.seed, resolved.experiment.seed
    if own not in (0, shared):
        raise UserError(f"{own}, but seed is {shared}; give it once", key="executor.trainer.seed")


def check_longest_trajectory(resolved: Resolved) -> None:
    """Raise UserError if the trainer's maximum sequence length is below the engines' `max_model_len`."""
    accepted = resolved.executor.trainer.max_seq_length_tokens
    longest = resolved.experiment.heterogeneous_rollout.max_model_len
    if accepted < longest:
        raise UserError(
            f"trajectories may reach {longest} tokens, the trainer takes {accepted}; raise it, or leave it out",
            key="executor.trainer.max_seq_length_tokens",
        )


def check_routing_replay(config: TrainerConfig, model: Model) -> None:
    """Raise UserError if MoE routing replay is enabled with FSDP, a dense model or shared prompts."""
    if config.routing_replay and config.fsdp:
        raise UserError(
            "true, which the FSDP backend does not implement; set it to false",
            key="executor.trainer.routing_replay",
        )
    if config.routing_replay and not model.num_experts:
        raise UserError(
            "true, but the model is dense and has no routing to replay; set it to false",
            key="executor.trainer.routing_replay",
        )
    if config.routing_replay and config.share_prompts:
        raise UserError(
            "true, but with routing_replay each trajectory has its own experts for the prompt, so one pass "
            "over it would change the gradient; set one of them to false",
            key="trainer.share_prompts",
        )


def check_group_size(grpo: GrpoConfig, group_size: int) -> None:
    """Raise UserError if prompt groups are too small for the advantage estimator.

    If `grpo.advantage` refers to a user's file, the caller must have made its path absolute.
    """
    if group_size < 2 and traits_of(grpo.advantage).skips_equal_rewards:
        raise UserError(
            f"a group of {group_size} has no advantage to learn from; set n_samples to at least 2"
        )


def check_backend_settings(
    trainer: TrainerConfig, engines: EnginesConfig, installed: Installed | None
) -> None:
    """Raise UserError if the engines cannot load LoRA adapters, or `trust_remote_code` is set with Megatron.

    Megatron would not run the model's custom code.
    """
    if trainer.lora and (installed is None or has_own_worker_extension(engines)):
        raise UserError(
            "the engines need Libra's worker extension to load adapters; let Libra start them, without "
            "--worker-extension-cls",
            key="trainer.lora",
        )
    if trainer.trust_remote_code and not trainer.fsdp:
        raise UserError(
            "true, but Megatron runs no such code; set trainer.fsdp: true",
            key="executor.trainer.trust_remote_code",
        )


def check_sampling(sampling: SamplingConfig, engines: EnginesConfig, grpo: GrpoConfig) -> None:
    """Raise UserError if the sampling settings are unsuitable for training.

    A real run always trains, so the loss must match the distribution that tokens are sampled from.
    """
    if sampling.temperature == 0:
        raise UserError(
            "0 makes all samples of a group equal, so there is nothing to learn; set 1",
            key="executor.sampling.temperature",
        )
    lowest, highest = _TEMPERATURES
    if not lowest <= sampling.temperature <= highest:
        raise UserError(
            f"vLLM cannot sample at {sampling.temperature:g}; set a value from {lowest:g} to {highest:g}",
            key="executor.sampling.temperature",
        )
    is_uncorrected = grpo.convention == "trl" and grpo.importance_cap is None and grpo.recompute_logprobs
    for name, neutral in sampling.truncating.items():
        if not is_uncorrected:
            raise UserError(
                f"{getattr(sampling, name):g} truncates the distribution, but the loss uses log-probs over the "
                f"whole vocabulary; set {neutral:g}, or train as TRL does, with executor.trainer.grpo: "
                "{convention: trl, importance_cap: null, recompute_logprobs: true}",
                key=f"executor.sampling.{name}",
            )
    if not sampling.seeded and len(engines.endpoints) > 1:
        raise UserError(
            "false would let external engines with the same seed draw the same samples; set true",
            key="executor.sampling.seeded",
        )
    flags = [arg.replace("_", "-") for arg in engines.extra_args]
    if sampling.temperature != 1 and any(flag.startswith(PROCESSED_LOGPROBS[0]) for flag in flags):
        raise UserError(
            f"{PROCESSED_LOGPROBS[0]} is set by the driver at temperature {sampling.temperature:g}; leave it "
            "out",
            key="executor.engines.extra_args",
        )
