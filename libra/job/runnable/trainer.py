"""Checks that the executor's trainer can train a job's model with its settings."""

from libra.config.executor.engines import EnginesConfig
from libra.config.executor.trainer import GrpoConfig, TrainerConfig
from libra.core.errors import UserError
from libra.cost.hardware import Model
from libra.job.deriving.algorithm import traits_of
from libra.job.resolved import Resolved
from libra.job.runnable.vllm import Installed, has_own_worker_extension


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
