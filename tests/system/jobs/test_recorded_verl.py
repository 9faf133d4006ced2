"""The record of a verl job is simulated as that job ran, and answers in verl's own flags."""

import itertools
import json
import re
from functools import cache

import numpy as np
import pytest

import sim
from benchmarks.frameworks.verl_prediction import later_steps_s
from libra.core.errors import UserError
from libra.frameworks.hosted import stored_job
from libra.record.reader import Run
from sim.cli.main import main
from sim.validation.calibrate_run import calibrate_run
from tests.support.advice import shrink_search
from tests.support.verl_timed import FILTERING, TimedJob

MODEL, ROLLOUT = "actor_rollout_ref.model", "actor_rollout_ref.rollout"
ASYNCHRONOUS = {"trainer.v1.trainer_mode": "colocate_async"}
GROWING = [400 + 120 * step for step in range(9)]


@pytest.fixture(scope="module")
def growing(tmp_path_factory):
    job = TimedJob(GROWING)
    return job, job.record(tmp_path_factory.mktemp("growing") / "job")


@pytest.fixture(scope="module")
def filtering(tmp_path_factory):
    """Return a function that records a job that filters groups, once for each share and seed."""

    @cache
    def recorded(equal_share, seed):
        job = TimedJob([800] * 12, equal_share=equal_share, settings=FILTERING, seed=seed)
        return job, job.record(tmp_path_factory.mktemp("filtering") / "job")

    return recorded


def short(tmp_path, settings=None, **libra):
    return TimedJob([200] * 2, num_groups=4, settings=settings or {}).record(tmp_path / "job", **libra)


def test_each_later_step_of_a_job_with_growing_answers_is_predicted_within_a_tenth(growing):
    job, record = growing
    simulated_s, _ = later_steps_s(record, 4, "verl", {})
    print("errors:", errors := simulated_s / job.steps_s[4:-1] - 1)
    assert len(errors) == 4
    assert np.abs(errors).max() < 0.1


@pytest.mark.parametrize(("equal_share", "seed"), [(0.15, 1), (0.4, 2), (0.6, 3)])
def test_the_mean_later_step_of_a_job_that_filters_groups_is_predicted_within_a_tenth(
    filtering, equal_share, seed
):
    """Its simulated steps all have the mean size, so they match the recorded ones only on average."""
    job, record = filtering(equal_share, seed)
    simulated_s, _ = later_steps_s(record, 4, "verl", {})
    print("error:", error := simulated_s.mean() / np.mean(job.steps_s[4:-1]) - 1)
    assert abs(error) < 0.1


def test_a_trainer_that_takes_most_of_the_step_is_fitted_too(tmp_path):
    job = TimedJob([500] * 4, num_groups=4, fixed_s=300.0)
    record = job.record(tmp_path / "job")
    estimated = sim.run({"workload": record}).record
    assert any("the recorded steps took 3" in note for note in estimated.manifest["notes"])
    run = sim.run({"workload": record}, set=calibrate_run(record).settings).record
    assert run.end_s / len(run.train_steps) == pytest.approx(np.mean(job.steps_s), rel=0.1)


def test_a_fit_of_the_engines_that_swings_ends_at_its_nearest_round(tmp_path, monkeypatch):
    def swinging(real, simulated, *, of_terms):
        level = real.token_s / simulated.token_s
        return np.full(4, level * (10 if next(rounds) % 2 == 0 else 1))

    rounds = itertools.count()
    monkeypatch.setattr("sim.validation.calibrate_run._correction", swinging)
    row = calibrate_run(short(tmp_path)).rows[0]
    assert row.after_s == pytest.approx(row.measured_s, rel=0.2)


def test_a_job_that_filters_groups_keeps_its_steps_and_says_what_they_hold(filtering):
    job, record = filtering(0.4, 2)
    run = sim.run({"workload": record}, set={"total_steps": 12}).record
    assert len(run.train_steps) == 12
    assert run.config["batch_size"] == pytest.approx(len(job.lengths) / 12, abs=8)
    assert run.config["max_concurrent_rollouts"] == 128
    assert any("filters groups" in each and "training on 128" in each for each in run.manifest["warnings"])


