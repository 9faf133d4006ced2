"""The values of vLLM's CUDA operators, and CPU versions of the Triton kernels that take too long to interpret."""

import re
import sys
import time
from functools import partial, partialmethod
from itertools import pairwise

import torch
from torch.nn.functional import linear, silu

from tests.support.hostgpu.dispatch import override
from tests.support.hostgpu.launches import launch
from tests.support.hostgpu.torch_operators import attend, rms_norm

_MOST_CACHE_BYTES = 32 * 2**20
"""A KV cache takes real host memory."""
_FP8_MAX = 448


def _fp8(values):
    return values.clamp(-_FP8_MAX, _FP8_MAX).to(torch.float8_e4m3fn)


def _rotate(positions, q, k, head_size, table, is_neox, *_):
    cos, sin = table[positions.flatten()].float()[:, None].chunk(2, -1)
    for each in (q, k) if k is not None else (q,):
        part = each.view(len(cos), -1, head_size)[..., : table.shape[-1]]
        a, b = part.chunk(2, -1) if is_neox else (part[..., ::2], part[..., 1::2])
        first, second = a * cos - b * sin, b * cos + a * sin
        a.copy_(first)
        b.copy_(second)


def _store(key, value, keys, values, slots, dtype, k_scale, v_scale):
    used = (slots >= 0).nonzero()[:, 0]
    for given, cache, scale in ((key, keys, k_scale), (value, values, v_scale)):
        new = given[used]
        if "fp8" in dtype:
            new, cache = _fp8(new.float() / scale).view(torch.uint8), cache.view(torch.uint8)
        cache[slots[used] // cache.shape[1], slots[used] % cache.shape[1]] = new


def _paged_attention(q, k, v, _new_k, _new_v, _qv, out, q_ends, *rest, **_):
    lengths, table = rest[3], rest[6]
    *scales, softmax_scale, causal, window = rest[12:18]
    for i, (start, stop) in enumerate(pairwise(q_ends.tolist())):
        if not 0 < stop - start <= (length := int(lengths[i])):  # It pads the batch.
            continue
        pages = table[i, : -(-length // k.shape[1])].long()
        cached = (each.view(torch.uint8)[pages].view(each.dtype).flatten(0, 1)[:length] for each in (k, v))
        own = [q[start:stop], *cached]
        if q.dtype == torch.float8_e4m3fn:
            own = [each.float() * scale[i, 0] for each, scale in zip(own, scales, strict=True)]
        out[start:stop] = attend(*own, softmax_scale, causal, window)


def _round_rows(out, x, scale, _bound):
    scale.copy_((x.float().abs().amax(-1) / _FP8_MAX).clamp(min=1 / (_FP8_MAX * 512)).view(scale.shape))
    out.copy_(_fp8(x.float() / scale.view(*x.shape[:-1], 1)))


def _scaled_product(out, a, b, a_scale, b_scale, bias=None):
    product = (a.float() * a_scale.view(-1, 1)) @ (b.float() * b_scale.view(1, -1))
    out.copy_(product if bias is None else product + bias)


def _gated(x):
    gate, up = x.chunk(2, -1)
    return silu(gate) * up


def _route(weights, chosen, _places, logits, normalizes, *_):
    best = logits.float().softmax(-1).topk(chosen.shape[1])
    weights.copy_(best.values / (best.values.sum(-1, keepdim=True) if normalizes else 1))
    chosen.copy_(best.indices)


def _embed(out, ids, weight, first, end, *_added):
    """A rank gives zeros for the tokens of other ranks."""
    is_own = (first <= ids) & (ids < end)
    out.copy_(weight[(ids.long() - first) * is_own] * is_own[:, None])


_VALUES = {
    "_C::vocab_parallel_embedding": _embed,
    "_moe_C::topk_softmax": _route,
    "_C::rms_norm": lambda out, x, weight, eps: out.copy_(rms_norm(x, None, weight, eps)[0]),
    "_C::fused_add_rms_norm": lambda x, residual, *rest: x.copy_(rms_norm(residual.add_(x), None, *rest)[0]),
    "_C::silu_and_mul": lambda out, x: out.copy_(_gated(x)),
    "_C::rotary_embedding": _rotate,
    "_C::dynamic_per_token_scaled_fp8_quant": _round_rows,
    "_C::static_scaled_fp8_quant": lambda out, x, scale, *_: out.copy_(_fp8(x.float() / scale)),
    "_C::cutlass_scaled_mm": _scaled_product,
    "_C_cache_ops::reshape_and_cache_flash": _store,
    "_vllm_fa3_C::fwd": _paged_attention,
}
"""Each writes into its arguments."""
_NO_VALUES = ("_C::weak_ref_tensor", "_vllm_fa3_C::get_scheduler_metadata")
_NAMESPACES = ("_C::", "_C_cache_ops::", "_moe_C::", "_vllm_fa2_C::", "_vllm_fa3_C::")


def _missing(name, *_, **__):
    raise NotImplementedError(f"the stand-in GPU has no values for {name}; add them to {__file__}")


def _experts(out, x, first, second, weights, chosen, scales, own_ids):
    """scales: of the input and both matrices, or None without FP8."""
    x, first, second = (
        each.float() if scale is None else each.float() * scale
        for each, scale in zip((x, first, second), scales, strict=True)
    )
    total = torch.zeros(out.shape)
    if own_ids is not None:  # With expert parallelism, the experts of other ranks are -1 there.
        chosen = own_ids[chosen.long()]
    for expert in range(len(first)):
        rows, places = (chosen == expert).nonzero().unbind(1)
        total[rows] += _gated(x[rows] @ first[expert].T) @ second[expert].T * weights[rows, places, None]
    out.copy_(total)


def _apply_experts(self, output, hidden_states, w1, w2, topk_weights, topk_ids, a1q_scale, expert_map, **_):
    scales = (a1q_scale, self.w1_scale, self.w2_scale)
    launch(_experts, output, hidden_states, w1, w2, topk_weights, topk_ids, scales, expert_map)


def _adapt(out, x, firsts, seconds, adapters, widths):
    for part, first, second in zip(out.split(list(widths), -1), firsts, seconds, strict=True):
        for adapter in adapters[adapters >= 0].unique().tolist():
            rows = (adapters == adapter).nonzero()[:, 0]
            part[rows] += (x[rows].float() @ first[adapter, 0].float().T @ second[adapter, 0].float().T).to(
                out.dtype
            )


def _add_lora_linear(self, y, x, firsts, seconds, _scale, widths, **_):
    x, y = x.view(-1, x.shape[-1]), y.view(-1, y.shape[-1])
    launch(_adapt, y, x, firsts, seconds, self.token_mapping_meta.token_lora_mapping[: len(x)], widths)


def _sample(out, logits, requests, temperatures, seeds, positions):
    for row, request in enumerate(requests.tolist()):
        generator = torch.Generator().manual_seed(hash((int(seeds[request]), int(positions[row]))))
        noise = -torch.empty(logits.shape[1]).exponential_(generator=generator).log()
        out[row] = (logits[row] + noise * (temperatures[request] > 0)).argmax()


def _gumbel_sample(logits, *given, apply_temperature, **_):
    assert not apply_temperature
    out = logits.new_empty(len(logits), dtype=torch.int64)
    launch(_sample, out, logits, *given)
    return out


def _override_operators():
    import vllm.vllm_flash_attn  # noqa: F401

    for full in torch._C._dispatch_get_registrations_for_dispatch_key("CUDA"):
        if full.startswith(_NAMESPACES) and full not in _NO_VALUES:
            namespace, name, overload = [*re.split(r"::|\.", full), "default"][:3]
            op = getattr(getattr(getattr(torch.ops, namespace), name), overload)
            override(op, _VALUES.get(full) or partial(_missing, full))


def _route_by_torch(self, forward, x):
    """For a router in float32, vLLM would compile a kernel."""
    if self.weight.dtype != torch.float32:
        return forward(self, x)
    logits = linear(x.to(self.weight.dtype), self.weight, self.bias)
    return logits.to(self.out_dtype or logits.dtype), None


def _launched(self, method, *args):
    launch(method, self, *args)


def install():
    from vllm.device_allocator import cumem
    from vllm.distributed.device_communicators import shm_broadcast
    from vllm.distributed.device_communicators.pynccl_wrapper import NCCLLibrary
    from vllm.lora.punica_wrapper.punica_gpu import PunicaWrapperGPU
    from vllm.model_executor.layers.fused_moe.experts.triton_moe import TritonExperts
    from vllm.model_executor.layers.fused_moe.router.gate_linear import GateLinear
    from vllm.v1.sample.ops import topk_topp_sampler, topk_topp_triton
    from vllm.v1.worker.gpu.sample import sampler

    _override_operators()
    sampler.gumbel_sample = _gumbel_sample
    for module in (topk_topp_sampler, topk_topp_triton):  # Releases differ in where they look for it.
        module.apply_top_k_top_p_triton = topk_topp_sampler.apply_top_k_top_p_pytorch
    PunicaWrapperGPU.add_lora_linear, TritonExperts.apply = _add_lora_linear, _apply_experts
    GateLinear.forward = partialmethod(_route_by_torch, GateLinear.forward)
    # Graphs capture the collectives too.
    for name in ("ncclAllReduce", "ncclAllGather", "ncclReduceScatter", "ncclReduce", "ncclBroadcast"):
        setattr(NCCLLibrary, name, partialmethod(_launched, getattr(NCCLLibrary, name)))
    shm_broadcast.sched_yield = partial(time.sleep, 0.002)  # Workers would spin on the cores that compute.
    cumem.libcudart = type(cumem.libcudart)("libcudart.so.13")  # torch also loads the real one, by its path.

    module = sys.modules["vllm.v1.worker.gpu_worker"]
    available, set_all_reduce = module.Worker.determine_available_memory, module.set_custom_all_reduce
    module.Worker.determine_available_memory = lambda self: min(available(self), _MOST_CACHE_BYTES)
    module.set_custom_all_reduce = lambda _: set_all_reduce(False)  # It is a kernel.
    module.warmup_kernels = module.kernel_warmup = lambda *_, **__: None  # They only compile.
