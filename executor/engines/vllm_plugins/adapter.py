"""A vLLM plugin that serves one LoRA adapter as if it were the engine's weights.

It runs in vLLM's server and workers. Every request uses the adapter, and every weight load replaces it in
place. The driver therefore pauses the engine, tags the version and resets the prefix cache as for a full
model, so turns in flight keep known versions.
"""

# pyright: reportMissingImports=false

import asyncio
import json
import re
import signal
import tempfile
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any, Final

from executor.system.error_text import first_line
from libra.cost.layers import LoraConfig

_ID: Final = 1
_KEY: Final = "libra_lora"
_INVALID_ADAPTER_PATH: Final = "/dev/null/libra-adapter"
"""An invalid adapter path for requests, so a worker that lost the adapter fails instead of serving the base model."""
_SUPPORTED_LORA_RANKS: Final = (8, 16, 32, 64, 128, 256, 320, 512)
"""The LoRA ranks for which vLLM can allocate buffers."""


def adapter_flags(lora: LoraConfig, targets: Iterable[str]) -> tuple[str, ...]:
    """Return vLLM's command-line flags for serving a LoRA adapter on the layers in `targets`."""
    settings = {"r": lora.rank, "lora_alpha": lora.alpha, "target_modules": list(targets)}
    return (
        *(
            "--enable-lora",
            "--max-lora-rank",
            str(next(rank for rank in _SUPPORTED_LORA_RANKS if rank >= lora.rank)),
        ),
        *("--lora-target-modules", *settings["target_modules"]),
        *("--additional-config", json.dumps({_KEY: settings})),
        *("--middleware", f"{__name__}.{UseAdapter.__name__}"),
    )


def _lora_request(path: str, **more: Any) -> Any:
    from vllm.lora.request import LoRARequest

    return LoRARequest("policy", _ID, path, **more)


class UseAdapter:
    """ASGI middleware for vLLM's `--middleware` that makes every request use the LoRA adapter.

    Setup runs before the first request.
    """

    def __init__(self, app: Callable[[Any, Any, Any], Awaitable[None]]) -> None:
        self._app = app
        self._started: asyncio.Task[None] | None = None

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "http":
            self._started = self._started or asyncio.create_task(
                self._start(scope["app"].state.engine_client)
            )
            await asyncio.shield(self._started)
        await self._app(scope, receive, send)

    async def _start(self, engine: Any) -> None:
        try:
            await engine.collective_rpc("libra_serve_adapter")
        except Exception:
            # Exit, or the driver would keep waiting for the health check to pass.
            signal.raise_signal(signal.SIGTERM)
            raise
        generate, request = engine.generate, _lora_request(_INVALID_ADAPTER_PATH)
        engine.generate = lambda *given, **more: generate(*given, **more | {"lora_request": request})


class AdapterLoader:
    """A vLLM worker mixin that loads weight updates as a LoRA adapter."""

    def libra_serve_adapter(self: Any) -> None:
        """Load an all-zero LoRA adapter, and treat all later weight updates as adapter weights.

        This overrides the worker's weight-loading methods on the instance, where vLLM looks them up by name.
        """
        loader, sleep = _Loader(self), self.sleep
        loader.load_zeros()
        self.reload_weights, self.libra_try_adapter = loader.reload_weights, loader.try_folder
        self.sleep = lambda level=1: sleep(1)  # Keep the base weights, which are never resent.
        if (transfer := self.weight_transfer_engine) is not None:
            transfer.model = loader
            self.start_weight_update = loader.tensors.clear
            self.update_weights = transfer.update_weights
            self.finish_weight_update = loader.load_taken


class _Loader:
    """Loads a LoRA adapter into one worker from a folder, as vLLM's interface requires."""

    def __init__(self, worker: Any) -> None:
        self._worker = worker
        self.tensors: dict[str, Any] = {}
        self._before_trial: Any = None

    def _adapt_values_with_keys(self) -> None:
        """Apply the `k_proj` adapter to attention values too, if `k_proj` computes keys and values.

        In such layers vLLM stores the matrix twice, and would adapt only the keys' copy.
        """
        text = self._worker.model_config.hf_text_config
        if getattr(text, "attention_k_eq_v", False) is True:
            for name, parts in self._manager.packed_modules.items():
                layer = re.search(r"layers\.(\d+)\.self_attn\.qkv_proj$", name)
                if layer and text.layer_types[int(layer[1])] == "full_attention":
                    parts[2] = parts[1]

    @property
    def _manager(self) -> Any:
        return self._worker.model_runner.lora_manager._adapter_manager

    def load_weights(self, weights: Iterable[tuple[str, Any]]) -> None:
        """Collect received adapter tensors in host memory until the weight update is complete.

        vLLM's transfer engine calls this in place of the model's `load_weights`.
        """
        for name, tensor in weights:
            self.tensors[name] = tensor.to("cpu", copy=True)

    def load_zeros(self) -> None:
        """Load vLLM's all-zero warm-up adapter, which serves as weight version 0."""
        self._worker.remove_lora(_ID)
        self._worker.model_runner.lora_manager.add_dummy_lora(
            _lora_request(_INVALID_ADAPTER_PATH), rank=_SUPPORTED_LORA_RANKS[0]
        )

    def reload_weights(
        self, weights_iterator: Iterable[tuple[str, Any]] = (), weights_path: str = ""
    ) -> None:
        if weights_path == self._worker.model_config.model:
            self.load_zeros()
        elif weights_path:
            self._load(weights_path)
        else:
            self.load_weights(weights_iterator)
            self.load_taken()

    def try_folder(self, folder: str) -> dict[str, str]:
        """Temporarily load a test adapter, to check at start-up that vLLM applies LoRA correctly.

        If `folder` is "", restore the previous adapter instead. Return `{"error": why}`, or `{}` on success.
        """
        if not folder:
            self._manager.remove_adapter(_ID)
            self._manager.add_adapter(self._before_trial)
            self._before_trial = None
            return {}
        self._before_trial = self._manager.get_adapter(_ID)
        try:
            self._load(folder)
        except Exception as error:
            return {"error": first_line(error)[:200]}
        return {}

    def load_taken(self) -> None:
        from safetensors.torch import save_file

        with tempfile.TemporaryDirectory(prefix="libra-adapter-") as folder:
            save_file(self.tensors, Path(folder) / "adapter_model.safetensors")
            settings = self._worker.vllm_config.additional_config[_KEY]
            (Path(folder) / "adapter_config.json").write_text(json.dumps(settings), encoding="utf-8")
            self._load(folder)
        self.tensors.clear()

    def _load(self, folder: str) -> None:
        """Load an adapter, raising an error if vLLM would silently skip any of its layers."""
        self._adapt_values_with_keys()
        self._worker.add_lora(_lora_request(folder, load_inplace=True))
        if skipped := self._manager.get_adapter(_ID).loras.keys() - self._manager.modules.keys():
            raise ValueError(f"vLLM cannot adapt {min(skipped)}; leave it out of trainer.lora.target_modules")
