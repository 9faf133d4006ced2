"""The engines' side of group drafts on CPU tensors, against a search of every place."""

import base64
from types import SimpleNamespace

import numpy as np
import pytest

pytest.importorskip("torch")

import torch

from executor.engines.vllm_plugins.group_drafts import DraftPool, GroupDrafts
from libra.cost.serving.speculation import SpeculationConfig
from tests.unit.sim.backend import test_speculation as stock
from tests.unit.sim.engine import test_group_drafts as searched

pytestmark = [pytest.mark.real, pytest.mark.essential]

CPU, LENGTH, MAX_LEN = torch.device("cpu"), 4, 64


def packed(chunks):
    windows = ((prompt, ([before[0]] * 16 + before)[-16:], tokens) for prompt, before, tokens in chunks)
    return np.array([n for prompt, window, tokens in windows for n in (-prompt, *window, *tokens)], np.int32)


def speculator_of(tokens, lengths, config):
    """Stands in for vLLM's `NgramGPUSpeculator`, whose kernels need Triton, and scores matches as they do."""
    states = SimpleNamespace(
        all_token_ids=SimpleNamespace(gpu=tokens), total_len=SimpleNamespace(gpu=lengths)
    )
    made = SimpleNamespace(
        req_states=states, max_model_len=MAX_LEN, scratch=torch.zeros(len(tokens), 2).long()
    )

    def propose(input_batch, **_):
        drafts = []
        for place, row in enumerate(input_batch.idx_mapping):
            context = tokens[row, : lengths[row]].tolist()
            matches = [
                n * (MAX_LEN + 1) + i + 1
                for n in range(config.prompt_lookup_min, config.prompt_lookup_max + 1)
                for i in range(len(context) - n)
                if context[i : i + n] == context[-n:]
            ]
            made.scratch[place, 1] = max(matches, default=0)
            drafts.append((stock.draft_by_search(context, config) + context[-1:] * LENGTH)[:LENGTH])
        return torch.tensor(drafts)

    made.propose = propose
    return made


@pytest.mark.parametrize("method", ["ngram", "ngram_gpu"])
def test_each_draft_is_the_one_that_a_search_of_all_chunks_finds(method):
    config, rng = SpeculationConfig(method=method), np.random.default_rng(0)

    def text(size):
        return rng.choice([1, 7, 90_000], size, p=[0.75, 0.2, 0.05]).astype(np.int32)

    chunks = [(1 + i % 3, text(1 + i).tolist(), text(20).tolist()) for i in range(24)]
    tokens, lengths = text((80, MAX_LEN)), rng.integers(1, MAX_LEN - LENGTH, 80, np.int32)
    rows = list(range(80)) if method == "ngram" else rng.permutation(80)[:70].tolist()
    names = [f"libra-tokens-5.0.9.prompt{row % 4}-1f" if row % 4 else "evaluation" for row in rows]
    contexts = [tokens[row, : lengths[row]].tolist() for row in rows]
    own = [stock.draft_by_search(context, config)[:LENGTH] for context in contexts]
    batch, worker = SimpleNamespace(req_ids=names, idx_mapping=torch.tensor(rows)), GroupDrafts()
    runner = worker.model_runner = SimpleNamespace(device=CPU, speculative_config=config, input_batch=batch)
    if method == "ngram":
        runner.drafter = SimpleNamespace(max_n=4, max_model_len=MAX_LEN, propose=lambda *_: list(own))
    else:
        runner.speculator = speculator_of(torch.tensor(tokens), torch.tensor(lengths), config)
    for part in ([], chunks[:10], chunks[10:]):
        assert worker.libra_add_drafts(base64.b64encode(packed(part)).decode()) == {}
    wanted = [
        searched.draft_by_search(each, row % 4, chunks, config)
        for each, row in zip(contexts, rows, strict=True)
    ]
    if method == "ngram":
        assert runner.drafter.propose(LENGTH, [[1]] * 80, lengths, tokens) == wanted
    else:
        drafts = runner.speculator.propose(batch, num_speculative_tokens=LENGTH)
        assert (drafts.dtype, drafts.min() >= 0) == (torch.int64, True)
        assert [draft[: len(each)] for draft, each in zip(drafts.tolist(), wanted, strict=True)] == wanted
    assert sum(a[: len(b)] != b for a, b in zip(wanted, own, strict=True)) > 15


def test_a_full_pool_forgets_its_oldest_chunks_and_never_drafts_from_a_collision():
    pool = DraftPool(CPU, LENGTH, ring_bits=9, index_bits=12)
    texts = torch.arange(100 * 40, dtype=torch.int32).view(100, 40)
    for text in texts.tolist():
        pool.add(packed([(1, text[:16], text[16:])]))
    ones = torch.ones(100, dtype=torch.int64)
    found, drafts = pool.lookup(texts, torch.arange(100), 20 * ones, 0 * ones, ones)
    assert found.tolist() == [False] * 88 + [True] * 12
    assert drafts[found].tolist() == texts[found, 20:24].tolist()


def test_a_worker_without_a_known_proposer_answers_with_the_reason():
    worker = GroupDrafts()
    worker.model_runner = SimpleNamespace(device=CPU, speculative_config=None)
    assert "num_speculative_tokens" in worker.libra_add_drafts("")["error"]
