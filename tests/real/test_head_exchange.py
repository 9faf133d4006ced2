"""Attention by an exchange of tokens for heads equals attention without CP. Threads stand for the CP ranks."""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest

from executor.trainer.batch import Sample
from executor.trainer.packing import Packer

pytestmark = [pytest.mark.real, pytest.mark.filterwarnings("default")]
PROMPT = 10


def packed(cp_size, rank):
    """Two groups with shared prompts. A token's id is its position, and 100 more in the second group."""
    samples = [
        Sample(
            i, i // 2, np.arange(n, dtype=np.int32) + i // 2 * 100, np.arange(n) >= PROMPT, np.zeros(n), 0.0
        )
        for i, n in enumerate([29, 13, 21, 18])
    ]
    (batch,) = Packer(1000, cp_size=cp_size, share_prompts=True).pack(
        samples, 0, rank, np.ones(4), np.ones(4)
    )
    return batch


@pytest.mark.parametrize(("cp_size", "kv_heads", "group"), [(4, 8, 2), (4, 2, 4), (2, 3, 3), (3, 2, 1)])
def test_each_rank_gets_its_tokens_outputs_and_gradients(monkeypatch, cp_size, kv_heads, group):
    import torch

    from executor.trainer.mcore.kernels.head_exchange import attend_by_heads

    batches, offers, barrier = (
        [packed(cp_size, rank) for rank in range(cp_size)],
        {},
        threading.Barrier(cp_size),
    )
    runs, order = batches[0].runs, torch.from_numpy(batches[0].order)
    count, held = runs[-1].end, order[1].chunk(cp_size)
    seen, positions = torch.zeros(count, count, dtype=torch.bool), []
    for run in runs:
        seen[run.first : run.end, run.first : run.end] = True
        seen[run.first : run.end, run.prompt_first : run.prompt_end] = True
        positions += range(run.prompt_tokens, run.num_keys)
    assert sum(run.prompt_tokens > 0 for run in runs) == 4
    assert [each.positions.tolist() for each in batches] == [
        torch.tensor(positions)[own].tolist() for own in held
    ]

    def all_to_all(received, sent, group):
        offers[group.rank] = sent
        barrier.wait(60)
        received.copy_(torch.stack([offers[rank][group.rank] for rank in range(cp_size)]))
        barrier.wait(60)

    def attend(*inputs):
        heads_first = (each.transpose(0, 1) for each in inputs)
        found = torch.nn.functional.scaled_dot_product_attention(*heads_first, seen.tril(), enable_gqa=True)
        return found.transpose(0, 1)

    def results(function, tokens):
        leaves = [each[tokens].requires_grad_() for each in inputs]
        output = function(*leaves)
        return [output, *torch.autograd.grad(output, leaves, upstream[tokens])]

    def of_rank(rank):
        ranks = SimpleNamespace(rank=rank, size=lambda: cp_size)
        return results(lambda *own: attend_by_heads(attend, *own, order, ranks), held[rank])

    monkeypatch.setattr(torch.distributed, "all_to_all_single", all_to_all)
    torch.manual_seed(0)
    upstream, *inputs = (torch.randn(count, kv_heads * each, 8) for each in (group, group, 1, 1))
    wanted = results(attend, torch.arange(count))
    with ThreadPoolExecutor(cp_size) as threads:
        for own, found in zip(held, threads.map(of_rank, range(cp_size)), strict=True):
            torch.testing.assert_close(found, [each[own] for each in wanted])
