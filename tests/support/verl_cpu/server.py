"""Stands in for verl's `vLLMHttpServer`: it has the same methods, and asks a running vLLM engine over HTTP."""

import asyncio
from types import SimpleNamespace

import aiohttp


class Server:
    """Sampling limits and finish reasons are treated as in verl 0.9.1."""

    def __init__(self, address, prompt_length, response_length):
        self._url, self._version = f"http://{address}", 0
        self._prompt_length, self._response_length = prompt_length, response_length
        self._is_open = asyncio.Event()
        self._is_open.set()

    async def _post(self, path, body=None):
        async with aiohttp.request("POST", self._url + path, json=body) as response:
            response.raise_for_status()
            return await response.json()

    async def set_global_steps(self, version):
        self._version = version

    async def generate(self, prompt_ids, sampling_params, **_):
        room = self._prompt_length + self._response_length - len(prompt_ids)
        settings = (
            {"max_tokens": max(1, min(self._response_length, room))} | sampling_params | {"logprobs": 0}
        )
        await self._is_open.wait()
        answer = await self._post(
            "/inference/v1/generate", {"token_ids": prompt_ids, "sampling_params": settings}
        )
        choice = answer["choices"][0]
        details = (answer.get("usage") or {}).get("prompt_tokens_details") or {}
        return SimpleNamespace(
            token_ids=choice["token_ids"],
            log_probs=[each["logprob"] for each in (choice["logprobs"] or {}).get("content") or ()],
            stop_reason="aborted" if choice["finish_reason"] == "abort" else "completed",
            routed_experts=None,
            num_preempted=None,
            extra_fields={"global_steps": self._version, "num_cached_tokens": details.get("cached_tokens")},
        )

    async def abort_all_requests(self, **_):
        self._is_open.clear()
        await self._post("/pause?mode=abort")

    async def resume_generation(self):
        await self._post("/resume")
        self._is_open.set()

    async def sleep(self, **_):
        pass

    wake_up = clear_kv_cache = release_kv_cache = resume_kv_cache = sleep
