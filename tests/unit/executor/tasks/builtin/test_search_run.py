"""A whole run with searches: a server that is down gives no reward, and the record is a workload."""

import socket

import pandas as pd

from libra.core.ids import EndReason
from libra.workloads.opening import open_workload
from libra.workloads.parquet import RunWorkload
from tests.support.fake_run import run_fake
from tests.support.fake_server import FakeConfig

DIALOGUE = (
    "dialogue: {max_turns: 3, chat: false, instructions: false, loose_calls: true, turn_start: '<answer>'}"
)
ROOM = ("heterogeneous_rollout.max_model_len=1000", "executor.trainer.max_seq_length_tokens=1000")
ENGINE = FakeConfig(max_model_len=1000, vocab_size=128, tokens_per_s=4000)


def test_a_server_that_stays_down_stops_the_run_and_nothing_is_trained(tmp_path):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        down = f"backend: searxng, searxng: {{url: '{url}', num_tries: 1, max_requests_per_s: 0, outage_limit_s: 0}}"
        run = run_fake(
            tmp_path, f"workload.environment={{kind: search_r1, {down}, {DIALOGUE}}}", *ROOM, fake=ENGINE
        )
    assert f"failing for 0 s, the last with: search: {url}: no connection" in str(run.outcome.error)
    assert not run.trainer.batches


def test_the_run_can_be_simulated(tmp_path):
    run = run_fake(tmp_path, f"workload.environment={{kind: search_r1, {DIALOGUE}}}", *ROOM, fake=ENGINE)
    assert run.outcome.reason is EndReason.STEPS_DONE
    turns = pd.read_parquet(run.outcome.attempt / "turns.parquet")
    calls = turns[turns.tool_name == "search"]
    assert set(calls.tool_status.dropna()) <= {"success", "failure"}  # some were under way at the end
    assert len(calls) >= 2 * 3 * 8  # of the trajectories of three steps
    source = open_workload(RunWorkload(path=str(run.outcome.attempt)), seed=0, n_samples=4, base_dir=tmp_path)
    chunk = source.next_chunk()
    assert "search" in chunk.tool_names
    assert chunk.payload_tokens.max() > 10
