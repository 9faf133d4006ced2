"""Where a message names a key to set, setting it in the same call is accepted, and ends the message."""

import re
from dataclasses import dataclass

import pytest

import sim
from libra.api import Placement
from libra.core.errors import UserError
from tests.system.tiny import write_experiment

QUEUE = "heterogeneous_rollout.scheduling.max_queue_length"
PRESET = {"kind": "preset", "preset": "polytrace_math", "num_prompts": 64, "max_new_tokens": 64}


@dataclass(frozen=True)
class Config:
    chunk: int = 64


class Mine:
    def __init__(self, config: Config, rng):
        self.placement = Placement(lambda trajectory, view: (least := view.least_turns()) and (least[0], ""))

    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)


CALLS = {
    "run": lambda file, settings: sim.run(file, set=settings),
    "sweep": lambda file, settings: sim.sweep(
        file, ["least_connections", Mine], seeds=1, jobs=1, set=settings
    ),
}


@pytest.mark.parametrize("call", CALLS)
def test_following_a_warning_ends_it(tmp_path, call):
    file, key = write_experiment(tmp_path), "heterogeneous_rollout.gpu_memory_utilization"
    advice = rf"{key}: 1, .* set it to ([\d.]+)"
    (found,) = filter(None, (re.search(advice, each) for each in CALLS[call](file, {key: 1.0}).warnings))
    assert not [each for each in CALLS[call](file, {key: float(found[1])}).warnings if key in each]


def test_a_policys_setting_reaches_the_arms_that_have_it_and_one_that_none_has_is_refused(tmp_path, capsys):
    file = write_experiment(tmp_path)
    section = QUEUE.rpartition(".")[0]
    sweep = CALLS["sweep"](file, {QUEUE: 7, f"{section}.chunk": 9})
    routers = [
        sweep.run(name).manifest["config"]["heterogeneous_rollout"]["scheduling"]
        for name in ("least_connections", "Mine")
    ]
    assert [(each.get("max_queue_length"), each.get("chunk")) for each in routers] == [(7, None), (None, 9)]
    assert f"{QUEUE} applies only to the arms whose policy has that setting" in capsys.readouterr().err
    with pytest.raises(UserError, match="chunks: unknown key"):
        CALLS["sweep"](file, {f"{section}.chunks": 9})


def test_the_benchmarks_baseline_syncs_at_every_step_whatever_the_jobs_interval(tmp_path):
    file = write_experiment(tmp_path, {"max_head_offpolicyness": 2, "sync_interval": 2, "workload": PRESET})
    result = sim.benchmark(
        "least_connections", experiment=file, references=[], seeds=2, jobs=1, out=tmp_path / "out"
    )
    assert "nan" not in str(result).replace("*", " ").split()
    assert result.frame.reset_index().astype(str).eq("sync").to_numpy().any()