def test_seeds_draw_whole_steps_from_all_of_the_job_and_the_result_says_what_share(growing):
    job, record = growing
    drawn = set()
    for seed in range(4):
        run = sim.run({"workload": record}, set={"seed": seed}).record
        trained = run.trajectories.query("place == 'trained'")
        steps = (trained["source_id"].astype(int) // 128).groupby(trained["train_step"]).unique()
        assert steps.map(len).tolist() == [1] * 6
        drawn.add(tuple(each[0] for each in steps))
        assert trained["output_tokens"].mean() == pytest.approx(np.mean([*job.lengths.values()]), rel=0.2)
        assert any("67% of the recorded rollouts: 6 of 9 steps" in note for note in run.manifest["notes"])
    assert len(drawn) > 1
    assert all(sorted(each) == list(each) and each[-1] == 8 for each in drawn)


@pytest.mark.parametrize("settings", [{}, ASYNCHRONOUS], ids=["sync", "colocate_async"])
def test_the_record_has_the_servers_and_tokens_of_verls_own_requests_and_replays(tmp_path, settings):
    job = TimedJob([600] * 3, num_groups=4, settings=settings)
    run = Run.open(job.record(tmp_path / "job") / "attempts/001")
    turns = run.turns[run.turns["trajectory_id"].isin(list(job.lengths))]
    recorded = sorted(zip(turns["trajectory_id"], turns["replica_id"], turns["output_tokens"], strict=True))
    seen = [
        (name, int(server[-1]), tokens) for name, server, tokens in job.client.seen if name in job.lengths
    ]
    assert recorded == sorted(seen)
    assert (turns["status"] != "finished").any() == bool(settings)
    assert (run.manifest["warnings"], sim.replay(tmp_path / "job").difference) == ([], "")
    simulated = sim.run({"workload": tmp_path / "job"}).record
    assert simulated.config["max_batches_ahead"] == (1 if settings else None)
    played = simulated.trajectories.dropna(subset="finished_s")
    assert played["output_tokens"].tolist() == [job.lengths[int(each)] for each in played["source_id"]]


@pytest.mark.usefixtures("small_advice")
def test_an_asynchronous_record_is_fitted_by_advice_and_not_by_calibrate(tmp_path):
    job = TimedJob([600] * 6, num_groups=4, settings=ASYNCHRONOUS)
    record = job.record(tmp_path / "job")
    with pytest.raises(UserError, match=r"asynchronous job.*libra advise"):
        calibrate_run(record)
    advice = sim.advise(record, max_staleness=1)
    assert advice.options[0].step_s == pytest.approx(np.mean(job.steps_s[1:]), rel=0.15)


@pytest.mark.parametrize(
    ("settings", "key", "value"),
    [
        (
            {
                f"{MODEL}.path": "Qwen/Qwen2.5-32B",
                f"{MODEL}.lora_rank": 32,
                f"{MODEL}.target_modules": "all-linear",
            }
            | {f"{ROLLOUT}.tensor_model_parallel_size": 4, "trainer.n_gpus_per_node": 4},
            "trainer.lora.rank",
            32,
        ),
        (
            {f"{MODEL}.path": "Qwen/Qwen2.5-32B", f"{ROLLOUT}.quantization": "fp8", "trainer.nnodes": 4}
            | {f"{ROLLOUT}.gpu_memory_utilization": 0.7},
            "heterogeneous_rollout.engine.quantization",
            "fp8",
        ),
        (
            {"actor_rollout_ref.actor.strategy": "megatron"}
            | {"actor_rollout_ref.actor.megatron.tensor_model_parallel_size": 4},
            "trainer.train_tp_size",
            4,
        ),
        ({f"{ROLLOUT}.data_parallel_size": 2}, "heterogeneous_rollout.instances.0.count", 8),
    ],
    ids=["LoRA", "FP8", "Megatron", "data parallel"],
)
def test_the_simulated_job_has_the_recorded_settings(tmp_path, settings, key, value):
    record = short(tmp_path, settings)
    assert stored_job(record / "attempts/001").is_priced
    found = sim.run({"workload": record}).record.config
    for name in key.split("."):
        found = found[int(name) if name.isdecimal() else name]
    assert found == value


def test_a_job_whose_model_is_unknown_is_recorded_and_its_simulation_asks_for_the_model(tmp_path):
    record = short(tmp_path, {f"{MODEL}.path": "/models/mine"})
    with pytest.raises(
        UserError, match=r"model_arch_config: the job's model, /models/mine, is not known; give"
    ):
        sim.run({"workload": record})
    with pytest.raises(UserError, match="could not be modelled"):
        calibrate_run(record)
    run = sim.run({"workload": record, "model_arch_config": "Qwen3-4B"}).record
    assert (len(run.train_steps), run.config["batch_size"]) == (2, 32)


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("stream_training", True),
        ("max_concurrent_rollouts", 16),
        ("start_ahead.enabled", True),
        ("policies.admission.kind", "kv_aware"),
        ("heterogeneous_rollout.instances", [{"tp": 4, "count": 1}, {"tp": 2, "count": 2}]),
    ],
)
def test_what_verl_cannot_do_is_refused_unless_the_host_is_libra(tmp_path, key, value):
    record, more = short(tmp_path), {"heterogeneous_rollout.enabled": True}
    with pytest.raises(
        UserError, match=rf"{re.escape(key)}: verl cannot .*; leave it as recorded, or set sim.host"
    ):
        sim.run({"workload": record}, set=more | {key: value})
    assert (
        len(sim.run({"workload": record}, set=more | {key: value, "sim.host": "libra"}).record.train_steps)
        == 2
    )


