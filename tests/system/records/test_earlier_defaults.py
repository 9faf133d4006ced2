"""A run whose job relied on the defaults of an earlier release resumes with them. A new run gets today's."""

import json
from argparse import Namespace
from functools import reduce
from pathlib import Path

import pytest

from executor.cli.loading import load
from executor.cli.resuming import open_folder
from executor.startup.plan import make_plan
from tests.support.fake_run import run_fake
from tests.support.fake_server import FakeConfig
from tests.support.stored import unpack

BOUND, IN_FLIGHT = "max_head_offpolicyness", "max_concurrent_rollouts"
CONTEXT, NEW_TOKENS = "heterogeneous_rollout.max_model_len", "executor.sampling.max_new_tokens"
QUEUE = "heterogeneous_rollout.scheduling.max_queue_length"
SIZES = ("batch_size", "n_samples", "total_steps")
KEPT = (
    *(BOUND, IN_FLIGHT, QUEUE, CONTEXT, NEW_TOKENS, *SIZES),
    *("hardware_config", "cluster", "colocate", "train_gpus"),
    *("heterogeneous_rollout.instances", "heterogeneous_rollout.engine.block_size"),
    *("trainer.dtype", "executor.engines.dtype", "workload.limits"),
)
CHANGED = {
    "placed": {BOUND: 4, IN_FLIGHT: 64, QUEUE: 100, CONTEXT: 40_960, "hardware_config": "A800"},
    "planned": {BOUND: 4, NEW_TOKENS: 1024},
    "repair": {"workload.limits.max_turns": 4, "trainer.dtype": "bfloat16", NEW_TOKENS: 1024},
    "table": {"batch_size": 32, "n_samples": 4, "total_steps": 100},
}
"""The runs of tests/fixtures/write_defaults.py, with values that they had and that a new run no longer gets."""


@pytest.fixture(autouse=True)
def released(tmp_path, monkeypatch):
    unpack("79c1cf1a", "defaults", tmp_path)
    monkeypatch.chdir(tmp_path)


def job_of(name, *sets, fresh=False):
    return load(
        Namespace(experiment=Path(f"{name}.yaml"), launcher=None, sets=sets, out=Path(name), fresh=fresh)
    )


def stored(name):
    return json.loads(Path(name, "run.json").read_text())["config"]


def values(config, keys):
    return {key: reduce(dict.__getitem__, key.split("."), config) for key in keys}


@pytest.mark.parametrize("name", CHANGED)
def test_every_resume_has_the_bound_limits_context_hardware_and_layout_of_the_first_attempt(name):
    began = stored(name)
    assert values(began, CHANGED[name]) == CHANGED[name]
    layout = [f"trainer.train_{each}_size" for each in ("tp", "pp", "cp", "dp", "ep")]
    for _ in range(2):  # The first resume stores today's config version.
        job = job_of(name)
        assert values(job.tree(), (*KEPT, *layout)) == values(began, (*KEPT, *layout))
        open_folder(job, Path(name), print, fresh=False).close()


@pytest.mark.parametrize("name", CHANGED)
def test_a_fresh_run_of_the_same_job_gets_todays_defaults(name):
    hardware = "CPU" if name == "repair" else "H100"
    new = job_of(name, f"hardware_config={hardware}", "cluster.gpus_per_node=4", fresh=True)
    assert not values(new.tree(), CHANGED[name]).items() & CHANGED[name].items()


def test_an_interrupted_run_trains_its_other_steps_and_says_what_it_keeps(capsys):
    plan = make_plan(job_of("placed"))
    assert "it began under the earlier defaults of" in capsys.readouterr().err
    run = run_fake(Path(), given=plan, fake=FakeConfig(max_model_len=40_960, vocab_size=128), out="placed")
    assert sorted(run.trainer.batches) == [3, 4]
    assert values(stored("placed"), CHANGED["placed"]) == CHANGED["placed"]


def test_a_limit_that_the_job_now_sets_replaces_only_that_default():
    kept = values(job_of("placed", f"{IN_FLIGHT}=24").tree(), (BOUND, IN_FLIGHT, CONTEXT))
    assert kept == {BOUND: 4, IN_FLIGHT: 24, CONTEXT: 40_960}
