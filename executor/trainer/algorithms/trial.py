"""A smoke test of a user-defined advantage estimator and loss on a small batch.

Usage: `python -m executor.trainer.algorithms.trial GRPO_JSON SIZE`, where SIZE is the group size. The last
line of output is JSON with either `error` or `notes`.
"""

import importlib.util
import json
import pickle
import sys
from dataclasses import replace

import numpy as np

from executor.trainer.algorithms.advantages import estimate
from libra.config.executor.trainer import ESTIMATORS, LOSSES, GrpoConfig
from libra.core.errors import UserError

_TOKENS, _SEQUENCES = 5, 4


def _try_estimator(name: str, size: int) -> str:
    rng = np.random.default_rng(0)
    rewards, lengths = rng.uniform(size=2 * size), rng.integers(1, 50, 2 * size)
    estimate(name, rewards, np.repeat(np.arange(2), size), lengths, False)
    return f"ok: {name} ran on 2 groups of {size}"


def _try_loss(config: GrpoConfig) -> str:
    if importlib.util.find_spec("torch") is None:
        return f"skipped: {config.loss} needs torch, which {sys.executable} lacks"
    import torch

    from executor.trainer.algorithms import losses

    plugin, generator = losses.load_loss(config.loss), torch.Generator().manual_seed(0)
    logprobs = (-3 * torch.rand(_SEQUENCES * _TOKENS, generator=generator)).requires_grad_()
    advantages = torch.linspace(-1, 1, _SEQUENCES).repeat_interleave(_TOKENS)
    can_drift = config.mini_batches > 1 or not config.recompute_logprobs
    old = logprobs.detach() + can_drift * torch.randn(len(logprobs), generator=generator)

    def sequence_mean(values: torch.Tensor) -> torch.Tensor:
        return values.view(_SEQUENCES, _TOKENS).mean(1).repeat_interleave(_TOKENS)

    gradients = []
    for each in (config, replace(config, loss="clipped", clip=min(config.clip, 0.99))):
        loss = losses.policy_loss(each, logprobs, old, advantages, sequence_mean)[0].sum()
        if losses.failures:
            raise UserError(losses.failures[0])
        gradients.append(torch.autograd.grad(loss, logprobs)[0])
        if not (loss.isfinite() and gradients[-1].isfinite().all()):
            raise plugin.error("gave a loss or gradient that is not finite; fix it, and run again")
    if torch.allclose(*gradients):
        why = "" if can_drift else ", because with one mini-batch every ratio is 1"
        return f"warning: {config.loss} gave the same gradient as the default loss{why}"
    return f"ok: {config.loss} ran on {len(logprobs)} tokens"


def _run_trial(config: GrpoConfig, size: int) -> dict[str, object]:
    try:
        notes = [] if config.advantage in ESTIMATORS else [_try_estimator(config.advantage, size)]
        return {"notes": notes if config.loss in LOSSES else [*notes, _try_loss(config)]}
    except UserError as error:
        return {"error": str(error), "pickled": pickle.dumps(UserError(error)).hex()}


if __name__ == "__main__":
    sys.stdout.write(f"\n{json.dumps(_run_trial(GrpoConfig(**json.loads(sys.argv[1])), int(sys.argv[2])))}\n")
