"""Figures by hand."""

import math

import numpy as np
import pytest

from libra.record.frames import step_times, summary
from libra.record.reader import Run
from libra.record.summary.definitions import headline
from libra.record.summary.metrics import METRICS, PARTS, SummaryBuilder, publication_s, tail_share
from libra.record.writer import RunWriter


def column(*values):
    return np.array(values)


def hand_made():
    builder = SummaryBuilder()
    builder.add_turns(
        {
            "status": np.array(["finished", "finished", "aborted", "prompt_too_long"], dtype=object),
            "trajectory_id": column(0, 1, 2, 3),
            "ready_s": column(0.0, 7.0, 0.0, 0.0),
            "submitted_s": column(0.0, 10.0, 0.0, 0.0),
            "started_s": column(1.0, 13.0, math.nan, math.nan),
            "first_token_s": column(2.0, 14.0, math.nan, math.nan),
            "finished_s": column(5.0, 20.0, 1.0, 0.0),
            "prompt_tokens": column(100, 200, 60, 40),
            "output_tokens": column(30, 50, 20, 0),
            "cached_tokens": column(0, 100, 0, 0),
            "recomputed_tokens": column(7, 0, 0, 0),
            "num_preemptions": column(1, 0, 0, 0),
        }
    )
    builder.add_trajectories(
        {
            "place": np.array(["trained", "trained", "finished", "dropped"], dtype=object),
            "trajectory_id": column(0, 1, 2, 3),
            "group_id": column(0, 0, 1, 2),
            "drop_reason": np.array([None, None, None, "stale"], dtype=object),
            "offered_tokens": column(30, 10, 50, 70),
            "data_source": np.full(4, None),
            "reward": np.full(4, math.nan),
            "arrival_s": column(0.0, 1.0, 5.0, 0.0),
            "started_s": column(0.0, 2.0, 5.0, 0.0),
            "finished_s": column(10.0, 20.0, 30.0, math.nan),
            "train_step": column(1, 1, -1, -1),
            "output_tokens": column(30, 10, 50, 10),
            "staleness_min": column(0.0, 2.0, math.nan, math.nan),
            "staleness_mean": column(0.5, 2.5, math.nan, math.nan),
            "staleness_max": column(1.0, 3.0, math.nan, math.nan),
            **{name: np.full(4, math.nan) for name in ("life_s", *PARTS.values())},
        }
    )
    builder.add_migrations(
        {
            "kind": np.array(["copy", "copy", "recompute", "copy"], dtype=object),
            "status": np.array(["finished", "refused", "finished", "finished"], dtype=object),
            "num_tokens": column(100, 0, 30, 28),
            "num_bytes": column(2**30, 0, 0, 2**29),
            "hidden_s": column(1.0, 0.5, math.nan, 0.0),
            "visible_s": column(0.0, 0.25, math.nan, 2.0),
        }
    )
    builder.add_whole(
        {
            "train_steps": {
                "version": column(1, 2),
                "num_tokens": column(400, 600),
                "staleness_max": column(0.0, 0.0),
                "started_s": column(20.0, 32.0),
                "finished_s": column(26.0, 36.0),
                "rollout_wait_s": column(20.0, 6.0),
                "resize_s": column(0.0, 1.0),
                "publish_started_s": column(26.0, 36.0),
                "publish_finished_s": column(28.0, 37.0),
                "load_last_s": column(30.0, 40.0),
            },
            "replicas": {
                "tp": column(1, 4),
                "ready_s": column(0.0, 0.0),
                "end_s": column(40.0, 50.0),
                "busy_s": column(30.0, 5.0),
                "paused_s": column(2.0, 5.0),
                "idle_s": column(8.0, 10.0),
                "down_s": column(0.0, 30.0),
                "prefill_s": column(10.0, 1.0),
                "prefill_tokens": column(93, 100),
                "lost_prefix_tokens": column(13, 25),
                "recomputed_tokens": column(7, 0),
                "output_tokens": column(60, 40),
                "num_steps": column(15, 5),
            },
            "pools": {
                "t_s": column(0.0, 20.0),
                "train_gpus": column(3, 2),
                "lent_gpus": column(0, 1),
                "rollout_gpus": column(5, 1),
                "transition_gpus": column(0, 3),
                "idle_gpus": column(0, 1),
            },
            "plans": {
                "plan_id": column(0, 1, 2, 3),
                "status": np.array(["applied", "kept", "applied", "refused"], dtype=object),
                "ready_s": column(0.0, 5.0, 26.0, 30.0),
                "applied_s": column(0.0, 5.0, 26.0, math.nan),
                "current_step_s": column(math.nan, 30.0, 20.0, math.nan),
                "step_s": column(math.nan, 30.0, 12.0, math.nan),
            },
        }
    )
    return builder.result(
        50.0,
        {
            "schedule_bound_s": 45.0,
            "makespan_bound_s": 40.0,
            "bound_longest_s": 40.0,
            "bound_work_s": 30.0,
            "bound_train_s": math.nan,
        },
    )


