"""Speculative decoding on a real vLLM engine with SmolLM2, against transformers and against vLLM's own counters."""

import asyncio
import base64
import json
import shutil
import subprocess
import sys
import time
from contextlib import closing

import numpy as np
import pytest
import yaml

pytest.importorskip("vllm")

import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from benchmarks.gpu.whole_run.speculation import read_counters
from executor.engines.command import Transfer, find_vllm
from executor.engines.http.session import new_session
from executor.engines.http.wire import GENERATE, GenerateRequest
from executor.engines.launch import ReplicaPlan, VllmLauncher
from executor.engines.replica import RealReplica
from executor.engines.weights import DiskUpdate
from executor.startup.model_source import find_source
from executor.system.launchers.local import LocalLauncher
from libra.config.executor.block import EnginesConfig
from libra.config.schema import EngineConfig
from libra.core.ids import ReplicaId, WeightVersion
from libra.cost.serving.speculation import KEY, SpeculationConfig
from sim.cli.main import main
from sim.engine.acceptance import Rollout, replay
from tests.real.test_colocated import MODEL, check_run
from tests.real.test_run import ROOT, Command

pytestmark = [pytest.mark.real, pytest.mark.timeout(1800), pytest.mark.filterwarnings("default")]

CONFIG = EnginesConfig(ports="18540-18549", dtype="float32", startup_timeout_s=900.0)
SPECULATION = SpeculationConfig(
    enabled=True, method="ngram", num_speculative_tokens=3, num_speculative_tokens_per_batch_size=((1, 8, 3),)
)
QUESTIONS = (
    "Repeat this three times: the quick brown fox jumps over the lazy dog.",
    "Tom has 12 apples and gives 5 apples to Ann. How many apples does Tom have? Think step by step.",
    "Write a Python function that adds two numbers, and one that adds three numbers.",
    "List the days of the week, each in a sentence of the form 'Today is Monday.'",
)


class Served:
    """An engine with SmolLM2. It starts with version 0; version 1 has other final norm weights."""

    def __init__(self, runner, root, speculation):
        source = find_source(MODEL, root)
        source.download()
        self.folders = [source.folder, root / "v1"]
        self.tokenizer = AutoTokenizer.from_pretrained(source.folder)
        self.run, self.number = runner.run, 0
        self.launcher = LocalLauncher(CONFIG.host, CONFIG.ports)
        self.engines = VllmLauncher(
            self.launcher,
            find_vllm(CONFIG.python),
            CONFIG,
            EngineConfig(max_num_seqs=16, block_size=32, speculation=speculation),
            max_model_len=512,
            gpu_memory_utilization=0.9,
            transfer=Transfer.DISK,
            log_folder=root,
        )

    async def start(self):
        self.session = new_session("")
        self.replica = RealReplica(
            ReplicaPlan(ReplicaId(0), 1), self.engines, self.session, CONFIG, time.monotonic
        )
        await self.replica.start(str(self.folders[0]), WeightVersion(0))
        self.client = self.replica.client
        assert not self.client.fallback

    async def stop(self):
        await self.replica.stop()
        await self.session.close()

    def request(self, index, count, **more):
        chat = [{"role": "user", "content": QUESTIONS[index % len(QUESTIONS)]}]
        text = self.tokenizer.apply_chat_template(chat, add_generation_prompt=True, tokenize=False)
        self.number += 1
        return GenerateRequest(f"t{self.number}", self.tokenizer.encode(text), count, seed=index, **more)

    def generate(self, requests):
        """The results, and how vLLM's counters have moved."""

        async def work():
            before = await read_counters(self.session, self.client.base_url)
            results = await asyncio.gather(*map(self.client.generate, requests))
            return results, await read_counters(self.session, self.client.base_url) - before

        return self.run(work())


def serving(root, speculation):
    with asyncio.Runner() as runner:
        served = Served(runner, root, speculation)
        with closing(served.launcher):
            try:
                runner.run(served.start())
                yield served
            finally:
                runner.run(served.stop())


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    yield from serving(tmp_path_factory.mktemp("speculating"), SPECULATION)


@pytest.fixture
def plain(tmp_path):
    yield from serving(tmp_path, SpeculationConfig())


