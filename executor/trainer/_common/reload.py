"""Score tokens with a written model as transformers and peft load it, on one rank of either backend.

The passes run in float32, since bfloat16's noise would hide a short run's gain. The weights stay on the host, mapped
from their files where transformers can, and the device holds one layer at a time.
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
from executor.trainer._common.pretrained import from_pretrained
from executor.trainer._models.shape import float32_weights
from executor.trainer.batch import Sample
from executor.trainer.spec import TrainerSpec
from libra.config.job._adapter import ADAPTER_WEIGHTS, matrix_key
from libra.cost.model_config import ModelConfig


def score_written(
    folder: Path, spec: TrainerSpec, samples: Sequence[Sample], device: torch.device
) -> dict[str, Any]:
    """Return the log-probs of the samples' generated tokens under `start`, `final` and, with LoRA, `adapter`.

    Instead, `skipped` says why this machine cannot score them, or `error` why the written model fails where the model
    that training started from does not.
    """
    if (size := sum(each.stat().st_size for each in folder.glob("*.safetensors"))) > _spare_host_bytes():
        return {"skipped": f"this host cannot spare {size / 2**30:,.0f} GiB to load it"}
    found: dict[str, Any] = {}
    try:
        for name, model in _models(folder, spec):
            found[name] = _logprobs(model, samples, device).tolist()
            del model
    except Exception as error:  # Neither transformers nor a model's own code has a common base of errors.
        is_fault = bool(found) and not isinstance(error, torch.OutOfMemoryError | MemoryError)
        cause = str(error).strip().partition("\n")[0][:200]
        return {
            "error"
            if is_fault
            else "skipped": f"transformers cannot run it ({type(error).__name__}: {cause})"
        }
    return found


def _spare_host_bytes() -> int:
    available = re.search(r"MemAvailable:\s*(\d+)", Path("/proc/meminfo").read_text(encoding="ascii"))
    return min(memory_limit_bytes() // 2, int(available[1]) * 1024 if available else 0)


def _models(folder: Path, spec: TrainerSpec) -> Iterator[tuple[str, Any]]:
    """Yield the models to compare. The one before is freed first."""
    config, written = spec.config, ModelConfig.read(folder).fields["dtype"]
    model = _load(Path(spec.model_path), spec, getattr(torch, written))
    if not float32_weights(spec.model_path):
        for each in model.parameters():  # The trainer started from weights of this type.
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
    """Run one pass over padded rows, and compute only the logits of the generated tokens."""
    shape = len(samples), max(len(each.tokens) for each in samples)
    rows, generated = np.zeros(shape, np.int64), np.zeros(shape, np.bool_)
    for number, each in enumerate(samples):
        rows[number, : len(each.tokens)], generated[number, : len(each.tokens)] = each.tokens, each.loss_mask
    tokens, mask = (torch.from_numpy(each).to(device) for each in (rows, generated))
    head = model.get_output_embeddings()
    with (
        _streaming(model, device),
        head.register_forward_pre_hook(lambda _, given: given[0][:, :-1][mask[:, 1:]][None].float()),
    ):
        logits = model(input_ids=tokens, use_cache=False).logits[0]
    return (logits.gather(1, tokens[mask][:, None])[:, 0] - logits.logsumexp(-1)).cpu()


@contextmanager
def _streaming(model: Any, device: torch.device) -> Iterator[None]:
    """Put each layer, embedding and output layer on the device while it runs, and all smaller parts throughout."""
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
