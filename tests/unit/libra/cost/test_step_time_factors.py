"""`cost.rollout.step_time_factors` scales the engine steps of some TP sizes."""

import pytest

from libra.cost.serving.sources import RolloutCostConfig, rollout_costs


def test_every_step_of_the_named_size_takes_longer_and_nothing_else_changes():
    plain = rollout_costs("A800", "Qwen3-14B", [2, 4])
    slow = rollout_costs("A800", "Qwen3-14B", [2, 4], config=RolloutCostConfig(step_time_factors={4: 1.3}))
    assert slow[2] == plain[2]
    for step_s in (
        lambda cost: cost.decode_s(32, 100_000),
        lambda cost: cost.prefill_gpu_s(8, 9000, 2048, 4e6),
        lambda cost: cost.host_s(2048, 9),
    ):
        assert step_s(slow[4]) == pytest.approx(1.3 * step_s(plain[4]))
    assert (slow[4].admission_s, slow[4].kv_capacity_tokens) == (
        plain[4].admission_s,
        plain[4].kv_capacity_tokens,
    )
    assert slow[4].source.endswith("times 1.3")


def test_three_factors_scale_the_step_its_sequences_and_its_prefill():
    config = RolloutCostConfig(step_time_factors={1: (2.0, 0.5, 3.0)})
    plain, scaled = (rollout_costs("CPU", "Qwen3-tiny", [1], config=each)[1] for each in (None, config))
    fixed_s = plain.decode_s(0, 0)
    assert scaled.decode_s(0, 0) == pytest.approx(2 * fixed_s)
    assert scaled.decode_s(8, 9000) == pytest.approx(2 * fixed_s + 0.5 * (plain.decode_s(8, 9000) - fixed_s))
    prefill_s = plain.prefill_gpu_s(0, 0, 512, 1e5) - fixed_s
    assert scaled.prefill_gpu_s(0, 0, 512, 1e5) == pytest.approx(2 * fixed_s + 3 * prefill_s)


def test_a_list_of_another_length_is_refused():
    with pytest.raises(ValueError, match="has 2 factors at TP 4; give a number, or a list of 3"):
        RolloutCostConfig(step_time_factors={4: (1.0, 2.0)})


@pytest.mark.parametrize("factors", [{4: 0}, {0: 1.3}, {4: 1e9}, {4: (1, 0, 1)}])
def test_a_factor_out_of_range_is_refused(factors):
    with pytest.raises(ValueError, match="step_time_factors needs TP sizes from 1"):
        RolloutCostConfig(step_time_factors=factors)


@pytest.mark.parametrize(
    ("factors", "expected"), [(2.0, 2.0), ((2.0, 0.5, 3.0), 0.5), ((2.0, 0.5, 3.0, 7.0), 7.0)]
)
def test_a_resubmission_follows_the_sequences_unless_it_has_a_factor(factors, expected):
    config = RolloutCostConfig(step_time_factors={1: factors})
    plain, scaled = (rollout_costs("CPU", "Qwen3-tiny", [1], config=each)[1] for each in (None, config))
    assert scaled.resubmission_s == pytest.approx(expected * plain.resubmission_s)
