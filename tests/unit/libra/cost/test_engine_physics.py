"""All-reduces, experts, the host's time, and the settings that change an engine's or a trainer's speed."""

from dataclasses import replace

import numpy as np
import pytest

from libra.cost.hardware import find_gpu, find_model
from libra.cost.serving.analytic import SHARES, analytic_cost
from libra.cost.serving.fit import read_points
from libra.cost.serving.sources import RolloutCostConfig, rollout_costs
from libra.cost.training.layout import TrainLayout
from libra.cost.training.step_time import ComputeConfig, TrainCost, TrainCostConfig
from tests.support.costs import H200


def cost_of(gpu="H100", model="Qwen3-8B", tp=1, **settings):
    return rollout_costs(gpu, model, [tp], config=RolloutCostConfig(**settings))[tp]


@pytest.mark.parametrize("tp", [2, 8])
def test_a_cut_down_gpu_is_never_faster(tp):
    """An H800 is an H100 with slower NVLink, and only the H100 has an operator table."""
    full, cut = (cost_of(gpu, "Qwen3-30B-A3B", tp) for gpu in ("H100", "H800"))
    assert cut.decode_s(64, 64_000) > full.decode_s(64, 64_000)
    assert cut.prompt_s(8192, 2048) > full.prompt_s(8192, 2048)


@pytest.mark.parametrize("base", ["H100", "A100"])
def test_one_per_cent_more_bandwidth_gains_less_than_one_per_cent(base):
    faster = {"base": base, "memory_bytes_per_s": 1.01 * find_gpu(base).memory_bytes_per_s}
    assert 0.99 < cost_of(faster).decode_s(32, 64_000) / cost_of(base).decode_s(32, 64_000) < 1


@pytest.mark.parametrize(
    ("stem", "model", "tp"),
    [("q4b_tp1", "Qwen3-4B", 1), ("q14b_tp1", "Qwen3-14B", 1), ("q14b_tp2", "Qwen3-14B", 2)],
)
def test_the_analytic_model_meets_the_measured_grids(stem, model, tp):
    cost = analytic_cost(find_gpu("H200"), find_model(model), tp, 1)
    errors = [
        max(cost.decode_s(batch, context), cost.decode_host_s(batch)) / seconds - 1
        for batch, context, seconds in read_points(H200 / f"grid_{stem}.csv").decode
    ]
    assert np.mean(np.abs(errors)) < 0.03


def test_an_all_reduce_grows_with_its_ranks_and_bytes_and_off_nvlink():
    weightless = replace(find_gpu("H100"), memory_bytes_per_s=1e30)
    model = find_model("Qwen3-32B")
    two, four, eight, sixteen = (analytic_cost(weightless, model, tp, 1) for tp in (2, 4, 8, 16))
    assert eight.decode_base_s - four.decode_base_s == pytest.approx(128 * SHARES.all_reduce_doubling_s)
    assert two.decode_per_seq_s < four.decode_per_seq_s < eight.decode_per_seq_s
    assert sixteen.decode_base_s > 1.5 * eight.decode_base_s
    on_pcie = analytic_cost(replace(weightless, nvlink_bytes_per_s=0.0), model, 4, 1)
    assert on_pcie.decode_base_s > 1.5 * four.decode_base_s


@pytest.mark.parametrize("ranks", [2, 8])
@pytest.mark.parametrize("tokens", [4, 16, 64])
def test_expert_parallelism_waits_for_the_busiest_gpu_as_sampled_routing_does(ranks, tokens):
    cost = cost_of(model="Qwen3-30B-A3B", tp=ranks, expert_parallel=True)
    chosen = np.random.default_rng(0).random((500, tokens, 128)).argsort(axis=2) < 8
    busiest = chosen.any(axis=1).reshape(500, ranks, -1).mean(axis=2).max(axis=1).mean()
    assert cost.experts_read_s(tokens) / cost.experts_s == pytest.approx(busiest, rel=0.05)


def test_a_very_large_batch_is_bound_by_compute():
    cost = cost_of("H20")
    assert cost.decode_fixed_s(512) > 512 * 2 * 7.5e9 / 148e12


@pytest.mark.parametrize(("gpu", "model"), [("H100", "Qwen3-8B"), ("H200", "Qwen3-4B")])
def test_the_hosts_time_adds_to_a_step_only_without_asynchronous_scheduling(gpu, model):
    ahead = cost_of(gpu, model, host_per_token_s=12e-6)
    in_turn = cost_of(gpu, model, host_per_token_s=12e-6, async_scheduling=False)
    host_s = 128 * (SHARES.decode_host_seq_s + 12e-6)
    assert ahead.decode_s(128, 0) == cost_of(gpu, model).decode_s(128, 0)
    assert ahead.decode_host_s(128) == pytest.approx(host_s)
    assert in_turn.decode_s(128, 0) - ahead.decode_s(128, 0) == pytest.approx(host_s)


def train_s(gpu="H100", model="Qwen3-8B", compute=None, **layout):
    config = TrainCostConfig(compute or ComputeConfig(), fixed_s=0.0)
    return TrainCost(find_gpu(gpu), find_model(model), TrainLayout(**layout), config).step_s(2**20, 8192)


def test_float32_trains_no_faster_than_the_gpus_float32_peak():
    assert train_s(dtype="float32") > 6 * 7.5e9 * 2**20 / 67e12 > 2 * train_s()


def test_unfused_attention_takes_longer():
    assert train_s(attention="unfused") > 1.5 * train_s()


def test_only_a_mixture_pays_for_launching_experts():
    slow = ComputeConfig(moe_launch_s=0.05)
    assert train_s(compute=slow) == train_s()
    assert train_s(model="Qwen3-30B-A3B", compute=slow) > 128 * 48 * 0.05 > train_s(model="Qwen3-30B-A3B")