@pytest.fixture(scope="module")
def model(served):
    """On one thread, since several would spin against the engine's on a small machine."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield AutoModelForCausalLM.from_pretrained(served.folders[0], dtype=torch.float32)
    torch.set_num_threads(threads)


def table_of(model, request, result):
    """Log-probs of the whole vocabulary at each output position."""
    with torch.no_grad():
        logits = model(torch.tensor([[*request.token_ids, *result.token_ids]])).logits
    return logits[0, len(request.token_ids) - 1 : -1].log_softmax(-1).numpy()


def picked(table, result):
    return table[np.arange(len(table)), list(result.token_ids)]


def replayed(requests, results):
    rollouts = [
        Rollout([*a.token_ids, *b.token_ids], [(len(a.token_ids), len(a.token_ids) + len(b.token_ids))])
        for a, b in zip(requests, results, strict=True)
    ]
    return replay(rollouts, SPECULATION)


def test_greedy_tokens_are_the_most_likely_ones_and_a_stop_string_cuts_a_step(served, model):
    request = served.request(0, 16, temperature=0.0, ignore_eos=True)
    (whole,), counted = served.generate([request])
    table = table_of(model, request, whole)
    assert list(whole.token_ids) == table.argmax(-1).tolist()
    assert whole.logprobs == pytest.approx(picked(table, whole), abs=1e-3)
    assert counted.accepted >= 4
    words = (" brown", " fox", " jumps", " over")  # of which a step accepts several
    stopped, _ = served.generate([served.request(0, 16, temperature=0.0, stop=(word,)) for word in words])
    for word, result in zip(words, stopped, strict=True):
        end = whole.token_ids.index(served.tokenizer.encode(word)[0]) + 1
        assert (result.token_ids, result.finish_reason) == (whole.token_ids[:end], "stop")
        assert result.logprobs == pytest.approx(whole.logprobs[:end], abs=1e-3)


@pytest.mark.parametrize(("streams", "count"), [(4, 20), pytest.param(8, 80, marks=pytest.mark.soak)])
def test_samples_have_their_logprobs_and_the_replay_predicts_vllms_counters(served, model, streams, count):
    requests = [served.request(index, count, ignore_eos=True) for index in range(streams)]
    results, counted = served.generate(requests)
    for request, result in zip(requests, results, strict=True):
        assert result.logprobs == pytest.approx(picked(table_of(model, request, result), result), abs=1e-3)
    counts = replayed(requests, results)
    accepted = counts.decoded - counts.steps[-1]
    print(
        f"temperature 1: {counts.decoded / counts.steps[-1]:.3f} tokens per step; {counts}; vLLM: {counted}"
    )
    assert counts.drafts[-1] == counted.drafts
    # vLLM also counts what a turn's last step accepts beyond its end.
    assert 0 < accepted <= counted.accepted <= accepted + streams * SPECULATION.num_speculative_tokens
    assert count < 80 or accepted == pytest.approx(counted.accepted, rel=0.15)


SAMPLE = """
import json, sys, torch, types
from vllm.platforms import current_platform
from vllm.v1.sample import rejection_sampler as sampler
current_platform.register_triton_kernel_overrides()
import executor.engines.vllm_plugins.worker_extension

count, logits = 20_000, torch.tensor(json.loads(sys.argv[1]))
torch.manual_seed(0)
ends, drafts = torch.arange(1, count + 1, dtype=torch.int32), torch.zeros(count, dtype=torch.int32)
for temperature in (1.0, 0.5):
    settings = types.SimpleNamespace(
        temperature=torch.full((count,), temperature), all_greedy=False, all_random=True, top_k=None, top_p=None,
        generators={},
    )
    scaled = sampler.apply_sampling_constraints(logits.repeat(count, 1), ends, settings)
    tokens = sampler.rejection_sample(drafts, [1] * count, 1, ends, None, scaled, drafts[:, None], settings)
    print("SHARES", (tokens[:, 0].bincount(minlength=len(logits)) / count).tolist())
