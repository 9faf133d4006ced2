"""A mock vLLM process. It reads its command line, serves the routes that the executor calls, and has faults."""

import asyncio
import json
import math
import re
from pathlib import Path

from tests.support.whole_system import speeds, tokens
from tests.support.whole_system.scheduler import Scheduler, Sequence

_ROUTES = [
    *("/health", "/v1/models", "/metrics", "/inference/v1/generate", "/inference/v1/abort_requests"),
    *("/pause", "/resume", "/sleep", "/wake_up", "/reset_prefix_cache", "/collective_rpc"),
    *("/init_weight_transfer_engine", "/start_weight_update", "/update_weights", "/finish_weight_update"),
]
_PARSER_ROUTE = "/v1/chat/completions/derender"
_VERSION_ROUTES = ["/weight_info", "/update_weight_version"]
_EXTENSION = "executor.engines.vllm_plugins.weight_sync.WeightSyncExtension"
_NEEDED_FLAGS = {
    _PARSER_ROUTE: "--tool-call-parser",
    "/sleep": "--enable-sleep-mode",
    "/start_weight_update": "--weight-transfer-config",
    **dict.fromkeys(("libra_empty_cache", "libra_join_group", "libra_load_handover"), _EXTENSION),
}
_TRANSFER_CALLS = ("libra_join_group", "libra_end_transfer", "libra_open_handover")
_LONG_CONTEXT_TOKENS = 45
_TOKENS_BEFORE_A_BREAK = 4


class Refusal(Exception):
    """Becomes an answer with status 500."""


