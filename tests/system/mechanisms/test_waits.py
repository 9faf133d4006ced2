"""A turn that is aborted and resumed waits only while it is not generating."""

from dataclasses import dataclass

import pytest

import sim
from libra.api import AbortTurn, Place, Placement, RunStarted, SetTimer, TimerFired
from tests.system.tiny import write_experiment


@dataclass(frozen=True)
class PreemptsConfig:
    times_s: tuple[float, ...] = (2.0, 5.0)


class Preempts:
    def __init__(self, config: PreemptsConfig, rng):
        self.times_s = config.times_s
        self.placement = Placement(lambda trajectory, view: (0, "the only one"))

    def on_event(self, now, event, view):
        yield from self.placement.on_event(event, view)
        if isinstance(event, RunStarted):
            yield from (SetTimer(f"chunk {at_s}", at_s, "end of a chunk") for at_s in self.times_s)
        elif isinstance(event, TimerFired) and event.key.startswith("chunk"):
            for each in [each for each in view.trajectories.values() if each.place is Place.GENERATING]:
                yield AbortTurn(each.trajectory_id, each.submit_id, "end of a chunk")


@pytest.mark.parametrize("record", ["full", "summary"])
def test_generating_before_an_abort_is_no_waiting_but_the_engines_queue_is(tmp_path, record):
    rollout = {"instances": [{"tp": 1}], "engine": {"max_num_seqs": 2}}
    changes = {"train_gpus": 0, "n_samples": 1, "heterogeneous_rollout": rollout}
    changes["cost.rollout.resubmission_wait_s"] = 0  # which is a wait
    path = write_experiment(tmp_path, changes | {"workload": {"kind": "requests", "path": "r.csv"}})
    (tmp_path / "r.csv").write_text("t,prompt_tokens,output_tokens\n0,50,100\n0,50,100\n0,50,1500\n")
    plain, chunked = sim.run(path, record=record), sim.run(path, Preempts, record=record)
    assert chunked.summary["num_aborted_turns"] == 2
    assert chunked.summary["num_failed_turns"] == 0
    assert plain.summary["queue_p95_s"] > 0.5  # the third waits for one of the others
    for name in ("ttft_mean_s", "ttft_p95_s", "engine_ttft_mean_s", "prefix_hit_rate"):
        assert chunked.summary[name] == plain.summary[name]
    for name in ("queue_mean_s", "queue_p95_s", "replica_wait_mean_s"):
        assert chunked.summary[name] == pytest.approx(plain.summary[name], abs=0.02)
    assert chunked.summary["turn_latency_p99_s"] > plain.summary["turn_latency_p99_s"]