"""


def test_a_verified_draft_is_sampled_as_often_as_the_policy_says():
    logits = [1.0, 0.5, 0.0, -1.0]
    done = subprocess.run(
        [sys.executable, "-c", SAMPLE, str(logits)], cwd=ROOT, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr[-3000:]
    found = [json.loads(line[6:]) for line in done.stdout.splitlines() if line.startswith("SHARES")]
    for shares, temperature in zip(found, (1.0, 0.5), strict=True):
        assert shares == pytest.approx((torch.tensor(logits) / temperature).softmax(0).tolist(), abs=0.012)


def test_greedy_output_equals_that_without_speculation_on_both_routes(served, plain, monkeypatch):
    def outputs(engine):
        results, counted = engine.generate([engine.request(i, 48, temperature=0.0) for i in range(4)])
        return [result.token_ids for result in results], counted.accepted

    wanted, none = outputs(plain)
    found, accepted = outputs(served)
    print(f"greedy: {sum(map(len, found))} tokens, {accepted} of them drafted")
    assert (found, none, accepted > 20) == (wanted, 0, True)
    monkeypatch.setattr(served.client, "_transport", GENERATE)
    assert outputs(served)[0] == wanted


def test_logprobs_follow_a_weight_update_in_mid_generation(served, model):
    """The final norm enters no KV cache, so transformers can score the tokens after the update exactly."""
    shutil.copytree(served.folders[0], served.folders[1])
    weights = load_file(served.folders[0] / "model.safetensors")
    weights["model.norm.weight"] *= 1.5
    save_file(weights, served.folders[1] / "model.safetensors", {"format": "pt"})
    requests = [served.request(index, 56, ignore_eos=True) for index in range(4)]

    async def load(version):
        update = DiskUpdate(str(served.folders[version]))
        await served.replica.load_weights(WeightVersion(version), update, deadline_s=300.0)

    async def work():
        generations = [served.client.open(request) for request in requests]
        tasks = [asyncio.create_task(each.run()) for each in generations]
        while min(each.num_messages for each in generations) < 2:
            await asyncio.sleep(0.01)
        await load(1)
        results = await asyncio.gather(*tasks)
        await load(0)
        return results

    results = served.run(work())
    models = [model, AutoModelForCausalLM.from_pretrained(served.folders[1], dtype=torch.float32)]
    for request, result in zip(requests, results, strict=True):
        old, new = (picked(table_of(each, request, result), result) for each in models)
        assert set(result.versions()) == {0, 1}
        assert result.logprobs == pytest.approx(np.where(result.versions(), new, old), abs=1e-3)
    assert replayed(requests, results).steps[-1] < 4 * 55


def test_a_run_that_speculates_has_the_trainers_logprobs_and_measures_its_acceptance(tmp_path, capsys):
    """At a temperature other than 1, engines report log-probs by another path."""
    sets = ("total_steps=3", "batch_size=16", "executor.sampling={max_new_tokens: 16, temperature: 0.8}")
    sets += ("executor.evaluation.enabled=false", "executor.engines.startup_timeout_s=900")
    rows = "num_speculative_tokens_per_batch_size: [[1, 32, 4]]"
    command = Command(
        "train/compare_cpu.yaml",
        MODEL,
        tmp_path / "run",
        *sets,
        f"{KEY}={{enabled: true, method: ngram, {rows}}}",
    )
    check_run(command)
    assert "SpeculativeConfig(method='ngram'" in next(command.out.rglob("replica_0.log")).read_text()
    assert main(["acceptance", str(command.out), "--out", str(tmp_path / "measured.yaml")]) == 0
    measured = yaml.safe_load((tmp_path / "measured.yaml").read_text())["heterogeneous_rollout"]["engine"]
    with capsys.disabled():
        print(json.dumps(measured), (command.out / "steps.jsonl").read_text())
    assert measured["speculation"]["acceptance"]["accepted_tokens"][-1] > 0


def test_an_engine_drafts_from_a_delivered_chunk(served):
    """This test comes last, since the chunk stays in the engine. test_group_drafts.py has two replicas."""
    request = served.request(2, 24, temperature=0.0)
    (alone,), before = served.generate([request])
    chunk = np.array([-7, *request.token_ids[-16:], *alone.token_ids], np.int32)
    assert not served.run(
        served.client.call_workers("libra_add_drafts", chunks=base64.b64encode(chunk).decode())
    )
    (helped,), after = served.generate([served.request(2, 24, temperature=0.0)])
    assert helped.token_ids == alone.token_ids
    assert helped.logprobs == pytest.approx(alone.logprobs, abs=1e-3)
    assert after.accepted >= 15 > 1.5 * before.accepted
