"""`check` with hub ids: the real client against a mock hub on loopback, with a cache of its own."""

import hashlib
import json
import os
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from executor.trainer.checkpoint_metadata import write_facts
from libra.system.import_paths import import_path
from tests.support.fake_run import EXPERIMENT, write_model

pytestmark = pytest.mark.real

FIRST, SECOND = "a" * 40, "b" * 40
# The client reads its endpoint at import, so each check is a process. The mock models have no usable tokenizer.
CHECK = """
import executor.startup.checks.preflight
executor.startup.checks.preflight.load_tokens = lambda plan: None
from executor.cli.main import main
raise SystemExit(main())
"""


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        hub = self.server
        hub.requests.append(self.path)
        _, model, *rest = self.path.partition("?")[0].removeprefix("/api/models")[1:].split("/")
        verb, revision, *name = rest or ("revision", "main")
        commit = hub.main if revision == "main" else revision
        folder = hub.root / "served" / model / commit
        if hub.refusals:
            self.answer(hub.refusals.pop(), b"", {"Retry-After": 0})
        elif not folder.is_dir():
            self.answer(404, b"", {"X-Error-Code": "RepoNotFound"})
        elif verb == "revision":
            files = [
                {"rfilename": str(path.relative_to(folder))} for path in folder.rglob("*") if path.is_file()
            ]
            self.answer(200, json.dumps({"id": model, "sha": commit, "siblings": files}).encode(), {})
        else:
            body = folder.joinpath(*name).read_bytes()
            self.answer(200, body, {"X-Repo-Commit": commit, "ETag": hashlib.sha256(body).hexdigest()})

    def do_HEAD(self):
        self.do_GET()

    def answer(self, status, body, headers):
        self.send_response(status)
        for key, value in (headers | {"Content-Length": len(body)}).items():
            self.send_header(key, value)
        self.end_headers()
        self.wfile.write(body if self.command == "GET" else b"")


class Hub(ThreadingHTTPServer):
    def __init__(self, root):
        super().__init__(("127.0.0.1", 0), Handler)
        self.root, self.requests, self.main, self.refusals = root, [], FIRST, []
        (root / "fake.yaml").write_text(EXPERIMENT)
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def upload(self, commit, **config):
        self.main = commit
        return write_model(self.root / "served" / "model" / commit, **config)

    def close(self):
        self.shutdown()
        self.server_close()

    def check(self, name="me/model", out="new", command=None, **variables):
        env = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": import_path(),
            "HF_ENDPOINT": f"http://127.0.0.1:{self.server_port}",
            "HF_HOME": str(self.root / "home"),
            "HF_HUB_DISABLE_TELEMETRY": "1",
        }
        argv = [sys.executable, "-c", CHECK, "check", "fake.yaml", "--launcher=local", "--out", out]
        argv = argv if command is None else [sys.executable, "-m", "executor", *command]
        argv += [f"--set=executor.model_path={name}", "--set=executor.engines.ports=18460-18479"]
        return subprocess.run(argv, cwd=self.root, env=env | variables, capture_output=True, text=True)

    def refusal(self, *arguments, **variables):
        done = self.check(*arguments, **variables)
        assert done.returncode == 2, done.stderr
        assert len(done.stderr.splitlines()) == 1, done.stderr
        assert not any(path.endswith(".safetensors") for path in self.requests)
        return done.stderr


@pytest.fixture
def hub(tmp_path):
    hub = Hub(tmp_path)
    yield hub
    hub.close()


def test_a_run_keeps_its_snapshot_and_a_cached_model_needs_no_hub(hub, tmp_path):
    hub.upload(FIRST)
    hub.upload(SECOND, rope_theta=5e5)
    snapshots = tmp_path / "home" / "hub" / "models--me--model" / "snapshots"
    checkpoint = tmp_path / "run" / "checkpoints" / "step-000001" / "trainer"
    checkpoint.mkdir(parents=True)
    write_facts(checkpoint, 1, True, str(snapshots / FIRST), 1)
    for _ in ("downloaded", "cached"):
        hub.requests.clear()
        assert str(snapshots / SECOND) in hub.check().stdout
        assert str(snapshots / FIRST) in hub.check(out="run").stdout
    assert hub.requests == []
    assert (snapshots / FIRST / "model.safetensors").exists()


