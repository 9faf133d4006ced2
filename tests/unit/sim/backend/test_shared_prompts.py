"""The price of a trainer that computes each group's prompt once."""

import pytest

import sim
from libra.config.document import apply_overrides, load_document
from libra.cost.hardware import find_gpu, find_model
from libra.cost.training.layout import TrainLayout
from libra.cost.training.shared_prompts import bundles_of, sharing_factors
from libra.cost.training.step_time import TrainCost
from libra.job.planning import problem_of, workload_sizes
from libra.job.resolve import resolve
from libra.planner.step_model import StepModel
from sim.backend.config import SimConfig
from sim.searches.space import Space
from tests.system.tiny import write_experiment

ON = {"trainer.share_prompts": True}
TAU = {
    "workload": {"kind": "preset", "preset": "tau_dialogue", "num_prompts": 8},
    "batch_size": 32,
    "n_samples": 8,
    "max_concurrent_rollouts": 32,
    "max_head_offpolicyness": 0,
    "cost.train.fixed_s": 0.0,
}


def members(groups, budget, ranks=1):
    return [bundle.members for bundle in bundles_of(groups, budget, ranks, 1, 1e9)]


def test_bundles_fit_the_budget_and_leave_no_rank_idle():
    group = (80, [100] * 4)
    assert members([group], 1000) == [(0, 1, 2, 3)]
    assert members([group], 130) == [(0, 1), (2, 3)]  # 100, then 20 and an eighth of the prompt
    assert members([group], 129) == members([group], 1000, ranks=4) == [(0,), (1,), (2,), (3,)]
    assert members([group, (0, [50, 50])], 1000) == [(0, 1, 2, 3), (4,), (5,)]


def test_factors_count_tokens_and_attention_and_a_short_prompt_keeps_the_faster_kernel():
    def factors(gpu, prompt, length):
        cost = TrainCost(find_gpu(gpu), find_model("Qwen3-8B"), TrainLayout(micro_batch_tokens=200_000))
        return sharing_factors(cost, [(prompt, [length] * 8)], 1)

    fewer, longer = factors("A100", 4000, 8000)
    assert 9 / 16 < fewer < 10 / 16  # the output layer, a tenth of this model, is not saved
    assert fewer * longer == pytest.approx(25 / 32)
    assert factors("H100", 4000, 8000) == pytest.approx((fewer, 434 / 380 * longer), rel=1e-3)
    assert factors("H100", 200, 8000) == (1, 1)


@pytest.mark.parametrize("streams", [False, True])
def test_a_run_trains_the_same_tokens_sooner_and_the_planner_expects_it(tmp_path, streams):
    path = write_experiment(tmp_path, TAU | {"stream_training": streams, "hardware_config": "A100"})
    steps = [sim.run(path, set=more).train_steps for more in ({}, ON)]
    assert steps[0]["num_tokens"].tolist() == steps[1]["num_tokens"].tolist()
    plain_s, shared_s = (
        (each["finished_s"] - each["started_s"] + each["streamed_s"].fillna(0)).sum() for each in steps
    )
    assert 0.45 < shared_s / plain_s < 0.85

    def planned_s(more):
        document = load_document(path)
        apply_overrides(document, more, "the test")
        given = resolve(document, {"sim": SimConfig})
        return StepModel(problem_of(given), workload_sizes(given)).train_s(given.experiment.train_layout())

    assert planned_s(ON) / planned_s({}) == pytest.approx(shared_s / plain_s, abs=0.1)


def test_groups_of_one_cost_what_they_did(tmp_path):
    path = write_experiment(tmp_path, {"n_samples": 1, "workload.repeat": 1, "total_steps": 1})
    assert sim.run(path, set=ON).summary["makespan_s"] == sim.run(path).summary["makespan_s"]


@pytest.mark.parametrize("static", [False, True])
def test_the_search_starts_with_them_and_a_static_setup_has_none(tmp_path, static):
    space = Space(load_document(write_experiment(tmp_path, ON)), static=static)
    (setup,) = space.first(1)
    assert space.resolved(setup).experiment.trainer.share_prompts != static
    assert ("no share_prompts" in dict(space.neighbours(setup))) != static


@pytest.mark.parametrize(
    ("more", "tries"),
    [
        ({}, True),
        ({"trainer.share_prompts": False}, True),
        ({"cost.profile": "generic"}, False),
        ({"executor.trainer.routing_replay": True}, False),
        ({"workload.preset": "dapo_math"}, True),
        ({"workload.preset": "dapo_math", "trainer.share_prompts": False}, False),
    ],
)
def test_the_search_keeps_their_default_and_otherwise_tries_them_with_long_prompts(tmp_path, more, tries):
    space = Space(load_document(write_experiment(tmp_path, TAU | {"cost.profile": "libra"} | more)))
    assert space.resolved(space.first(1)[0]).experiment.trainer.share_prompts is tries
