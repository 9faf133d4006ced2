"""The real Codex CLI trains one step as an agent."""

import json
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import fake_run, scripted
from tests.support.agents import call
from tests.support.fake_server import FakeConfig
from tests.support.installs import installed

ROOT = Path(__file__).resolve().parents[2]
CONTEXT = 65_536
PATCH = "*** Begin Patch\n*** Add File: answer.txt\n+{}\n*** End Patch\n"

ON_LOOPBACK = ("unshare", "--map-root-user", "--net", "sh", "-ec", 'ip link set lo up; exec "$@"', "sh")

pytestmark = [pytest.mark.real, pytest.mark.installs, pytest.mark.timeout(900)]


@pytest.mark.parametrize("model", ["policy", "gpt-5.5"])
def test_codex_trains_one_step(tmp_path, request, model):
    """Codex offers an unknown model tools in namespaces, and one of OpenAI's a custom tool."""
    codex = installed("codex") / "node_modules/.bin/codex"
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        # Codex may call its makers, so this test starts itself again where there is nothing but loopback.
        command = [*ON_LOOPBACK, sys.executable, "-m", "pytest", "-p", "no:nbmake", request.node.nodeid]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        assert "1 passed" in done.stdout
        return
    scripted.write_rows(tmp_path / "rows.jsonl", [{"task": "Write 7 into answer.txt.", "answer": "7"}])
    task = {
        "kind": "agent",
        "data_path": "rows.jsonl",
        "function": f"{ROOT}/examples/codex/agent.py:run",
        "function_kwargs": {"codex": str(codex), "model": model, "sandbox": "danger-full-access"},
    }
    answers = iter("78")

    def script(prompt, turn):
        if turn:
            return call("goals__get_goal") if (turn, model) == (1, "policy") else "Done."
        if model == "policy":
            return call("exec_command", cmd=f"echo {next(answers)} > answer.txt")
        return call("apply_patch", input=PATCH.format(next(answers)))

    fake_run.write_model(tmp_path / "model", max_position_embeddings=CONTEXT)
    lengths = "heterogeneous_rollout.max_model_len", "executor.trainer.max_seq_length_tokens"
    sizes = "total_steps=1", "batch_size=2", "n_samples=2", "max_head_offpolicyness=0"
    sets = *sizes, *(f"{key}={CONTEXT}" for key in lengths), "executor.sampling.max_new_tokens=400"
    plan = fake_run.plan_of(
        tmp_path, *sets, "workload.environment=null", f"workload.environment={json.dumps(task)}"
    )
    engines = FakeConfig(max_model_len=CONTEXT)
    run = fake_run.run_fake(
        tmp_path, given=plan, fake=engines, on_servers=scripted.speaking(script), limit_s=600
    )
    assert run.outcome.error is None, (run.root / "logs/agents.log").read_text()
    samples = run.trainer.batches[1].samples
    assert sorted(each.reward for each in samples) == [0, 1]
    assert run.steps[0]["agent_calls"] == {
        "first": 2,
        "merged": 4 if model == "policy" else 2,
        "forked": 0,
        "retried": 0,
    }
    assert not any(b"unsupported call" in bytes(each.tokens[each.tokens < 256].tolist()) for each in samples)
