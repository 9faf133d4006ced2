"""Each mechanism across separate hosts, on real vLLM and Megatron. Every load of weights is verified by log-probs.

Direct sync and a trainer over two hosts are in test_real_faults.py.
"""

import json
import shutil

import pytest
import yaml

from executor.startup.model_source import find_source
from executor.testing.tiny_model import make_tiny_model
from libra.core import events as ev
from sim.runner.attempts import trained_trajectories
from sim.validation.replay import replay
from tests.real.slurm.hosts import LOGIN
from tests.real.test_agents import EXAMPLE
from tests.real.test_fleet import SMALL
from tests.real.test_swap import forced
from tests.support.loan_runs import ALTERNATING, LENDS, had_joiners
from tests.support.real_job import BATCH, ENDLESS, RealJob
from tests.support.slurm import ROOT
from tests.support.slurm_runs import SlurmRun

pytestmark = [pytest.mark.real, pytest.mark.timeout(3000), pytest.mark.filterwarnings("default")]

TWO_HOSTS = "cluster={num_nodes: 2, gpus_per_node: 1}"
TWO_ENGINES = "heterogeneous_rollout.instances=[{tp: 1, count: 2}]"


def assert_on_policy(rows):
    """Some step changed the weights, and every step's samples came from the weights that the trainer had."""
    assert any(row["figures"]["updated"] for row in rows[:-1])
    assert max(row["figures"]["logprob_diff_max"] for row in rows) < 1e-3


def test_an_outside_agent_trains_with_disk_sync(hosts, tmp_path):
    words = (EXAMPLE / "words.txt").read_text().splitlines()
    model = make_tiny_model(tmp_path / "tiny", initializer_range=0.1, words=words)
    sets = (
        TWO_HOSTS,
        "total_steps=3",
        "executor.weight_sync.mode=disk",
        "executor.evaluation={enabled: false}",
    )
    run = RealJob(hosts, model, *sets, experiment=EXAMPLE / "experiment.yaml").queue()
    run.assert_done(3, BATCH, num_attempts=1)
    assert_on_policy(run.steps())
    assert all(row["agent_calls"]["first"] == BATCH and not row["dropped"] for row in run.steps())


def test_an_outside_agent_trains_an_adapter_on_fsdp_ranks_of_two_hosts(hosts, tmp_path):
    words = (EXAMPLE / "words.txt").read_text().splitlines()
    model = make_tiny_model(tmp_path / "tiny", initializer_range=0.1, words=words)
    sets = ("trainer.lora.rank=4", "train_gpus=2", "total_steps=3", "executor.evaluation={enabled: false}")
    run = RealJob(hosts, model, *sets, experiment=EXAMPLE / "experiment.yaml").queue()
    run.until(lambda: all(map(run.node_of, ("rank-0", "rank-1"))))
    assert run.node_of("rank-0") != run.node_of("rank-1")
    run.assert_done(3, BATCH, num_attempts=1)
    assert_on_policy(run.steps())
    assert (run.out / "final/adapter/adapter_model.safetensors").exists()


def test_colocation_on_two_hosts(hosts, model):
    sets = (TWO_HOSTS, TWO_ENGINES, "colocate=true", "total_steps=4", "max_head_offpolicyness=0")
    run = RealJob(hosts, model, *sets).queue()
    run.until(lambda: all(map(run.node_of, ("replica-0", "replica-1", "rank-0", "rank-1"))))
    assert (
        run.node_of("replica-0") == run.node_of("rank-0") != run.node_of("rank-1") == run.node_of("replica-1")
    )
    run.assert_done(4, BATCH, num_attempts=1)
    assert_on_policy(run.steps())
    assert "through the disk" not in run.log()


def test_a_cluster_swap_moves_a_host_from_rollout_to_training(hosts, model):
    sets = (ENDLESS, *forced(2, [1]), TWO_ENGINES, f"batch_size={BATCH}")
    run = RealJob(hosts, model, *sets, experiment="experiments/executor_swap_cpu.yaml").queue()
    run.until(lambda: run.plan_changes() == ["applied"])
    run.until_more_steps(3)
    assert {run.node_of("rank-0"), run.node_of("rank-1")} == {"node1", "node3"}
    run.stop(num_attempts=1)
    (resized,) = run.events(ev.TrainerResized)
    assert [load for load in run.events(ev.WeightsLoaded) if load.started_s > resized.finished_s]


def test_a_replica_on_another_host_is_lent_and_returned_twice(hosts, model):
    run = RealJob(
        hosts, model, *LENDS, *ALTERNATING, TWO_ENGINES, "cluster={num_nodes: 3, gpus_per_node: 1}"
    ).queue()
    run.until(lambda: had_joiners(run.out, 0, 1, 0, 1, 0))
    run.stop(num_attempts=1)
    assert not any(words in run.log() for words in ("did not join", "is lost", "launched again")), run.log()


def test_two_pipelines_train_on_a_host_each_and_roll_out_on_both(hosts, model, tmp_path):
    own = {"experiment": str(ROOT / "experiments/executor_cipher_cpu.yaml"), "set": SMALL}
    pipelines = {"a": own | {"train": 0, "rollout": "0-1"}, "b": own | {"train": 1, "rollout": "0-1"}}
    fleet = {"name": "pair", "fleet": {"num_nodes": 2, "gpus_per_node": 1, "pipelines": pipelines}}
    (path := tmp_path / "fleet.yaml").write_text(yaml.safe_dump(fleet))
    run = SlurmRun(hosts, tmp_path / "run")
    run.submit(path, f"executor.model_path={model}", "executor.engines.startup_timeout_s=900")
    run.assert_ends("COMPLETED", 0)
    assert replay(run.out).difference == ""
    for name in pipelines:
        folder = run.out / "pipelines" / name
        assert sorted(trained_trajectories(folder).trajectory_id) == list(range(3 * BATCH))
        assert_on_policy(SlurmRun(hosts, folder).steps())


@pytest.mark.timeout(7200)
def test_the_main_job_learns_from_a_hub_name_and_loses_a_host_on_the_way(hosts, tmp_path):
    """The task of `make train`. Only the login host has the model, and no host reaches the hub."""
    source = find_source("HuggingFaceTB/SmolLM2-135M-Instruct", tmp_path)
    source.download()
    repository = source.folder.parents[1]
    cache = hosts.local_path(LOGIN, hosts.env["HF_HOME"]) / "hub"
    shutil.copytree(repository, cache / repository.name, symlinks=True)
    run = SlurmRun(hosts, tmp_path / "run")
    sets = (TWO_HOSTS, "colocate=false", "slurm.nodes=3", "executor.engines.startup_timeout_s=900")
    sets += ("executor.weight_sync.mode=disk",)
    run.submit(ROOT / "experiments/train/lookup_cpu.yaml", *sets, "executor.checkpoint.interval_steps=4")
    run.until(lambda: (run.out / "checkpoints/step-000004").exists() and len(run.steps()) > 4, 3600.0)
    assert (run.node_of("replica-0"), run.node_of("rank-0")) == ("node2", "node3")
    hosts.fail_node("node3")
    run.until(lambda: run.job.has_ended, 5400.0)
    run.assert_done(16, 32, num_attempts=2)
    print(run.log())
    last = json.loads((run.out / "eval.jsonl").read_text().splitlines()[-1])
    assert last["version"] == 16
    assert last["reward_mean"] > 1 / 3 + 3 * last["reward_stderr"]
    assert (run.out / "final/model.safetensors").exists()
