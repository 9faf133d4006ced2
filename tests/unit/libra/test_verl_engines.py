"""Every name that verl has for an engine gives that engine's costs."""

from libra.frameworks.hosted import HostedJob


def costs_of(engine):
    config = {"actor_rollout_ref": {"rollout": {"name": engine}}, "algorithm": {"use_kl_in_reward": False}}
    return HostedJob("0.4", config).job().cost_settings


def test_sglang_async_has_the_costs_of_sglang():
    assert costs_of("sglang_async") == costs_of("sglang") != costs_of("vllm")
