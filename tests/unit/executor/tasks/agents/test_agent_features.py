"""Agents together with streaming training, loans, swaps and several nodes, on stand-in engines and ranks."""

import asyncio
import json
from collections import Counter
from dataclasses import replace

import pytest

from libra.core import events as ev
from libra.core.ids import EndReason
from libra.planner.history import sizes_of
from libra.workloads.recorded import RecordedSource
from sim.validation.replay import replay
from tests.support import fake_run, swapping
from tests.support.fake_server import FakeConfig
from tests.support.swapping import Swaps, events_of, forced
from tests.unit.executor.runtime.test_colocation import COLOCATED
from tests.unit.executor.runtime.test_streaming import check_finished, streamed_run
from tests.unit.executor.sharing.lending.test_runs import ALWAYS, launcher, run, settings, trained_with  # noqa: F401 - fixtures
from tests.unit.executor.tasks.agents.test_agents import is_alive, noted, plan_for, play, train


def forking_agent(folder):
    (folder / "rows.jsonl").write_text('{"do": "extend_and_fork"}\n')
    agent = {
        "kind": "agent",
        "data_path": f"{folder}/rows.jsonl",
        "function": "tests.support.outside_agents:run",
    }
    return f"workload.environment={json.dumps(agent)}"


def check_batches(done):
    """Each trajectory has its two sequences, with three turns of four tokens between them."""
    assert done.trainer.batches
    for batch in done.trainer.batches.values():
        assert [int(each.loss_mask.sum()) for each in batch.samples] == [8, 4] * (len(batch.samples) // 2)
    assert not any(row["dropped"].get("environment_failed") for row in done.steps)
    assert replay(done.outcome.attempt).difference == ""


@pytest.fixture
def without_cipher(monkeypatch):
    for module in (fake_run, swapping):
        monkeypatch.setattr(module, "EXPERIMENT", module.EXPERIMENT.replace(", num_keys: 5", ""))


@pytest.mark.usefixtures("without_cipher")
@pytest.mark.parametrize(
    "sets",
    [("executor.weight_sync.mode=direct",), COLOCATED],
    ids=["split", "colocated"],
)
def test_agents_train_with_streaming(tmp_path, sets):
    done = streamed_run(tmp_path, forking_agent(tmp_path), *sets, limit_s=200)
    check_finished(done)
    check_batches(done)


@pytest.mark.usefixtures("without_cipher")
def test_agents_train_while_a_replica_is_lent(tmp_path, run):  # noqa: F811
    sets = ("batch_size=4", "max_concurrent_rollouts=4", *settings(**ALWAYS, max_workers=1))
    check_batches(run(forking_agent(tmp_path), *sets, until=trained_with(1, 1)))


@pytest.mark.usefixtures("without_cipher")
def test_agents_train_across_a_swap(tmp_path, monkeypatch):
    swaps = Swaps(tmp_path, monkeypatch, FakeConfig(max_model_len=64, vocab_size=128))
    done = swaps.run(forking_agent(tmp_path), forced(4, [2, 2]), until=Swaps.applied)
    assert len(events_of(done.outcome.attempt, ev.TrainerResized)) == 1
    check_batches(done)
    sizes = sizes_of(RecordedSource(done.root))  # What `libra plan` and `libra advise` make of this run.
    assert set(sizes.context_tokens - sizes.prompt_tokens) == set(sizes.output_tokens) == {12}


class Host:
    """This machine, as a node that names itself to its programs."""

    def __init__(self, machine, name):
        self.machine, self.name, self.address = machine, name, machine.address

    async def start(self, program):
        return await self.machine.start(replace(program, env={**program.env, "NODE": self.name}))

    def __getattr__(self, name):
        return getattr(self.machine, name)


@pytest.fixture
def two_nodes(monkeypatch):
    machine = fake_run.this_machine()
    machine.nodes = [Host(machine, "a"), Host(machine, "b")]
    monkeypatch.setattr(fake_run, "this_machine", lambda: machine)
    return machine


def test_agents_are_spread_over_the_nodes_and_leave_nothing(tmp_path, two_nodes, monkeypatch):
    monkeypatch.setenv("LIBRA_RUN_SECRET", "not for agents")
    done = train(tmp_path, ["leave_things"], all_nodes=True)
    assert sorted(each["node"] for each in noted(tmp_path)) == ["a", "b"]
    assert not any(is_alive(pid) for each in noted(tmp_path) for pid in each["pids"])
    assert sorted(path.name for path in (done.root / "logs").glob("agents*")) == [
        "agents_a.log",
        "agents_b.log",
    ]


def test_the_agents_of_a_lost_node_run_again_on_another(tmp_path, two_nodes):
    async def lose_b(_):
        while not any(each["node"] == "b" for each in noted(tmp_path)):
            await asyncio.sleep(0.01)
        two_nodes.nodes = two_nodes.nodes[:1]

    plan = plan_for(tmp_path, [{"do": "leave_things", "hangs_on": "b"}], all_nodes=True)
    done = play(tmp_path, plan, during=lose_b)
    assert (done.outcome.reason, done.steps[0]["dropped"], done.steps[0]["limits"]) == (
        EndReason.STEPS_DONE,
        {},
        {},
    )
    assert Counter(each["node"] for each in noted(tmp_path))["b"] == 1
