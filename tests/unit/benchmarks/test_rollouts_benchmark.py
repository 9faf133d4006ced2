"""The benchmark of tables of rollouts can tell intervals that cover from those that do not."""

import numpy as np

from benchmarks.speed.rollouts import MIN_COVERED, num_covered, simulated_pool


def test_coverage_is_met_by_a_normal_difference_and_missed_by_a_rare_one():
    baseline = np.full(200, 100.0)
    assert num_covered(baseline, baseline + np.random.default_rng(0).normal(size=200), 5) >= MIN_COVERED
    assert num_covered(baseline, np.append(baseline[1:], 500.0), 5) < 10


def test_the_seeds_of_a_pool_differ(tmp_path):
    rows = "".join(f"q{i // 8},50,{20 + i * 7919 % 500}\n" for i in range(160))
    (tmp_path / "rollouts.csv").write_text(f"prompt_id,prompt_tokens,output_tokens\n{rows}")
    assert [len(set(arm)) for arm in simulated_pool(tmp_path / "rollouts.csv", 3)] == [3, 3]