EXPECTED = {
    "makespan_s": 50.0,
    **dict.fromkeys(
        ("job_hours", "job_hours_low", "job_hours_high", "job_gpu_hours", "is_estimate"), math.nan
    ),
    "schedule_bound_s": 45.0,
    "schedule_bound_gap": 5 / 45,
    "makespan_bound_s": 40.0,
    "bound_gap": 0.25,
    "bound_longest_s": 40.0,
    "bound_work_s": 30.0,
    "bound_train_s": math.nan,
    "trained_tokens_per_s": 40 / 50,
    "output_tokens_per_s": 100 / 50,
    "trajectories_per_h": 3 / 50 * 3600,
    "train_tokens_per_s": 1000 / 50,
    "num_train_steps": 2,
    "step_s": (26 + 10) / 2,
    "step_rollout_wait_s": (20 + 3) / 2,
    "step_publish_s": 1.0,
    "step_resize_s": 0.5,
    "step_train_s": 5.0,
    "sync_s": 4.0,
    "tail_share": 0.0,
    "step_tail_share": 0.0,
    # These rows lack the times outside the engines; tests/unit/sim/results/test_outside_causes.py has those.
    **{
        f"straggler_{part}_share": math.nan
        for part in ("tool", "start", "reward", "slot_wait", "reward_wait")
    },
    **dict.fromkeys(
        ("slot_wait_mean_s", "evaluation_s", "evaluation_hold_s", "evaluation_outside_s"), math.nan
    ),
    "train_busy_share": 10 / 50,
    "train_idle_share": 40 / 50,
    "rollout_busy_share": (30 + 4 * 5) / 120,
    "rollout_paused_share": (2 + 4 * 5) / 120,
    "rollout_idle_share": (8 + 4 * 10) / 120,
    "rollout_down_share": 4 * 30 / 240,
    "rollout_busy_share_tp1": 30 / 40,
    "rollout_busy_share_tp2": math.nan,
    "rollout_busy_share_tp4": 5 / 20,
    "rollout_busy_share_tp8": math.nan,
    "gpu_time_s": 8 * 50,
    "gpu_training_share": 3 * (6 + 4) / 400,
    "gpu_generation_share": (30 + 4 * 5) / 400,
    "gpu_decode_share": (20 + 4 * 4) / 400,
    "gpu_prefill_share": (10 * 0.8 + 4 * 0.75) / 400,
    "gpu_recompute_share": (10 * 0.2 + 4 * 0.25) / 400,
    "gpu_trainer_wait_share": 3 * (50 - 10 - 3) / 400,
    "gpu_rollout_wait_share": (130 - 50 - 22) / 400,
    "gpu_sync_share": (3 * 3 + 22) / 400,
    "gpu_idle_share": 30 / 400,
    "gpu_transition_share": 90 / 400,
    "gpu_lent_share": 30 / 400,
    "num_plan_changes": 1,
    "plan_gain_predicted": 1 - 12 / 20,
    "plan_gain_realised": math.nan,  # one step on each side
    "queue_mean_s": 3.5,
    "queue_p95_s": 5.75,
    "turn_latency_p50_s": 9.0,
    "turn_latency_p95_s": 12.6,
    "turn_latency_p99_s": 12.92,
    "ttft_mean_s": 4.5,
    "ttft_p95_s": 6.75,
    "replica_wait_mean_s": 1.5,
    "replica_wait_p999_s": 0.999 * 3,
    "replica_wait_max_s": 3.0,
    "engine_queue_mean_s": 2.0,
    "engine_queue_p95_s": 2.9,
    "engine_latency_p50_s": 7.5,
    "engine_latency_p95_s": 9.75,
    "engine_latency_p99_s": 9.95,
    "engine_ttft_mean_s": 3.0,
    "engine_ttft_p95_s": 3.9,
    "trajectory_latency_p50_s": 19.0,
    "trajectory_latency_p95_s": 24.4,
    "num_turns": 2,
    "output_tokens": 100,
    "trained_output_tokens": 40,
    "wasted_output_tokens": 60,
    "wasted_share": 0.6,
    "dropped_output_tokens": 10,
    "leftover_output_tokens": 50,
    "trained_length_mean": 20,
    "trained_length_p95": 29,
    "offered_length_mean": 40,
    "offered_length_p95": 67,
    "length_bias": pytest.approx(20 / ((30 + 10 + 70) / 3) - 1),  # The one of 50 tokens is still in flight.
    "num_unknown_lengths": 0,
    "num_trained": 2,
    "num_trained_prompts": 1,
    "num_untrained_prompts": 2,
    "num_discarded_prompts": 1,
    "num_preemptions": 1,
    "recomputed_tokens": 7,
    "lost_prefix_tokens": 38,
    "decode_batch_mean": 100 / 20,
    "in_flight_mean": (10 + 18 + 25) / 50,
    "prefix_hit_rate": 100 / 360,
    "num_kv_migrations": 2,
    "num_failed_migrations": 1,
    "migrated_kv_tokens": 128,
    "migrated_kv_gib": 1.5,
    "migration_hidden_s": 1.5,
    "migration_visible_s": 2.25,
    "num_recompute_migrations": 1,
    "migration_recomputed_tokens": 30,
    "staleness_min": 0.0,
    "staleness_mean": (0.5 * 30 + 2.5 * 10) / 40,
    "staleness_max": 3.0,
    "num_trajectories": 4,
    "num_finished": 3,
    "num_dropped": 1,
    "num_failed_turns": 1,
    "num_aborted_turns": 1,
    "num_refused_prompts": 1,
}


