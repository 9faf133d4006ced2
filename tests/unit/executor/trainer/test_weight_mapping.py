"""A weight that is cut for tensor-parallel ranks and joined again is the same, without Megatron."""

from types import SimpleNamespace

import pytest

pytestmark = pytest.mark.essential


@pytest.mark.parametrize(
    ("layout", "split", "rows"),
    [
        ("plain", None, [4]),
        ("plain", 0, [4]),
        ("plain", 1, [4]),
        ("gate_up", 0, [4, 4]),
        ("qkv", 0, [12, 6, 6]),
    ],
)
def test_there_and_back(layout, split, rows):
    torch = pytest.importorskip("torch")
    from executor.trainer.models.mapping import Rule, to_hf, to_megatron

    shape = SimpleNamespace(num_heads=4, num_kv_heads=2, head_dim=3)
    weights = {f"weight{i}": 100 * i + torch.arange(6.0 * size).view(size, 6) for i, size in enumerate(rows)}
    rule = Rule(tuple(weights), split, layout)
    parts = [to_megatron(rule, list(weights.values()), shape, rank, 2) for rank in range(2)]
    assert torch.equal(*parts) == (split is None)
    torch.testing.assert_close(to_hf(rule, parts, shape), weights, rtol=0, atol=0)