@pytest.mark.parametrize("choices", [False, True])
def test_a_search_stays_within_what_verl_can_do(tmp_path, choices):
    job = {"workload": short(tmp_path)}
    found = sim.search(job, "verl", candidates=2, seeds=1, out=tmp_path / "search", choices=choices)
    config = sim.run(found.job).record.config
    assert (config["sim"]["host"], config["stream_training"], config["max_concurrent_rollouts"]) == (
        "verl",
        False,
        32,
    )


@pytest.fixture
def small_advice(monkeypatch):
    """Search only the job's own number of GPUs, within a small budget."""
    shrink_search(monkeypatch, 2000, is_rough=True)


@pytest.mark.usefixtures("small_advice")
def test_advice_fits_the_recorded_steps_and_names_verls_own_flags(growing, tmp_path, capsys):
    job, record = growing
    file = tmp_path / "advice.json"
    assert main(["advise", str(record), "--max-staleness=1", f"--json={file}", "--out", str(tmp_path)]) == 0
    print(said := capsys.readouterr().out)
    assert "trainer.v1.trainer_mode=" in said
    advice = json.loads(file.read_text())
    assert (advice["job"]["model"], advice["job"]["gpu"]) == ("Qwen3-8B", "H100")
    assert advice["options"][0]["step_s"] == pytest.approx(np.mean(job.steps_s), rel=0.1)


def test_an_asynchronous_record_has_both_of_verls_limits_unless_the_experiment_gives_its_own(tmp_path):
    job = {"workload": TimedJob([600] * 4, num_groups=4, settings=ASYNCHRONOUS).record(tmp_path / "job")}
    keys = ["max_batches_ahead", "max_head_offpolicyness", "policies.training.on_stale"]

    def limits(**settings):
        values = sim.check(job, set=settings).values["value"]
        return [*values[keys], values["max_concurrent_rollouts"] / values["batch_size"]]

    assert limits() == [1, 7, "drop_finished", 2]
    assert limits(max_batches_ahead=0.5) == [0.5, 7, "drop_finished", 1.5]
    assert limits(max_head_offpolicyness=2) == [None, 2, "wait", 3]
