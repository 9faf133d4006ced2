"""The values of torch's CUDA operators. Most are those of the same operator on the CPU."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

import torch

from tests.support.hostgpu import launches
from tests.support.hostgpu.dispatch import override

aten = torch.ops.aten
_NO_VALUES = (
    *(
        "empty",
        "resize",
        "set_",
        "record_stream",
        "_local_scalar_dense",
        "is_set_to",
        "_fused_sdp_choice",
        "_pin",
    ),
    *(
        "is_pinned",
        "_resize",
        "_efficientzerotensor",
        "_scaled_dot_product_flash",
        "_scaled_dot_product_efficient",
    ),
    "_reshape_alias",
)
"""Prefixes of operators that launch no kernel themselves."""
_NO_HOST_CODE = (
    *(
        "nonzero",
        "unique",
        "_unique",
        "masked_select",
        "equal",
        "bincount",
        "repeat_interleave",
        "index.",
        "index_put",
    ),
    *(
        "_index_put",
        "index_fill",
        "embedding_dense_backward",
        "masked_scatter",
        "histc",
        "multinomial",
        "isin",
    ),
    *("_scaled_dot_product_cudnn", "_grouped_mm", "_assert_async", "median", "convolution", "pow.Scalar"),
)
"""Prefixes of operators whose host code would read what its kernels have written, or needs cuDNN."""


def attend(q, k, v, scale, causal=True, window=None, bias=None):
    """Return the attention of one sequence, of [tokens, heads, size]. The queries belong to the last keys."""
    q, k, v = (
        each.float().repeat_interleave(q.shape[1] // each.shape[1], 1).transpose(0, 1) for each in (q, k, v)
    )
    scores = q @ k.mT * (scale or q.shape[-1] ** -0.5) + (0 if bias is None else bias)
    distance = torch.arange(k.shape[1] - q.shape[1], k.shape[1])[:, None] - torch.arange(k.shape[1])
    hidden = (distance < 0) & causal
    if window is not None and window >= 0:
        hidden |= distance > window
    weights = aten._safe_softmax(scores.masked_fill(hidden, -torch.inf), -1)  # Left padding sees no key.
    return (weights @ v).transpose(0, 1)


def _sequences(q, k, v, q_ends, k_ends, bias=None, **settings):
    """Attend within each row of a batch, or within each of the sequences that are packed up to these ends."""
    if q_ends is None:
        rows = zip(q, k, v, [None] * len(q) if bias is None else bias.expand(len(q), -1, -1, -1), strict=True)
        return torch.stack([attend(*each, bias=own, **settings) for *each, own in rows]).to(q.dtype)
    if q.dim() == 4:
        return _sequences(q[0], k[0], v[0], q_ends, k_ends, **settings)[None]
    parts = q.split(q_ends.diff().tolist()), k.split(k_ends.diff().tolist()), v.split(k_ends.diff().tolist())
    return torch.cat([attend(*each, **settings) for each in zip(*parts, strict=True)]).to(q.dtype)


def _gradients(function, gradient, *inputs):
    """Autograd is switched off inside an operator, so another thread differentiates."""

    def differentiate():
        own = [each.clone().requires_grad_() for each in inputs]
        return torch.autograd.grad(function(*own), own, gradient.clone())

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(differentiate).result()


def _flash(
    q, k, v, q_ends, k_ends, _max_q, _max_k, _dropout, causal, *_, scale=None, window_size_left=None, **__
):
    return _sequences(q, k, v, q_ends, k_ends, scale=scale, causal=causal, window=window_size_left)


def _flash_backward(gradient, q, k, v, _out, _lse, *rest, **more):
    return _gradients(lambda *own: _flash(*own, *rest, **more), gradient, q, k, v)


def _efficient(q, k, v, bias, q_ends, k_ends, _max_q, _max_k, _dropout, mask_kind, *_, scale=None, **__):
    return _sequences(q, k, v, q_ends, k_ends, bias, scale=scale, causal=mask_kind > 0)


def _efficient_backward(gradient, q, k, v, bias, _out, q_ends, k_ends, *rest, scale=None, **_):
    _max_q, _max_k, _lse, _dropout, _seed, _offset, mask_kind, *_ = rest
    forward = partial(_sequences, q_ends=q_ends, k_ends=k_ends, bias=bias, scale=scale, causal=mask_kind > 0)
    return _gradients(forward, gradient, q, k, v)


def _cudnn(q, k, v, bias, _wants_lse, _dropout=0.0, causal=False, *_, scale=None):
    out = _sequences(
        *(each.transpose(1, 2) for each in (q, k, v)), None, None, bias, scale=scale, causal=causal
    )
    lse, unused = torch.zeros(q.shape[:3]), torch.zeros(())
    return out.transpose(1, 2), lse, unused, unused, q.shape[2], k.shape[2], unused, unused, unused


def _cudnn_backward(gradient, q, k, v, _out, _lse, _seed, _offset, bias, *rest, **more):
    *_, dropout, causal = rest
    return _gradients(lambda *own: _cudnn(*own, bias, False, dropout, causal, **more)[0], gradient, q, k, v)


def rms_norm(x, _shape, weight, eps):
    """Return the result, and the inverse of each row's root mean square."""
    inverse = (x.float().square().mean(-1, keepdim=True) + (eps or 1e-7)).rsqrt()
    return (x.float() * inverse * (1 if weight is None else weight.float())).to(x.dtype), inverse


def _rms_norm_backward(gradient, x, _shape, inverse, weight, _wanted):
    normal, scaled = x.float() * inverse, gradient.float() * (1 if weight is None else weight.float())
    of_x = (scaled - normal * (scaled * normal).mean(-1, keepdim=True)) * inverse
    return of_x, (gradient * normal).reshape(-1, x.shape[-1]).sum(0)


def _widened(product, *args, **more):
    """The CPU has no product whose result has a wider type, which is the last argument."""
    return product(*(each.to(args[-1]) for each in args[:-1]), **more)


_NOT_ON_THE_CPU = {
    "_flash_attention_forward": _flash,
    "_flash_attention_backward": _flash_backward,
    "_efficient_attention_forward": _efficient,
    "_efficient_attention_backward": _efficient_backward,
    "_scaled_dot_product_cudnn_attention": _cudnn,
    "_scaled_dot_product_cudnn_attention_backward": _cudnn_backward,
    "histc": lambda x, *rest, **more: aten.histc(x.double(), *rest, **more).to(x.dtype),
    "_fused_rms_norm": rms_norm,
    "_fused_rms_norm_backward": _rms_norm_backward,
}


def install():
    launches.install()
    registered = torch._C._dispatch_get_registrations_for_dispatch_key("CUDA")
    names = [each.removeprefix("aten::") for each in registered if each.startswith("aten::")]
    for full in dict.fromkeys([*names, "copy_", "convolution", "convolution_backward"]):
        name, _, overload = full.partition(".")
        op = getattr(getattr(aten, name), overload or "default")
        if op.is_view or name.startswith(_NO_VALUES):
            continue
        widens = name.endswith("mm") and overload.startswith("dtype")
        values = partial(_widened, op.overloadpacket) if widens else _NOT_ON_THE_CPU.get(name)
        override(op, values, runs_host_code=not full.startswith(_NO_HOST_CODE))
