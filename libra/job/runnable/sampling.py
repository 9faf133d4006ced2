"""Checks that a job's sampling settings are consistent with its training loss."""

from typing import Final

from libra.config.executor.engines import EnginesConfig
from libra.config.executor.sampling import SamplingConfig
from libra.config.executor.trainer import GrpoConfig
from libra.core.errors import UserError

_TEMPERATURES: Final = (0.01, 2.0)
"""The temperature range that vLLM supports. It silently clamps lower values and rejects higher ones."""
PROCESSED_LOGPROBS: Final = ("--logprobs-mode", "processed_logprobs")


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
