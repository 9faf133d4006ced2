"""Verification of an exported model by reloading it with transformers and peft on one rank.

Scoring uses float32, because bfloat16 noise would hide a short run's gain. Weights stay on the host,
memory-mapped if possible, and move to the device one layer at a time.
"""

import gc
import re
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from executor.system.launchers.cgroups import memory_limit_bytes
from executor.trainer.batch import Sample
from executor.trainer.common.pretrained import from_pretrained
from executor.trainer.models.shape import float32_weights
from executor.trainer.spec import TrainerSpec
from libra.cost.model_config import ModelConfig
from libra.job.loading.adapter import ADAPTER_WEIGHTS, matrix_key


def score_written(
    folder: Path, spec: TrainerSpec, samples: Sequence[Sample], device: torch.device
) -> dict[str, Any]:
    """Score the samples' generated tokens with both the initial and the exported model.

    Returns:
        The log-probs by model: `start`, `final` and, with LoRA, the unmerged `adapter`. A failure returns
            only its reason. The key is then `error` if just the export fails, or `skipped` if this machine
            cannot score.
    """
    if (size := sum(each.stat().st_size for each in folder.glob("*.safetensors"))) > _spare_host_bytes():
        return {"skipped": f"this host cannot spare {size / 2**30:,.0f} GiB to load it"}
    found: dict[str, Any] = {}
    try:
        for name, model in _models(folder, spec):
            found[name] = _logprobs(model, samples, device).tolist()
            del model
    except Exception as error:  # Neither transformers nor custom model code has a common exception class.
        is_fault = bool(found) and not isinstance(error, torch.OutOfMemoryError | MemoryError)
        cause = str(error).strip().partition("\n")[0][:200]
        key = "error" if is_fault else "skipped"
        return {key: f"transformers cannot run it ({type(error).__name__}: {cause})"}
    return found


def _spare_host_bytes() -> int:
    available = re.search(r"MemAvailable:\s*(\d+)", Path("/proc/meminfo").read_text(encoding="ascii"))
    return min(memory_limit_bytes() // 2, int(available[1]) * 1024 if available else 0)


def _models(folder: Path, spec: TrainerSpec) -> Iterator[tuple[str, Any]]:
    """Yield the initial and exported models by name, freeing each before loading the next."""
    config, written = spec.config, ModelConfig.read(folder).fields["dtype"]
    model = _load(Path(spec.model_path), spec, getattr(torch, written))
    if not float32_weights(spec.model_path):
        for each in model.parameters():  # The trainer started from weights in this dtype.
            each.data = each.data.to(getattr(torch, config.dtype))
    if config.lora:
        yield from _with_adapter(model, folder / "adapter", config.lora.adapter_path)
    else:
        yield "start", model
    del model
    gc.collect()
    yield "final", _load(folder, spec, "auto")


def _with_adapter(model: Any, folder: Path, start_path: str) -> Iterator[tuple[str, Any]]:
    import peft
    from safetensors.torch import load_file

    if not start_path:
        yield "start", model
    model = peft.PeftModel.from_pretrained(model, folder, torch_device="cpu").get_base_model()
    yield "adapter", model
    if start_path:
        stored = {
            matrix_key(name): each for name, each in load_file(Path(start_path, ADAPTER_WEIGHTS)).items()
        }
        for name, each in model.named_parameters():
            if ".lora_" in name:
                key = matrix_key(name).replace(".default.", ".")
                each.data = stored[key] if key in stored else torch.zeros_like(each)
        yield "start", model


def _load(folder: Path, spec: TrainerSpec, dtype: Any) -> Any:
    model, report = from_pretrained(folder, spec.config, dtype)
    if wrong := [*report["missing_keys"], *(each[0] for each in report["mismatched_keys"])]:
        raise ValueError(f"{min(wrong)} is missing or has another shape")
    return model


@torch.no_grad()
def _logprobs(model: Any, samples: Sequence[Sample], device: torch.device) -> Tensor:
    """Return the generated tokens' log-probs from one padded forward pass, skipping other logits."""
    shape = len(samples), max(len(each.tokens) for each in samples)
    rows, generated = np.zeros(shape, np.int64), np.zeros(shape, np.bool_)
    for number, each in enumerate(samples):
        rows[number, : len(each.tokens)], generated[number, : len(each.tokens)] = each.tokens, each.loss_mask
    tokens, mask = (torch.from_numpy(each).to(device) for each in (rows, generated))
    head = model.get_output_embeddings()
    with (
        _layerwise_on_device(model, device),
        head.register_forward_pre_hook(lambda _, given: given[0][:, :-1][mask[:, 1:]][None].float()),
    ):
        logits = model(input_ids=tokens, use_cache=False).logits[0]
    return (logits.gather(1, tokens[mask][:, None])[:, 0] - logits.logsumexp(-1)).cpu()


@contextmanager
def _layerwise_on_device(model: Any, device: torch.device) -> Iterator[None]:
    """Keep each layer, embedding and output head on the device only while it runs.

    Smaller parameters stay on the device throughout.
    """
    layers = [layer for each in model.modules() if isinstance(each, nn.ModuleList) for layer in each]
    inside = {id(part) for layer in layers for part in layer.modules() if part is not layer}
    embeddings = [each for each in model.modules() if isinstance(each, nn.Embedding)]
    units = [each for each in (*layers, *embeddings, model.get_output_embeddings()) if id(each) not in inside]
    on_host = {each: each.data for each in (*model.parameters(), *model.buffers())}

    def lift(tensors: Any) -> None:
        for each in tensors:
            moved = on_host[each].to(device)
            each.data = moved.float() if moved.is_floating_point() else moved

    def drop(tensors: Any) -> None:
        for each in tensors:
            each.data = on_host[each]

    with ExitStack() as stack:
        stack.callback(drop, on_host)
        lift(on_host.keys() - {each for unit in units for each in unit.parameters()})
        for unit in units:
            stack.enter_context(unit.register_forward_pre_hook(lambda own, _: lift(own.parameters())))
            stack.enter_context(unit.register_forward_hook(lambda own, *_: drop(own.parameters())))
        yield
