"""Compare a trainer's step with transformers in float32, one trajectory at a time."""

# pyright: reportMissingImports=false

from typing import Any, Final

import numpy as np

from executor.trainer.batch import Sample, StepPlan

_MAX_LOGPROB_ERROR: Final = 0.05
_MAX_GRADIENT_ERROR: Final = 0.1
"""bfloat16 against float32: the mean over tokens, and the distance of the gradients over their length."""


def compared(trainer: Any, gradients: dict[str, Any], plain: Any, step: StepPlan) -> dict[str, Any]:
    """Return the errors of the trainer's log-probs and of its `gradients` of `step`, and whether they pass."""
    plain.to(next(iter(gradients.values())).device)
    errors = []
    for sample, found, scale in zip(
        step.samples, trainer.logprobs(step.samples), step.advantages * step.weights, strict=True
    ):
        errors.append(np.abs(found[1:] - add_gradients(plain, sample, scale)))
    gradient_error, _ = gradient_errors(gradients, plain)
    logprob_error = float(np.concatenate(errors).mean())
    return {
        "passed": logprob_error <= _MAX_LOGPROB_ERROR and gradient_error <= _MAX_GRADIENT_ERROR,
        "logprob_error": round(logprob_error, 5),
        "gradient_error": round(gradient_error, 5),
    }


def add_gradients(plain: Any, sample: Sample, scale: float) -> Any:
    """Add the gradient of the trained tokens' loss times `scale`. Returns the log-probs after the first token."""
    import torch

    tokens = torch.from_numpy(sample.tokens).long().to(plain.device)
    trained = torch.from_numpy(sample.loss_mask).to(plain.device)
    logits = plain(tokens[None], use_cache=False).logits[0, :-1]
    losses = torch.nn.functional.cross_entropy(logits, tokens[1:], reduction="none")
    ((losses * trained[1:]).sum() * scale).backward()
    return -losses.detach().cpu().numpy()


def gradient_errors(gradients: dict[str, Any], plain: Any) -> tuple[float, float]:
    """Return the relative distance of `gradients` from those of `plain`: over all weights, and of the worst one."""
    import torch

    # transformers stacks experts under other names than Megatron; their gradients reach the layers below them.
    pairs = [(gradients[key], weight.grad) for key, weight in plain.named_parameters() if key in gradients]
    distances = torch.stack([(found - wanted).norm() for found, wanted in pairs])
    lengths = torch.stack([wanted.norm() for _, wanted in pairs])
    return float(distances.norm() / lengths.norm()), float((distances / lengths).max())
