"""Attention for one long sequence with cuDNN, which beats the Triton kernels at such lengths.

In torch, cuDNN's causal mask needs as many queries as keys. A prompt shared between sequences supplies only
keys and values, so its queries are filled with zeros. Padded inputs are rebuilt in the backward pass to save
memory.
"""

from typing import Any

import torch
from torch import Tensor

from executor.trainer.mcore.attention import cudnn_padding
from executor.trainer.packing import Run

_ATEN: Any = torch.ops.aten


def forward(run: Run, query: Tensor, key: Tensor, value: Tensor, output: Tensor, scale: float) -> Any:
    """Write one sequence's cuDNN attention into `output`, and return the state for `backward`.

    All tensors are [n, heads, d].
    """
    inputs = (_padded(run, query), _padded(run, key, prompt=True), _padded(run, value, prompt=True))
    # Call the operator behind `scaled_dot_product_attention`, which would save its inputs.
    found, *state = _ATEN._scaled_dot_product_cudnn_attention(*inputs, None, True, 0.0, True, scale=scale)
    output[run.first : run.end] = _rows(found)[run.prompt_tokens : run.num_keys]
    return state


def backward(
    run: Run, state: Any, tensors: tuple[Tensor, ...], gradients: tuple[Tensor, ...], scale: float
) -> None:
    """Write one sequence's query gradient, and accumulate its key and value gradients.

    Args:
        tensors: The query, key, value, output and output gradient.
        gradients: The query, key and value gradient buffers.
    """
    query, key, value, output, d_output = tensors
    log_sums, query_ends, key_ends, most_queries, most_keys, seed, offset = state[:7]
    inputs = (_padded(run, query), _padded(run, key, prompt=True), _padded(run, value, prompt=True))
    results = (_padded(run, output), log_sums, seed, offset)
    bounds = (query_ends, key_ends, most_queries, most_keys)
    found = _ATEN._scaled_dot_product_cudnn_attention_backward(
        _padded(run, d_output), *inputs, *results, None, *bounds, 0.0, True, scale=scale
    )
    own = slice(run.prompt_tokens, run.num_keys)
    gradients[0][run.first : run.end] = _rows(found[0])[own]
    for total, part in zip(gradients[1:], map(_rows, found[1:]), strict=True):
        total[run.first : run.end].add_(part[own])
        total[run.prompt_first : run.prompt_end].add_(part[: run.prompt_tokens])


def _padded(run: Run, tensor: Tensor, prompt: bool = False) -> Tensor:
    """Return a sequence's rows as [1, heads, length, d], zero-padded to a rounded length for cuDNN.

    If the sequence shares a prompt with others, the prompt's rows come first. They are zeroed unless `prompt`
    is true.
    """
    rows, extra = tensor[run.first : run.end], cudnn_padding(run.num_keys)
    if run.prompt_tokens or extra:
        before = tensor[run.prompt_first : run.prompt_end]
        after = tensor.new_zeros(extra, *tensor.shape[1:])
        rows = torch.cat([before if prompt else torch.zeros_like(before), rows, after])
    return rows.unsqueeze(0).transpose(1, 2)


def _rows(batched: Tensor) -> Tensor:
    return batched[0].transpose(0, 1)
