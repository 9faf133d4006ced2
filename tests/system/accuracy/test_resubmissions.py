"""A turn that is cut into chunks pays for each resubmission, and `calibrate --run` finds that price."""

from dataclasses import replace
from pathlib import Path

import pytest

import sim
from benchmarks.accuracy.chunks import job, rollout_seconds, slowdowns
from libra.cost.serving.calibration import load_calibration
from sim.engine.base import Request
from sim.validation import engine_traces, trace_fitting
from sim.validation.calibrate_run import calibrate_run
from tests.system.accuracy.test_calibrate_run import defaults_recorded as defaults_recorded

ROOT = Path(__file__).parents[3]
FACTORS = "cost.rollout.step_time_factors"


def simulated(sizes, settings):
    return sim.run(*job(Path("model"), sizes, rounds=2), set=settings)


def seconds(sizes, settings):
    return rollout_seconds(simulated(sizes, settings).record, len(sizes))


def test_chunks_of_eight_tokens_slow_a_cpu_engine_down():
    settings = {"batch_size": 16, "workload.num_prompts": 4, "workload.max_new_tokens": 64}
    (slowdown,) = slowdowns(seconds((0, 8), settings))
    assert 1.5 < slowdown < 2.3  # A real engine took 1.9 times as long.


def test_whole_turns_do_not_pay():
    cheap, dear = (seconds((0, 8), {FACTORS: {1: [1, 1, 1, r]}}) for r in (1, 3))
    assert dear[:, 0] == pytest.approx(cheap[:, 0])
    assert (dear[:, 1] > 1.3 * cheap[:, 1]).all()


@pytest.mark.parametrize("factor", [0.5, 10.0])
def test_a_fit_to_one_chunk_size_predicts_the_others(defaults_recorded, factor):
    truth = {FACTORS: {1: [3.0, 2.0, 3.0, factor]}}
    run = simulated((0, 16), truth)
    costs = calibrate_run(run.directory).settings
    real, predicted = (seconds((0, 8, 32, 128), each) for each in (truth, costs))
    assert predicted == pytest.approx(real, rel=0.1)


def test_rare_resubmissions_get_no_factor_of_their_own(defaults_recorded):
    run = simulated((0, 128), {FACTORS: {1: [3.0, 3.0, 3.0, 6.0]}})
    assert calibrate_run(run.directory).settings[FACTORS] == {1: pytest.approx(3.0, rel=0.05)}


def test_the_default_for_gpus_fits_the_h200_traces(monkeypatch):
    """A later turn of a trajectory extends a cached context as a chunk does, so it is priced as a resubmission."""
    known = load_calibration(ROOT / "libra/cost/calibrations/h200_qwen3-4b_tp1_vllm0.26.0.yaml")
    losses = dict.fromkeys((0.0, 1e-4, 2e-4, 4e-4, 8e-4, 16e-4), 0.0)
    for name, concurrency in (("terminalbench", 64), ("taubench", 96)):
        trace = engine_traces.read_turn_trace(
            ROOT / f"benchmarks/data/h200/trace_q4b_tp1_{name}_c{concurrency}.csv"
        )

        def marked(turn, *rest, first=trace.first_turn):
            request = Request(turn, *rest)
            request.is_resubmission = turn not in first
            return request

        monkeypatch.setattr(trace_fitting, "Request", marked)
        for each in losses:
            played = trace_fitting.replay(
                trace, replace(known.cost, resubmission_s=each), known.settings, concurrency
            )
            error = trace_fitting.score(trace, played).error
            losses[each] += sum(
                (weight * error(figure)) ** 2 for figure, weight in trace_fitting.TRACE_FIGURES.items()
            )
    print({each: round(loss, 4) for each, loss in losses.items()})
    assert losses[known.cost.resubmission_s] < 1.2 * min(losses.values()) < losses[8e-4]
