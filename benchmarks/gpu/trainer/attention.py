"""One layer's attention over a micro-batch, by each of the trainer's paths. Import it after joining the ranks."""

# pyright: reportMissingImports=false

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor

from benchmarks.gpu.trainer.measuring import both_passes
from executor.trainer.batch import Sample
from executor.trainer.mcore.attention import FlashAttention
from executor.trainer.mcore.grpo import sequences_of
from executor.trainer.mcore.kernels.head_exchange import heads_of_a_rank
from executor.trainer.mcore.kernels.schedule import Schedule
from executor.trainer.mcore.layers import custom_attention
from executor.trainer.models.shape import ModelShape
from executor.trainer.packing import Packer


def paths_of(
    shape: ModelShape, kernel: Any, lengths: Sequence[int], prompt_tokens: int = 1, cp_size: int = 1
) -> dict[str, Callable[[], list[Tensor]]]:
    """Return the forward and backward pass of `plain`, and with a `kernel` those of `custom` and `triton_only`.

    lengths: of trajectories that share their first `prompt_tokens`.
    """
    samples = [
        Sample(i, 0, np.zeros(n, np.int32), np.arange(n) >= prompt_tokens, np.zeros(n, np.float32), 0.0)
        for i, n in enumerate(lengths)
    ]
    packer, ones = Packer(10**6, cp_size=cp_size, share_prompts=prompt_tokens > 1), np.ones(len(samples))
    (batch,) = packer.pack(samples, 0, min(1, cp_size - 1), ones, ones)
    sequences, count, size = sequences_of(batch), len(batch.tokens), shape.head_dim
    paths = {"plain": partial(FlashAttention().packed, sequences=sequences)}
    if kernel is not None:
        kv_heads, group = heads_of_a_rank(shape.num_kv_heads, shape.num_heads // shape.num_kv_heads, cp_size)
        no_long = Schedule(batch.runs, (count * cp_size, kv_heads * group, size), kv_heads, max(lengths) * 2)
        paths["custom"] = partial(custom_attention, kernel, sequences=sequences)
        paths["triton_only"] = partial(
            custom_attention, kernel, sequences=replace(sequences, schedule=no_long)
        )
    sizes = [(count, heads, size) for heads in (shape.num_heads, shape.num_kv_heads, shape.num_kv_heads)]
    return {name: _warmed(both_passes(path, sizes)) for name, path in paths.items()}


def _warmed(run: Callable[[], list[Tensor]]) -> Callable[[], list[Tensor]]:
    run()  # It builds cuDNN's plans, and draws the same gradient of the output for each path.
    return run
