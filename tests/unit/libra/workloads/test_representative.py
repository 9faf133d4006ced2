"""The stratified order of a job's groups, and the thinning of its batches."""

from pathlib import Path

import numpy as np
import pytest

from libra.workloads.opening import open_workload
from libra.workloads.shaping.requeued import sample_again
from libra.workloads.shaping.subsampling import RepresentativeSource, ThinnedSource, durations_s, first_groups
from libra.workloads.synthetic import PresetWorkload


def source(seed=0):
    return open_workload(
        PresetWorkload(preset="polytrace_long_math"), seed=seed, n_samples=4, base_dir=Path()
    )


def stratified(seed=0):
    return RepresentativeSource(own := source(seed), first_groups(own, 512), 64, seed)


def test_the_order_has_every_group_once_and_then_goes_on_with_the_workload():
    plain, reordered = first_groups(source(), 1024), first_groups(stratified(), 1024)
    assert reordered.trajectory_id.tolist() == plain.trajectory_id.tolist()
    groups = [sorted(each.output_tokens.reshape(-1, 4).tolist()) for each in (plain, reordered)]
    assert groups[0] == groups[1]
    assert reordered.output_tokens[2048:].tolist() == plain.output_tokens[2048:].tolist()


def test_the_first_block_is_closer_to_the_whole_than_the_first_groups_are():
    def error(chunk):
        slowest = chunk.output_tokens.reshape(-1, 4).max(axis=1)
        return slowest[:64].mean() / slowest.mean() - 1

    errors = [[error(first_groups(each(seed), 512)) for seed in range(8)] for each in (source, stratified)]
    assert np.std(errors[1]) < np.std(errors[0]) / 3


def test_a_requeued_group_is_drawn_again_for_its_own_prompt():
    reordered = stratified()
    chunk = reordered.next_chunk()
    again = sample_again(reordered, chunk, 5, 1)
    assert (set(again.group_id), set(again.prompt_id)) == ({5}, set(chunk.prompt_id[20:24]))
    assert again.output_tokens.tolist() != chunk.output_tokens[20:24].tolist()


@pytest.mark.parametrize("keeps_slowest", [True, False])
def test_a_thinned_batch_has_the_mean_length_of_the_whole_one(keeps_slowest):
    whole, thinned = (
        first_groups(source(), 200),
        ThinnedSource(source(), 100, 20, keeps_slowest=keeps_slowest),
    )
    for batch in (slice(0, 400), slice(400, 800)):
        kept = thinned.next_chunk()
        assert kept.num_trajectories == 80
        assert kept.output_tokens.mean() == pytest.approx(whole.output_tokens[batch].mean(), rel=0.06)
        assert not keeps_slowest or durations_s(kept).max() == durations_s(whole)[batch].max()