class Engine:
    """One life of a replica.

    Attributes:
        weights: The version that it really serves. `stamp` is the one that it was told.
        discarded: The parts whose GPU memory it has freed.
        fault: One of `faults.ENGINE_FAULTS`, or "".
    """

    def __init__(self, program, node, cluster):
        self.scene, self._cluster = cluster.scene, cluster
        self.name, self.log_path, self.node, self.gpus = program.name, program.log_path, node, program.gpus
        self.replica_id, self.argv = int(program.name.split()[-1]), list(program.argv)
        self.weights, self.stamp, self.discarded, self.fault = 0, "default", set(), ""
        self.returncode, self.exited_s, self._exited = None, math.inf, asyncio.Event()
        self._has_adapter = False
        self._up_s = asyncio.get_running_loop().time() + speeds.LAUNCH_S
        limits = int(self.flag("--max-num-seqs")), int(self.flag("--stream-interval"))
        self.scheduler = Scheduler(self, speeds.engine_step_s(self.replica_id), *limits)
        self.tp = int(self.flag("--tensor-parallel-size"))
        self.scene.require(self.tp == len(self.gpus), "an engine's TP size is not its number of GPUs")

        self._check_flags()

    def _check_flags(self):
        """An engine gets no machinery that its job does not use."""
        job = self.scene.job
        self.scene.require(
            any(each.startswith("vllm.") for each in self.argv), "an engine is not vLLM's server"
        )
        is_colocated = job.get("colocate") and min(self.gpus) < job.get("train_gpus")
        may_sleep = is_colocated or job.get("global_resource_planner") or not job.get("train_gpus")
        rows = job.get("heterogeneous_rollout.engine.speculation.num_speculative_tokens_per_batch_size")
        is_direct = job.get("executor.weight_sync.mode") == "direct"
        needs_extension = may_sleep or is_direct or job.get("trainer.lora")
        for flag, is_needed in (
            ("--enable-sleep-mode", may_sleep),
            (_EXTENSION, needs_extension and not job.get("executor.engines.extra_args")),
            ("--weight-transfer-config", is_direct and not is_colocated),
            ("--speculative-config", rows),
            ("--enforce-eager", False),
        ):
            self.scene.require(is_needed or flag not in self.argv, f"an engine has {flag} without need")
        if rows:  # Batches beyond the job's last row must not speculate.
            found = json.loads(self.flag("--speculative-config")).get("num_speculative_tokens_per_batch_size")
            wanted = [*rows, [rows[-1][1] + 1, int(self.flag("--max-num-seqs")), 0]]
            self.scene.require(found == wanted, "an engine has other draft lengths than its job", found)

    def flag(self, name):
        return self.argv[self.argv.index(name) + 1]

    # -- the process ----------------------------------------------------------------------------------------

    @property
    def is_alive(self):
        return self.returncode is None

    @property
    def frees_gpus(self):
        """Whether a colocated trainer may compute now. An engine that only pauses needs a cache of fixed size."""
        return bool(self.discarded) or (self.scheduler.is_paused and "--kv-cache-memory-bytes" in self.argv)

    async def wait(self):
        await self._exited.wait()
        return self.returncode

    async def stop(self, grace_s=0.0):
        self.kill()

    def kill(self):
        self.returncode, self.exited_s = 1, min(self.exited_s, asyncio.get_running_loop().time())
        self._exited.set()
        self.scheduler.disconnect()

    def log_tail(self, num_lines=20):
        return ""

    # -- the routes -----------------------------------------------------------------------------------------

    async def answer(self, path, body, params):
        """Return JSON, text, or the `Sequence` whose messages follow. Raises Refusal and ConnectionError."""
        if path not in ("/health", "/metrics"):
            self.scene.on_tick()
        if asyncio.get_running_loop().time() < self._up_s:
            raise ConnectionRefusedError("the engine is starting")
        await self._work(None if self.fault == "hangs" else 0)
        if path == "/collective_rpc":
            path, body = body["method"], body["kwargs"]
        if path in _VERSION_ROUTES:
            self.scene.require(self.scene.job.has_weight_versions, f"an engine lacks the route {path}")
        if path in _TRANSFER_CALLS and self.fault == "worker_fails":
            return {"results": [{"error": self._note_error("the worker was made to fail")}]}
        if path in _NEEDED_FLAGS:
            self.scene.require(_NEEDED_FLAGS[path] in self.argv, f"an engine lacks the flag for {path}")
        if path == "/inference/v1/generate":
            return self._score(body) if "prompt_logprobs" in body["sampling_params"] else self._generate(body)
        if path == _PARSER_ROUTE:
            return self._parse(body["generate_response"]["choices"][0]["token_ids"])
        if path == "/inference/v1/abort_requests":
            self.scheduler.abort(body["request_ids"])
        await self._pause_or_resume(path, params)
        await self._update_weights(path, body)
        return self._read(path) or {"results": [None], "success": True}

    def stream_error(self, sequence):
        """Return the error that ends this sequence in the current step, or ""."""
        if self.fault == "breaks" and len(sequence.generated) >= _TOKENS_BEFORE_A_BREAK:
            return "the stream was made to break"
        is_bad = sequence.prompt is not None and self.scene.job.is_bad(sequence.prompt)
        return "the prompt was made to fail" if is_bad else ""

    def _generate(self, body):
        self.scene.require(not self.discarded, "a turn is sent to a sleeping engine")
        size = len(body["token_ids"]) + body["sampling_params"]["max_tokens"]
        self.scene.require(size <= int(self.flag("--max-model-len")), "a turn exceeds the engine's context")
        is_too_long = self.fault == "refuses_long" and len(body["token_ids"]) > _LONG_CONTEXT_TOKENS
        if self.fault in ("refuses", "hiccup") or is_too_long:
            self.fault = "" if self.fault == "hiccup" else self.fault
            raise Refusal("the engine was made to refuse")
        self.scheduler.add(sequence := Sequence(body, self.scene, self.replica_id))
        return sequence

    def _parse(self, token_ids):
        """Find a call anywhere, and complete a partial one, as some parsers do. Its arguments are the tokens."""
        call = {"function": {"name": "shell", "arguments": json.dumps(token_ids)}}
        calls = [call] if tokens.ACTION_BEGIN in token_ids else []
        return {"choices": [{"message": {"tool_calls": calls}}]}

    def _score(self, body):
        version = self.weights + tokens.ADAPTER_EFFECT * self._has_adapter
        scores = [{each: {"logprob": tokens.logprob(each, version)}} for each in body["token_ids"]]
        return {"prompt_logprobs": scores}

    def _read(self, path):
        match path:
            case "/openapi.json":
                routes = [*_ROUTES, _PARSER_ROUTE] + _VERSION_ROUTES * self.scene.job.has_weight_versions
                return {"paths": {route: {} for route in routes}}
            case "/v1/models":
                return {"data": [{"id": "mock", "max_model_len": int(self.flag("--max-model-len"))}]}
            case "/weight_info":
                return {"weight_version": self.stamp}
            case "/metrics":
                per_step = self.scene.job.tokens_per_step
                num_steps = self.scheduler.num_generated // per_step
                return (
                    f"vllm:num_requests_running {len(self.scheduler.running)}\n"
                    f"vllm:num_requests_waiting {len(self.scheduler.waiting)}\n"
                    f"vllm:generation_tokens_total {num_steps * per_step}\n"
                    f"vllm:spec_decode_num_accepted_tokens_total {num_steps * (per_step - 1)}\n"
                    "vllm:kv_cache_usage_perc 0.1\n"
                    'vllm:cache_config_info{block_size="16",num_gpu_blocks="4096"} 1\n'
                )
        return None

    async def _pause_or_resume(self, path, params):
        match path:
            case "/pause" if params["mode"] == "keep":
                self.scheduler.pause()
                if (
                    not self.scene.job.has_weight_versions
                ):  # The driver then counts the tokens before the pause.
                    await self.scheduler.at_rest.wait()
            case "/pause" | "/sleep":
                self.scheduler.abort()
                self.scheduler.pause()
                await self._work(speeds.SLEEP_S)
                if path == "/sleep":
                    self.weights, self.discarded = tokens.NO_WEIGHTS, {"weights", "kv_cache"}
            case "/wake_up" | "/resume":
                self.discarded.discard(params.get("tags"))
                if not self.discarded:
                    self.scheduler.resume()

    async def _update_weights(self, path, body):
        match path:
            case "/reset_prefix_cache":
                for sequence in self.scheduler.running:
                    sequence.entry.num_cache_resets += 1
            case "/update_weight_version":
                self.stamp = body["new_version"]
            case "/finish_weight_update":
                self.stamp = body["weight_version"]
            case "libra_join_group":
                self._cluster.trainer.join(self, json.loads(body["init_info"]))
            case "/init_weight_transfer_engine":
                self._cluster.trainer.join(self, body["init_info"])
            case "/update_weights":
                size = body["update_info"].get("packed_buffer_size_bytes", 0)
                self.scene.require(size == self._cluster.trainer.bucket_bytes, "weights are packed otherwise")
                await self._load(lambda: self._cluster.trainer.pushed)
            case "libra_load_handover":
                await self._load(lambda: self._cluster.trainer.version)
            case "reload_weights":
                await self._load(lambda: _version_in(Path(body["weights_path"])))
            case "libra_try_adapter":
                self._has_adapter = bool(body["folder"]) and not self.scene.strikes("adapter_ignored")
            case "libra_keep_draft":
                raise Refusal("the engine has no draft model")

    async def _load(self, read_version):
        self.scene.require(self.scheduler.is_paused, "an engine loads weights while it generates")
        self.scene.require("weights" not in self.discarded, "an engine loads weights into freed memory")
        await self.scheduler.at_rest.wait()
        await self._work(
            {"load_hangs": None, "load_is_slow": speeds.SLOW_LOAD_S}.get(self.fault, speeds.LOAD_S)
        )
        if self.fault == "load_fails":
            self.fault = ""
            raise Refusal(self._note_error("the load was made to fail"))
        self.weights = read_version()
        self.scene.books.loads.append((self.replica_id, self.weights, asyncio.get_running_loop().time()))

    def _note_error(self, text):
        self.scene.books.errors.append((asyncio.get_running_loop().time(), text, self))
        return text

    async def _work(self, seconds):
        """Take so long, or for ever with None. Raises ConnectionError once the process has exited."""
        if seconds != 0:
            try:
                await asyncio.wait_for(self._exited.wait(), seconds)
            except TimeoutError:
                return
        if not self.is_alive:
            raise ConnectionResetError("the engine has exited")


def _version_in(folder):
    """Return the version that the trainer wrote into a folder, or 0 for the job's first model."""
    return int((folder / "model.safetensors").read_text()) if re.fullmatch(r"v\d+", folder.name) else 0
