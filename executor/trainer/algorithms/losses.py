"""Policy losses, each returning one value per trained token of a packed micro-batch.

The caller applies the importance weight, adds the KL term and averages (`executor.trainer.common.loss`).
"""

import functools
import sys
from collections.abc import Callable
from typing import Any, Final

import torch
from torch import Tensor

from executor.trainer.algorithms.plugin import Plugin
from libra.config.executor.trainer import GrpoConfig
from libra.core.errors import UserError

SequenceMean = Callable[[Tensor], Tensor]
"""A function that replaces each token's value with its sequence's mean, even if the sequence spans ranks."""
_MAX_LOG_RATIO: Final = 20.0
"""The clamp on log-ratios, so that one bad token cannot make the update infinite."""
_LOSS_ARGUMENTS: Final[tuple[str, ...]] = (
    "logprobs",
    "old_logprobs",
    "advantages",
    "clip",
    "clip_high",
    "sequence_mean",
)

failures: Final[list[str]] = []
"""The errors from a custom loss on this rank. Raising them immediately would leave other ranks waiting in a
collective.
"""


def bounded_exp(log_ratio: Tensor) -> Tensor:
    """Exponentiate a log-ratio, clamped so that the result is finite and positive."""
    return log_ratio.clamp(-_MAX_LOG_RATIO, _MAX_LOG_RATIO).exp()


def policy_loss(
    config: GrpoConfig, logprobs: Tensor, old: Tensor, advantages: Tensor, sequence_mean: SequenceMean
) -> tuple[Tensor, Tensor]:
    """Return the per-token loss and a mask of clipped tokens. A failing custom loss yields NaN."""
    low, high = config.clip, config.clip if config.clip_high is None else config.clip_high
    log_ratio = logprobs - old
    if config.loss == "cispo":  # arXiv:2506.13585
        ratio = bounded_exp(log_ratio.detach())
        weight = ratio.clamp(1 - low, 1 + high)
        return -weight * advantages * logprobs, weight != ratio
    if config.loss == "gspo":  # The token-level form of arXiv:2507.18071, with the same value and gradient.
        log_ratio = sequence_mean(log_ratio.detach()) + (logprobs - logprobs.detach())
    elif config.loss != "clipped":
        given: dict[str, Any] = dict(
            zip(_LOSS_ARGUMENTS, (logprobs, old, advantages, low, high, sequence_mean), strict=True)
        )
        return _custom_loss(load_loss(config.loss), given), torch.zeros_like(old, dtype=torch.bool)
    ratio = bounded_exp(log_ratio)
    plain, clipped = ratio * advantages, ratio.clamp(1 - low, 1 + high) * advantages
    return -torch.minimum(plain, clipped), clipped < plain


@functools.cache
def load_loss(name: str) -> Plugin:
    """Load a user-defined loss function, raising UserError if it is invalid."""
    return Plugin("loss", name, _LOSS_ARGUMENTS)


def _custom_loss(plugin: Plugin, given: dict[str, Any]) -> Tensor:
    logprobs: Tensor = given["logprobs"]
    try:
        # Pass copies, so that in-place edits cannot affect the metrics or the KL term.
        loss = plugin(
            **{name: each.clone() if torch.is_tensor(each) else each for name, each in given.items()}
        )
        if not isinstance(loss, Tensor) or loss.shape != logprobs.shape:
            found = f"shape {list(loss.shape)}" if isinstance(loss, Tensor) else f"a {type(loss).__name__}"
            raise plugin.error(
                f"returned {found} for {len(logprobs)} tokens; return a tensor with a loss for each"
            )
        if logprobs.requires_grad and not loss.requires_grad:
            raise plugin.error("returned a loss without a gradient; compute it from logprobs, in torch")
    except UserError as error:
        if len(logprobs) and not failures:  # An empty micro-batch has no loss to get wrong.
            failures.append(str(error))
            sys.stderr.write(f"{error}\n")
        return logprobs + torch.nan
    return loss