def test_a_family_that_megatron_lacks_is_downloaded_for_the_other_backend(hub, tmp_path):
    hub.upload(FIRST, model_type="mistral", architectures=["MistralForCausalLM"])
    done = hub.check()
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "home/hub/models--me--model/snapshots" / FIRST / "model.safetensors").exists()


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"quantization_config": {"quant_method": "awq"}}, "a quantised checkpoint is not supported"),
        ({"intermediate_size": 2**36}, "and the run needs about"),
    ],
)
def test_a_model_is_refused_before_its_weights_are_fetched(hub, config, message):
    hub.upload(FIRST, **config)
    assert message in hub.refusal()


def test_a_repository_without_safetensors(hub):
    (hub.upload(FIRST) / "model.safetensors").unlink()
    assert "me/model has no model.safetensors" in hub.refusal()


def test_a_repository_with_an_adapter(hub):
    (hub.upload(FIRST) / "adapter_config.json").write_text("{}")
    assert "me/model has a peft adapter; run `hf download me/model" in hub.refusal()


def test_a_mistyped_folder_names_both_readings(hub, tmp_path):
    assert f"no folder {tmp_path / 'models/tyni'}, and the hub has no such model" in hub.refusal(
        "models/tyni"
    )


def test_a_passing_refusal_is_retried(hub):
    hub.upload(FIRST)
    hub.refusals = [429] * 7
    assert "still answers HTTP 429 after several tries; try again later" in hub.refusal()
    hub.refusals = [429, 503]
    done = hub.check()
    assert done.returncode == 0, done.stderr


def test_an_unreachable_hub(hub):
    hub.close()
    assert "the hub cannot be reached" in hub.refusal()
    assert "not fully cached while HF_HUB_OFFLINE is set" in hub.refusal(HF_HUB_OFFLINE="1")


JOB = """
hardware_config: CPU
cluster: {num_nodes: 1, gpus_per_node: 2}
total_steps: 1
batch_size: 2
n_samples: 2
workload: {kind: environment, environment: {kind: agent, data_path: rows.jsonl, function: "agent.py:run"}}
"""
AGENT = """
import json, urllib.request
def run(row, base_url, api_key):
    tool = {"type": "function", "function": {"name": "weigh_parcel", "parameters": {"type": "object"}}}
    body = json.dumps({"messages": [{"role": "user", "content": row["q"]}], "tools": [tool]}).encode()
    request = urllib.request.Request(base_url + "/chat/completions", body, {"Authorization": "Bearer " + api_key})
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).read()
    return 1.0
"""


def test_an_id_and_its_folder_give_the_same_prompt_and_job(hub, tmp_path):
    folder = tmp_path / "served" / "model" / FIRST
    subprocess.run([sys.executable, "-m", "executor.testing.tiny_model", folder], check=True)
    (folder / "additional_chat_templates").mkdir()
    with_tools = "TOOLBOX {{ tools | tojson }}" + (folder / "chat_template.jinja").read_text()
    (folder / "additional_chat_templates/tool_use.jinja").write_text(with_tools)
    for name, text in (("job.yaml", JOB), ("agent.py", AGENT), ("rows.jsonl", '{"q": "How heavy?"}')):
        (tmp_path / name).write_text(text)
    names = ("me/model", str(folder))
    jobs = [hub.check(name, command=["check", "job.yaml", "--show-config"]).stdout for name in names]
    assert "max_model_len = 4096" in jobs[0]
    differences = {*jobs[0].splitlines()} ^ {*jobs[1].splitlines()}
    assert all(line.startswith(("executor.model_path", "model_arch_config")) for line in differences)
    assert "TOOLBOX" in hub.check(command=["preview", "job.yaml"]).stdout