def test_every_figure_by_hand():
    figures = hand_made()
    assert list(figures) == list(METRICS) == list(EXPECTED)
    assert figures == pytest.approx(EXPECTED, nan_ok=True)


def test_parts_in_any_order_give_the_same():
    rng = np.random.Generator(np.random.PCG64(1))
    turns = {name: rng.random(50) for name in ("submitted_s", "started_s", "first_token_s", "finished_s")}
    names = ("prompt_tokens", "output_tokens", "cached_tokens", "recomputed_tokens", "num_preemptions")
    turns |= {name: rng.integers(0, 99, 50) for name in names}
    whole, parts = SummaryBuilder(), SummaryBuilder()
    ready_s = rng.random(50)
    whole.add_finished_turns(turns, ready_s)
    for rows in (slice(30, 50), slice(0, 7), slice(7, 30)):
        parts.add_finished_turns({name: values[rows] for name, values in turns.items()}, ready_s[rows])
    assert parts.result(9.0) == pytest.approx(whole.result(9.0), rel=0, abs=0, nan_ok=True)


def test_what_is_said_of_training_is_unknown_without_a_step():
    figures = SummaryBuilder().result(1.0)
    for name in ("trained_tokens_per_s", "wasted_output_tokens", "wasted_share", "leftover_output_tokens"):
        assert math.isnan(figures[name]), name
    assert (headline(training=True), headline(training=False)) == (
        "trained_tokens_per_s",
        "output_tokens_per_s",
    )


