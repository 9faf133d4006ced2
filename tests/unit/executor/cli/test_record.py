"""`libra record` in front of a small OpenAI server of the test's own."""

import csv
import json
import os
import re
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from http.client import IncompleteRead
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from executor.cli.recording import main
from libra.workloads.turn_table import TurnTableSource, TurnTableWorkload
from tests.support.outside_agents import TOOLS, Client, user

ROOT = Path(__file__).resolve().parents[4]


class Upstream(BaseHTTPRequestHandler):
    """A prompt has 100 tokens for each message, and an answer has 10."""

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.keys.add(self.headers["Authorization"])
        last = body["messages"][-1]["content"]
        message = {"role": "assistant", "content": "<think>hm</think>Hi"}
        if "tools" in body:
            call = {"index": 0, "id": "1", "function": {"name": "shell", "arguments": '{"n": 1}'}}
            message = {"role": "assistant", "content": "Let me look.", "tool_calls": [call]}
        usage = {"usage": {"prompt_tokens": 100 * len(body["messages"]), "completion_tokens": 10}}
        text = json.dumps({"choices": [{"index": 0, "message": message}], **usage})
        if body.get("stream"):
            chunks = [{"choices": [{"index": 0, "delta": {"content": each}}]} for each in ("H", "i")]
            chunks += [{"choices": [], **usage}] * ("stream_options" in body)
            text = "".join(f"data: {each}\n\n" for each in (*map(json.dumps, chunks), "[DONE]"))
        self.send_response(429 if last == "busy" else 200)
        self.send_header("Content-Type", "text/event-stream" if body.get("stream") else "application/json")
        if last == "break off":
            text = text.removesuffix("data: [DONE]\n\n")
            self.send_header("Content-Length", str(len(text) + 1))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def upstream():
    with ThreadingHTTPServer(("127.0.0.1", 0), Upstream) as server:
        server.keys, server.url = set(), f"http://127.0.0.1:{server.server_port}/v1"
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


def rows_of(path, *columns):
    return [tuple(row[name] for name in columns) for row in csv.DictReader(path.read_text().splitlines())]


def test_it_runs_agents_and_their_trace_is_a_workload(tmp_path, upstream, monkeypatch, capsys):
    monkeypatch.setenv("SERVER_KEY", "the server's")
    (tmp_path / "rows.csv").write_text("do\nuse_tools\ncrash\nrewrite\n")
    out = tmp_path / "trace.csv"
    words = ["--upstream", upstream.url, "--out", out, "--data", tmp_path / "rows.csv", "--concurrency", 1]
    words += ["--function", "tests.support.outside_agents:run", "--api-key-variable", "SERVER_KEY"]
    assert main(list(map(str, words))) == 0
    said = capsys.readouterr().err
    assert "1 in all: a trajectory failed" in said
    assert "2 trajectories with 8 calls" in said
    assert upstream.keys == {"Bearer the server's"}

    source = TurnTableSource(TurnTableWorkload(path="trace.csv"), seed=0, n_samples=1, base_dir=tmp_path)
    chunk = source.next_chunk()
    assert not any("ignored" in note for note in source.findings)
    assert chunk.prompt_tokens.tolist() == [100, 300, 500, 100, 100, 300, 300, 500]
    assert chunk.prefix_tokens.tolist()[:5] == [100, 110, 310, 100, 0]
    assert chunk.prefix_tokens[7] == 310
    assert [chunk.tool_names[code] for code in chunk.tool[:3]] == ["shell"] * 3
    assert chunk.tool_status[:2].tolist() == [0, 1]
    assert chunk.tool_latency_s[:2].min() >= 0.05
    assert (chunk.reward.tolist(), chunk.forked_tokens.tolist()) == ([1, 19], [0, 110 + 310])


@pytest.mark.essential
def test_as_a_plain_proxy_it_joins_calls_by_their_history_and_loads_no_torch(tmp_path, upstream):
    out = tmp_path / "trace.csv"
    code = "import sys; sys.modules.update(torch=None, transformers=None)"
    code += "; from libra.__main__ import main; sys.exit(main())"
    argv = [sys.executable, "-c", code, "record", "--upstream", upstream.url, "--out", out]
    with subprocess.Popen(argv, cwd=ROOT, stderr=subprocess.PIPE, text=True) as process:
        try:
            client = Client(re.search(r"OPENAI_BASE_URL=(\S+)", process.stderr.readline())[1], "mine")
            first, _ = (client.say(user("one"), tools=TOOLS) for _ in range(2))
            client.say(user("two"))
            client.say(user("one"), first, {"role": "tool", "content": "Error: no"}, tools=TOOLS)
            without_thinking = {"role": "assistant", "content": "Hi"}
            events = client.request(
                {"messages": [user("two"), without_thinking, user("on")], "stream": True}
            )[1]
            assert client.request({"messages": [user("busy")]})[0] == 429
            with suppress(IncompleteRead, ConnectionError):
                client.request({"messages": [user("break off")], "stream": True})
            for text in ("a task", "its summary"):
                client.request({"messages": [user(text)]}, X_Session_ID="s")
        finally:
            os.kill(process.pid, signal.SIGINT)
        said = process.stderr.read()
    assert process.returncode == 0, said
    assert len(events) == 3  # The usage that the proxy asked for is not passed on.
    assert "the server answered with status 429" in said
    assert "its stream broke off" in said
    assert upstream.keys == {"Bearer mine"}
    assert rows_of(
        out, "trajectory_id", "task", "prompt_tokens", "shared_tokens", "tool_name", "tool_ok"
    ) == [
        ("0", "0", "100", "", "shell", "0"),
        ("0", "0", "300", "", "shell", "1"),
        ("1", "0", "100", "", "shell", "1"),
        ("2", "1", "100", "", "user_reply", "1"),
        ("2", "1", "300", "100", "", "1"),
        ("3", "2", "100", "", "", "1"),
        ("3", "2", "100", "0", "", "1"),
    ]


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--upstream", "localhost:8000"], "give the server's base URL"),
        (["--out", "taken.csv"], "exists already"),
        (["--out", "trace.json"], "end its name with .csv"),
        (["--samples", "2"], "add --data"),
        (["--data", "taken.csv"], "go together"),
        (["--data", "taken.csv", "--function", "nothing"], "--function must be file.py:function"),
        (["--data", "taken.csv", "--command", "true"], "no trajectory was recorded"),
    ],
)
def test_bad_input_gets_one_line_and_writes_no_trace(tmp_path, upstream, monkeypatch, capsys, words, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "taken.csv").write_text("a\n1\n")
    assert main(["--upstream", upstream.url, "--out", "trace.csv", *words]) == 2
    assert message in capsys.readouterr().err.splitlines()[-1]
    assert [path.name for path in tmp_path.glob("*.csv")] == ["taken.csv"]
