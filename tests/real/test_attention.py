"""How packed attention divides a micro-batch between the GPU's kernels, with a CPU kernel in their place."""

from itertools import pairwise

import pytest

pytestmark = [pytest.mark.real, pytest.mark.filterwarnings("default")]


@pytest.mark.parametrize(
    ("lengths", "num_long"), [((2051, 2048, 70, 5), 2), ((2100,), 1), ((70, 5), 0), ((70, 2048), 0)]
)
def test_outputs_and_gradients_equal_those_of_one_sequence_at_a_time(monkeypatch, lengths, num_long):
    import torch

    from executor.trainer.mcore import attention

    layer, calls = attention.FlashAttention(0.3), []

    def variable_length(query, key, value, query_ends, key_ends, most_queries, most_keys, *flags, scale):
        assert (flags, scale, query_ends.dtype) == ((0.0, True, False), 0.3, torch.int32)
        assert (most_queries, most_keys) == (query_ends.diff().max(), key_ends.diff().max())
        assert (query_ends[-1], key_ends[-1]) == (len(query), len(key))
        calls.append(query_ends.diff().tolist())
        spans = zip(pairwise(query_ends), pairwise(key_ends), strict=True)
        parts = [layer(query[a:b, None], key[c:d, None], value[c:d, None], None) for (a, b), (c, d) in spans]
        return (torch.cat(parts).view_as(query),)

    def run():
        torch.manual_seed(0)
        inputs = [torch.randn(sum(lengths), heads, 8, requires_grad=True) for heads in (4, 2, 2)]
        sequences = attention.Sequences(positions=torch.zeros(1), query_lengths=lengths, key_lengths=lengths)
        output = layer.packed(*inputs, sequences)
        return output, *torch.autograd.grad(output.square().sum(), inputs)

    wanted = run()
    monkeypatch.setattr(attention, "_has_variable_length_kernel", lambda query: True)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda: (9, 0))
    monkeypatch.setattr(torch.ops.aten, "_flash_attention_forward", variable_length)
    torch.testing.assert_close(run(), wanted, atol=1e-4, rtol=1e-4)
    assert calls == ([list(lengths[num_long:])] if lengths[num_long:] else [])


@pytest.mark.essential
def test_cudnn_sees_16_lengths_per_power_of_two_and_at_most_a_sixteenth_more_tokens():
    from executor.trainer.mcore.attention import cudnn_padding

    assert [cudnn_padding(length) for length in (2048, 2049, 6143, 6145)] == [0, 127, 1, 255]
    assert {length + cudnn_padding(length) for length in range(4097, 8193)} == set(range(4352, 8193, 256))