@pytest.mark.parametrize(
    ("publish", "expected"),
    [
        ((5.0, 7.0), 2.0),
        ((5.0, 99.0), 5.0),  # the next step did not wait for its end
        ((3.0, 6.0), 1.0),  # it began before the step's end
        ((math.nan, math.nan), 0.0),  # none after this step
        ((11.0, 12.0), 0.0),  # after the next one began
    ],
)
def test_publication_is_what_lies_between_two_steps(publish, expected):
    steps = {
        "version": column(1, 2),
        "started_s": column(1.0, 10.0),
        "finished_s": column(5.0, 13.0),
        "publish_started_s": column(publish[0], math.nan),
        "publish_finished_s": column(publish[1], math.nan),
    }
    assert publication_s(steps).tolist() == [0.0, expected]


@pytest.mark.parametrize(
    ("finished", "begin", "share"),
    [
        ([1, 2, 3, 4, 5, 6, 7, 8, 9, 19], 0, 10 / 19),
        ([19, 9, 8, 7, 6, 5, 4, 3, 2, 1], 0, 10 / 19),
        ([1, 2, 3, 4, 5, 6, 7, 8, 9, 19], -1, 10 / 20),
        ([5.0], 0, 0.0),
        ([], 0, math.nan),
        ([3.0], 3.0, math.nan),
    ],
)
def test_tail_share(finished, begin, share):
    assert tail_share(np.array(finished, dtype=float), begin) == pytest.approx(share, nan_ok=True)


def test_metrics_are_documented():
    for name, metric in METRICS.items():
        assert metric.better in ("higher", "lower", "neutral"), name
        assert metric.unit
        assert metric.doc.endswith(".")


@pytest.fixture(scope="module")
def run(tmp_path_factory, story, info):
    directory = tmp_path_factory.mktemp("metrics") / "run"
    with RunWriter(directory) as writer:
        for step in story(num_groups=8, group_size=8).steps():
            writer.append(step)
        writer.close(info)
    return Run.open(directory)


def test_frames_agree_with_the_summary(run):
    figures = summary(run)
    wide = run.replicas[run.replicas["tp"] == 4][["busy_s", "paused_s", "idle_s"]].sum()
    assert wide["busy_s"] / wide.sum() == pytest.approx(figures["rollout_busy_share_tp4"])
    assert (run.turns["status"] == "finished").sum() == figures["num_turns"]
    steps = step_times(run)
    assert steps["step_s"].mean() == pytest.approx(figures["step_s"])
    parts = steps["rollout_wait_s"] + steps["publish_s"] + steps["train_s"]
    assert parts.to_numpy() == pytest.approx(steps["step_s"].to_numpy())
    assert steps["publish_s"].tolist()[:2] == pytest.approx([0.0, 0.5])
    assert (steps["rollout_wait_s"] >= -1e-9).all()
    assert steps["publish_s"].mean() == pytest.approx(figures["step_publish_s"])
    assert steps["rollout_wait_s"].mean() == pytest.approx(figures["step_rollout_wait_s"])
    assert figures["makespan_s"] == run.manifest["horizon_s"]
    trained = run.trajectories[run.trajectories["place"] == "trained"]["output_tokens"].sum()
    assert figures["trained_tokens_per_s"] == pytest.approx(trained / run.end_s)
    assert figures["wasted_output_tokens"] == run.turns["output_tokens"].sum() - trained
    assert steps["tail_share"].mean() == pytest.approx(figures["step_tail_share"])
    assert run.trajectories["finished_s"].count() == figures["num_finished"]
    assert len(run.trajectories) == figures["num_trajectories"]
