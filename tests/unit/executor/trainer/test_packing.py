"""Packing trajectories into micro-batches, and sharing these among DP and CP ranks."""

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from executor.trainer.batch import Sample, TrainBatch, mini_batches, plan_step
from executor.trainer.buckets import buckets
from executor.trainer.packing import Packer
from libra.planner.history import sizes_of
from libra.workloads.opening import open_workload
from libra.workloads.synthetic import PresetWorkload
from tests.support.examples import examples


def samples_of(lengths):
    """Every token is another number, its index among all; even ones after the first are trained."""
    ends = np.cumsum(lengths)
    made = []
    for number, (length, end) in enumerate(zip(lengths, ends, strict=True)):
        tokens = np.arange(end - length, end, dtype=np.int32)
        mask = (tokens % 2 == 0) & (np.arange(length) > 0)
        made.append(Sample(number, number // 2, tokens, mask, -tokens.astype(np.float32), float(number % 2)))
    return made


@settings(max_examples=examples(150), deadline=None)
@given(
    st.lists(st.integers(2, 40), min_size=1, max_size=12),
    st.builds(Packer, st.integers(1, 90), *(st.integers(1, 4) for _ in "dcps"), st.sampled_from([10.0, 1e9])),
)
def test_each_trained_token_is_scored_once_and_sees_exactly_its_own_past(lengths, packer):
    samples, numbers = samples_of(lengths), np.arange(len(lengths), dtype=float)
    scored, counts = [], set()
    for dp_rank in range(packer.dp_size):
        by_cp_rank = [
            packer.pack(samples, dp_rank, rank, numbers, numbers + 1) for rank in range(packer.cp_size)
        ]
        counts.add(len(by_cp_rank[0]))
        for parts in zip(*by_cp_rank, strict=True):
            gathered = np.concatenate([part.tokens for part in parts])
            assert len({len(part.tokens) for part in parts}) == 1
            assert len(parts[0].tokens) % packer.sequence_shards == 0
            for part in parts:
                keys = part.tokens if part.key_index is None else gathered[part.key_index]
                runs = np.split(keys, np.cumsum(part.key_lengths)[:-1])
                seen = [
                    run[: len(run) - count + i + 1]
                    for run, count in zip(runs, part.query_lengths, strict=True)
                    for i in range(count)
                ]
                for i, row in enumerate(part.rows):
                    sample = samples[int(part.advantages[i])]
                    assert list(seen[row]) == list(range(sample.tokens[0], part.targets[i]))
                    assert part.positions[row] == len(seen[row]) - 1
                assert list(part.places) == list(part.targets) == list(-part.rollout_logprobs)
                assert list(part.weights) == list(part.advantages + 1)
                scored += list(part.targets)
    assert sorted(scored) == [token for sample in samples for token in sample.tokens[sample.loss_mask]]
    assert len(counts) == 1
    for rows in (rows for rank in packer.deal(lengths) for rows in rank):
        assert len(rows) < 2 or sum(lengths[i] for i in rows) <= packer.budget_tokens


@pytest.mark.parametrize("preset", ["r2e_gym", "search_r1", "dapo_math", "tau_dialogue", "terminal_agent"])
def test_padding_is_under_three_percent_and_ranks_get_equal_work(preset):
    source = open_workload(
        PresetWorkload(preset=preset, num_prompts=192), seed=0, n_samples=8, base_dir=Path()
    )
    lengths = sizes_of(source, 192).context_tokens.tolist()
    for layout in (
        {"dp_size": 2, "sequence_shards": 4},
        {"dp_size": 2, "pp_size": 8},
        {"dp_size": 4, "cp_size": 4, "sequence_shards": 2},
    ):
        packer = Packer(32768, attention_tokens=72_000.0, **layout)  # As for Qwen3-14B.
        by_rank = [
            [size for rows in rank for size in packer.padded_lengths([lengths[i] for i in rows])]
            for rank in packer.deal(lengths)
        ]
        work = [sum(size * (1 + size / packer.attention_tokens) for size in sizes) for sizes in by_rank]
        assert sum(lengths) > 0.97 * sum(map(sum, by_rank))
        assert max(work) < 1.1 * np.mean(work)


def test_a_pipeline_gets_a_micro_batch_for_each_stage():
    assert Packer(1000, pp_size=4).deal([10] * 8) == [[[0, 4], [1, 5], [2, 6], [3, 7]]]
    assert Packer(1000).deal([10] * 8) == [[list(range(8))]]


@pytest.mark.parametrize("aggregation", ["token_mean", "sequence_mean"])
def test_mini_batches_are_whole_groups_each_with_the_weights_of_a_batch(aggregation):
    def plan(samples):
        return plan_step(
            TrainBatch(tuple(samples)), normalize_std=True, aggregation=aggregation, max_length_tokens=99
        )

    samples = samples_of([5, 9, 12, 4, 7, 30])
    first, second = mini_batches(plan(samples), 2)
    for part, own in ((first, samples[:4]), (second, samples[4:])):
        assert [each.trajectory_id for each in part.samples] == [each.trajectory_id for each in own]
        np.testing.assert_allclose([part.weights, part.advantages], [plan(own).weights, plan(own).advantages])
    assert len(mini_batches(plan(samples), 8)) == 3


def test_a_bucket_ends_with_the_item_that_overfills_it():
    assert list(buckets([3, 2, 1, 9, 4], int, 5)) == [[3, 2, 1], [9], [4]]
    assert list(buckets([3, 2], int, 0)) == [[3], [2]]


@settings(max_examples=examples(150), deadline=None)
@given(
    st.lists(
        st.tuples(st.integers(0, 2), st.integers(1, 30), st.integers(0, 30), st.integers(1, 9)), min_size=1
    ),
    st.builds(Packer, st.integers(1, 200), *(st.integers(1, 3) for _ in "dcps"), share_prompts=st.just(True)),
)
def test_with_shared_prompts_each_trained_token_still_sees_exactly_its_own_past(shapes, packer):
    samples = []
    for number, (group, prompt, common, output) in enumerate(shapes):
        places = np.arange(prompt + output, dtype=np.int32)
        tokens = places + np.where(places < common, 0, 100 * (number + 1)).astype(np.int32)
        samples.append(
            Sample(number, group, tokens, places >= prompt, np.zeros(len(tokens), np.float32), 0.0)
        )
    numbers, scored = np.arange(len(samples), dtype=float), []
    for dp_rank in range(packer.dp_size):
        by_cp_rank = [packer.pack(samples, dp_rank, rank, numbers, numbers) for rank in range(packer.cp_size)]
        for parts in zip(*by_cp_rank, strict=True):
            assert len({len(part.tokens) for part in parts}) == 1
            inputs = np.concatenate([np.stack([part.tokens, part.positions], 1) for part in parts])
            for part in parts:
                keys = inputs if part.key_index is None else inputs[part.key_index]
                runs = zip(np.split(keys, np.cumsum(part.key_lengths)[:-1]), part.query_lengths, strict=True)
                seen = [run[: len(run) - count + i + 1] for run, count in runs for i in range(count)]
                for row, number, target in zip(
                    part.rows, part.weights.astype(int), part.targets, strict=True
                ):
                    *past, wanted = samples[number].tokens[: part.positions[row] + 2]
                    assert (seen[row].tolist(), target) == ([[t, i] for i, t in enumerate(past)], wanted)
                scored += list(part.places)
    assert sorted(scored) == list(np.flatnonzero(np.concatenate([sample.loss_mask for sample in samples])))


def test_a_prompt_is_packed_once_although_a_member_has_another():
    prompts = [range(40)] * 3 + [[0, 1, 99, 99]]
    samples = [
        Sample(
            i,
            7,
            np.int32([*prompt, 50 + i]),
            np.arange(len(prompt) + 1) >= len(prompt),
            np.zeros(len(prompt) + 1),
            0,
        )
        for i, prompt in enumerate(prompts)
    ]
    (packed,) = Packer(1000, share_prompts=True).pack(samples, weights=np.ones(4))
    assert (packed.query_lengths, packed.key_lengths) == ((39, 2, 2, 2, 5), (39, 41, 41, 41, 5))
