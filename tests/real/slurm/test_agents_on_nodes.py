"""Agents that are spread over the separate hosts of a job. Engines and ranks are stand-ins."""

import json
import re
from urllib.parse import urlsplit

import pytest

from libra.core import events as ev
from tests.real.slurm.hosts import ADDRESSES
from tests.support.stand_in_run import BATCH, StandInRun

pytestmark = [pytest.mark.real, pytest.mark.timeout(900), pytest.mark.filterwarnings("default")]


def test_agents_run_on_every_node_and_the_run_outlives_one_of_them(hosts, tmp_path, model):
    def noted():
        return [json.loads(path.read_text()) for path in tmp_path.glob("agent-*")]

    row = {"do": "leave_things", "folder": str(tmp_path), "hangs_on": "node2"}
    (tmp_path / "rows.jsonl").write_text(json.dumps(row) + "\n")
    run = StandInRun(hosts, tmp_path, model)
    agent = {"kind": "agent", "data_path": "rows.jsonl", "function": "tests.support.outside_agents:run"}
    text = run.experiment.read_text()
    run.experiment.write_text(text.replace("{kind: cipher, num_keys: 5}", json.dumps(agent)))
    run.allow()
    run.queue(
        *("workload.environment.all_nodes=true", "slurm.nodes=4", "total_steps=2"),
        *("workload.max_prompts=16", "max_concurrent_rollouts=4", "policies.recovery.max_failure_rate=0.9"),
    )
    run.until(lambda: len(noted()) > 8 and any(each["node"] == "node2" for each in noted()))
    assert run.node_of("replica-0") == "node2"  # The loss of a trainer's node would restart the run.
    hosts.fail_node("node2")
    run.assert_ends("COMPLETED", 0)
    assert [len(row["prompts"]) * 4 for row in run.steps()] == [BATCH] * 2
    assert {each["node"] for each in noted()} >= {"node1", "node2", "node3", "node4"}
    # The first agent is that of the checks before the run, which uses loopback.
    assert {urlsplit(each["url"]).hostname for each in noted()} == {"127.0.0.1", ADDRESSES["node1"]}
    # A lost node's episode is tried again, and fails only if its group is sampled anew.
    assert re.search(r"its node was lost; see \S+agents_node2.log", run.log())
    errors = [each.error for each in run.events(ev.TrajectoryFinished) if each.error]
    assert all(error.endswith("agents_node2.log") for error in errors), errors
