"""Advice reads both of verl's limits of asynchrony, leaves its sampler alone, and times a steady step."""

import pytest

import sim
from benchmarks.asynchrony import advice
from libra.core.asynchrony import NO_AGE_LIMIT
from tests.support.advice import shrink_search
from tests.unit.sim.advice.jobs import prepared, step_s

pytestmark = pytest.mark.filterwarnings("ignore")

JOB = """algorithm.adv_estimator=grpo data.max_prompt_length=1024 data.max_response_length=16384
actor_rollout_ref.model.path=Qwen/Qwen3-4B actor_rollout_ref.actor.ppo_mini_batch_size=16
actor_rollout_ref.actor.use_dynamic_bsz=True actor_rollout_ref.actor.ppo_max_token_len_per_gpu=18000
actor_rollout_ref.rollout.name=vllm actor_rollout_ref.rollout.n=8 trainer.nnodes=1 trainer.n_gpus_per_node=8
actor_rollout_ref.rollout.tensor_model_parallel_size=1 trainer.total_training_steps=100"""
SYNC = f"python3 -m verl.trainer.main_ppo {JOB} data.train_batch_size=16"
COLOCATED = f"{SYNC} trainer.v1.trainer_mode=colocate_async"
SPLIT = f"""{SYNC} trainer.v1.trainer_mode=separate_async trainer.v1.separate_async.parameter_sync_step=1
actor_rollout_ref.rollout.checkpoint_engine.backend=nccl actor_rollout_ref.rollout.nnodes=1
actor_rollout_ref.rollout.n_gpus_per_node=8"""
FULLY = f"""python3 -m verl.experimental.fully_async_policy.fully_async_main {JOB} data.train_batch_size=0
data.gen_batch_size=1 rollout.total_rollout_steps=1600 actor_rollout_ref.hybrid_engine=False rollout.nnodes=1
rollout.n_gpus_per_node=8 async_training.trigger_parameter_sync_step=1"""
THRESHOLD, STRATEGY = (f"trainer.v1.sampler.max_off_policy_{name}" for name in ("threshold", "strategy"))
REQUEST = {"mean_response_tokens": 1000, "framework_version": "0.9.0"}


@pytest.fixture
def script(tmp_path):
    def write(*parts):
        (path := tmp_path / "job.sh").write_text(" ".join(" ".join(parts).split()) + "\n")
        return path

    return write


@pytest.fixture
def small_search(monkeypatch):
    shrink_search(monkeypatch, 4000, is_rough=True, with_executor=False)


@pytest.mark.parametrize(
    ("parts", "expected"),
    [
        ([SPLIT], (1, 7, "drop_finished")),
        ([COLOCATED, "trainer.v1.colocate_async.num_warmup_batches=0.5"], (0.5, 7, "drop_finished")),
        ([SPLIT, f"{STRATEGY}=wait {THRESHOLD}=6"], (1, 5, "wait")),
        ([SPLIT, f"{STRATEGY}=wait {THRESHOLD}=2"], (1, 1, "wait")),
        ([SPLIT, f"{STRATEGY}=wait {THRESHOLD}=1"], (1, 1, "wait")),
        ([SPLIT, f"{THRESHOLD}=null"], (1, NO_AGE_LIMIT, "wait")),
        ([FULLY], (0.1, NO_AGE_LIMIT, "wait")),
        ([SYNC, f"{THRESHOLD}=3"], (0, 0, "wait")),
    ],
    ids=["default", "fraction", "wait", "one limit", "below the warm-up", "null", "fully", "sync"],
)
def test_both_limits_are_read(script, parts, expected):
    job = prepared(script(*parts), **REQUEST)
    resolved = job.timer.resolved(job.study.given())
    experiment, rule = resolved.experiment, resolved.policies["training"].config.on_stale
    assert (experiment.batches_ahead, experiment.max_head_offpolicyness, rule) == expected


def test_a_step_follows_the_samplers_age_limit(script):
    tight, loose = (
        step_s(prepared(script(SPLIT, f"{STRATEGY}=wait {THRESHOLD}={n}"), **REQUEST)) for n in (2, 6)
    )
    assert loose < 0.8 * tight


def test_one_batch_ahead_at_best_about_halves_a_step_that_waits_for_its_longest_response(script):
    on_policy = step_s(prepared(script(SYNC), **REQUEST))
    stale = step_s(prepared(script(COLOCATED, f"{STRATEGY}=wait {THRESHOLD}=2"), **REQUEST))
    assert 0.45 * on_policy < stale < 0.7 * on_policy


def test_a_step_is_that_of_a_long_simulation_on_another_seed(tmp_path):
    advised_s, simulated_s = advice.steps_s(202, tmp_path)
    assert advised_s == pytest.approx(simulated_s, rel=advice.MOST_ERROR)


@pytest.mark.usefixtures("small_search")
def test_no_row_changes_the_sampler_and_a_note_states_it(script):
    found = sim.advise(script(SPLIT), gpu="H100", max_staleness=1, **REQUEST)
    assert any("colocate_async" in change for each in found.options for change in each.changes)
    assert not [change for each in found.options for change in each.changes if "sampler" in change]
    assert any(
        "the sampler drops a group that would be older than 7 steps" in each for each in found.assumptions
    )


@pytest.mark.usefixtures("small_search")
def test_the_star_stays_within_a_fraction_of_a_batch(script):
    found = sim.advise(script(FULLY), gpu="H100", max_staleness=1, **REQUEST)
    assert {each.staleness for each in found.options} == {0, 0.1, 1}
    assert found.options[found.advised].staleness <= 0.1
