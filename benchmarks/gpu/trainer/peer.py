"""The peer of the phase `train`: transformers with Liger's kernels, on the same packed micro-batches.

It is set up for speed and does less than the trainer: weights, gradients and Adam's state are all bfloat16, and the
loss is plain cross-entropy. On a CPU, where Liger does not run, it is transformers alone.
"""

# pyright: reportMissingImports=false

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
import torch.nn.functional as functional
from torch import Tensor
from transformers import AttentionInterface, AutoConfig, AutoModelForCausalLM

from executor.trainer.packing import Packed
from libra.cost.layers import LoraConfig


def _attention(
    _: Any, query: Tensor, key: Tensor, value: Tensor, *__: Any, **given: Any
) -> tuple[Tensor, None]:
    """One sequence gets PyTorch's fastest kernel; several get FlashAttention's variable-length one."""
    lengths, ends, scale = given["lengths"], given["ends"], given["scaling"]
    if len(lengths) > 1 and query.is_cuda:
        flat = (tensor[0].transpose(0, 1) for tensor in (query, key, value))
        kernel: Any = torch.ops.aten._flash_attention_forward
        return kernel(*flat, ends, ends, max(lengths), max(lengths), 0.0, True, False, scale=scale)[0][
            None
        ], None
    if len(lengths) == 1:
        context = functional.scaled_dot_product_attention(
            query, key, value, is_causal=True, scale=scale, enable_gqa=True
        )
        return context.transpose(1, 2), None
    parts = zip(*(tensor.split(lengths, dim=2) for tensor in (query, key, value)), strict=True)
    alone = [_attention(None, *part, lengths=[0], ends=ends, scaling=scale)[0] for part in parts]
    return torch.cat(alone, dim=1), None


class Peer:
    """config: the model's config.json. `losses`: ways to compute the loss; the caller takes the fastest."""

    def __init__(self, config: dict[str, Any], recompute: bool, lora: LoraConfig | None = None) -> None:
        self._device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
        self.losses: list[Callable[[Tensor, Tensor, Tensor], Tensor]] = [
            lambda head, rows, targets: functional.cross_entropy(
                functional.linear(rows, head).float(), targets
            )
        ]
        if torch.cuda.is_available():
            import liger_kernel.transformers as liger

            getattr(liger, f"apply_liger_kernel_to_{config['model_type']}")()
            plain = liger.LigerCrossEntropyLoss()
            self.losses = [
                lambda head, rows, targets: plain(functional.linear(rows, head), targets),
                liger.LigerFusedLinearCrossEntropyLoss(),
            ]
        AttentionInterface.register("packed", _attention)
        with self._device:
            self._model: Any = AutoModelForCausalLM.from_config(
                AutoConfig.for_model(**config), dtype=torch.bfloat16, attn_implementation="packed"
            ).train()
        if recompute:
            self._model.gradient_checkpointing_enable()
        if lora:
            import peft

            settings = peft.LoraConfig(r=lora.rank, target_modules=list(lora.target_modules) or "all-linear")
            peft.inject_adapter_in_model(settings, self._model)
        trained = [each for each in self._model.parameters() if each.requires_grad]
        self._adam = torch.optim.AdamW(trained, lr=1e-6, fused=True)

    def step(self, micro_batches: list[Packed], loss_of: Callable[[Tensor, Tensor, Tensor], Tensor]) -> None:
        """One optimizer step."""
        for batch in micro_batches:
            ends = np.cumsum([0, *batch.query_lengths], dtype=np.int32)
            tokens, positions, rows, targets, ends = (
                torch.from_numpy(array).to(self._device, non_blocking=True)
                for array in (batch.tokens, batch.positions, batch.rows, batch.targets, ends)
            )
            hidden = self._model.model(
                tokens[None],
                position_ids=positions[None],
                use_cache=False,
                lengths=batch.query_lengths,
                ends=ends,
            ).last_hidden_state
            loss_of(self._model.lm_head.weight, hidden[0].index_select(0, rows), targets).backward()
        torch.nn.utils.clip_grad_norm_(self._model.parameters(), 1.0)
        self._adam.step()
        self._adam.zero_grad()
