"""Inspection of an in-memory model's LoRA adapter, and of the layers that a `LoraConfig` targets."""

# pyright: reportMissingImports=false

import copy
import json
from pathlib import Path
from typing import Any, Final

from executor.api.trl_objects import lora_values
from libra.config.trl.table import LORA
from libra.config.trl.translation import Translation
from libra.core.errors import UserError
from libra.job.loading.adapter import ADAPTER_CONFIG, ADAPTER_WEIGHTS, matrix_key

_LAYER_SELECTOR_FIELDS: Final = ("exclude_modules", "layers_to_transform", "layers_pattern")
_INIT_FIELDS: Final = ("init_lora_weights", "loftq_config", "eva_config", "corda_config")
_PLAIN_LORA_HINT: Final = (
    "create the adapter without that; or, to keep what it has learnt, pass model.merge_and_unload() with a plain "
    "LoraConfig as peft_config="
)


class LoadedAdapter:
    """The single active LoRA adapter of `base`, a transformers model with injected peft layers.

    `values` contains its plain `LoraConfig` fields. An unsupported adapter raises UserError.
    """

    def __init__(self, base: Any) -> None:
        self._layers = adapted_layers(base)
        names = {name for layer in self._layers.values() for name in layer.active_adapters}
        if len(names) != 1:
            raise UserError(
                f"model: has {len(names)} active adapters; choose one with model.set_adapter(name)"
            )
        (self._name,) = names
        config = base.peft_config[self._name]
        if type(config).__name__ != "LoraConfig":
            raise UserError(
                f"model: has a {type(config).__name__}, and Libra trains only LoRA; {_PLAIN_LORA_HINT}"
            )
        self._layers = {path: each for path, each in self._layers.items() if self._name in each.r}
        self.values = with_layers(lora_values(config), base, self._layers, "model")
        for name in (*_INIT_FIELDS, "inference_mode"):
            self.values.pop(name, None)
        translation = Translation({})
        translation.add_lora(self.values)
        for name in translation.refused:
            found = f"{name}={self.values[name]!r:.60}"
            raise UserError(
                f"model: its adapter has {found}, and Libra trains only plain LoRA; {_PLAIN_LORA_HINT}"
            )
        self._check_state()
        self._has_usual_start = config.init_lora_weights is True

    def _check_state(self) -> None:
        if any(layer.merged for layer in self._layers.values()):
            raise UserError(
                "model: its adapter is merged into the weights; call model.unmerge_adapter() first"
            )
        if any(layer.disable_adapters for layer in self._layers.values()):
            raise UserError("model: its adapter is switched off; call model.enable_adapter_layers() first")
        if not all(each.requires_grad for each in self.matrices().values()):
            raise UserError(
                "model: its adapter is frozen; load it with PeftModel.from_pretrained(base, path, is_trainable=True)"
            )

    @property
    def is_new(self) -> bool:
        """Whether the adapter is untrained, with peft's default initialization (random A, zero B).

        Such an adapter does not affect the output, and differs from another new one only in its random A.
        """
        second = (each for name, each in self.matrices().items() if ".lora_B." in name)
        return self._has_usual_start and not any(each.any() for each in second)

    def matrices(self) -> dict[str, Any]:
        """Return the LoRA A and B matrices, keyed by their names in peft's weights file."""
        return {
            f"base_model.model.{path}.{side}.weight": getattr(layer, side)[self._name].weight
            for path, layer in self._layers.items()
            for side in ("lora_A", "lora_B")
        }

    def save(self, folder: Path) -> None:
        """Save the adapter to `folder` in peft's format."""
        from safetensors.torch import save_file

        folder.mkdir()
        matrices = {name: each.detach().cpu().contiguous() for name, each in self.matrices().items()}
        save_file(matrices, folder / ADAPTER_WEIGHTS, {"format": "pt"})
        settings = {name: self.values[name] for name in (*LORA, "use_rslora")}
        settings |= {"peft_type": "LORA", "task_type": "CAUSAL_LM"}
        (folder / ADAPTER_CONFIG).write_text(json.dumps(settings))

    def load(self, folder: Path) -> None:
        """Load the weights saved in `folder` into this adapter."""
        from safetensors.torch import load_file

        stored = {matrix_key(name): each for name, each in load_file(folder / ADAPTER_WEIGHTS).items()}
        for name, matrix in self.matrices().items():
            matrix.data.copy_(stored[matrix_key(name)])


def adapted_layers(model: Any) -> dict[str, Any]:
    """Return the layers that peft has wrapped, by module path."""
    return {path: each for path, each in model.named_modules() if hasattr(each, "base_layer")}


def with_layers(values: dict[str, Any], model: Any, layers: dict[str, Any], argument: str) -> dict[str, Any]:
    """Return the `LoraConfig` fields `values`, with `target_modules` listing the adapted `layers` by name.

    Other fields that select layers, such as `exclude_modules`, are dropped.

    Raises:
        UserError: Unless each target is adapted in every decoder block, as Libra requires.
    """
    names = sorted({path.rpartition(".")[2] for path in layers})
    inside = {id(each) for each in model.get_decoder().modules()}
    for path, module in model.named_modules():
        if (name := path.rpartition(".")[2]) not in names:
            continue
        if path in layers and not any(part.isdecimal() for part in path.split(".")):
            raise UserError(f"{argument}: adapts {name}, which Libra cannot; leave it out of target_modules")
        if path not in layers and id(module) in inside:
            raise UserError(
                f"{argument}: adapts {name} in only some layers, and Libra does in all; choose layers only by "
                f"target_modules={names}"
            )
    return {name: each for name, each in values.items() if name not in _LAYER_SELECTOR_FIELDS} | {
        "target_modules": names
    }


def resolved_by_peft(peft_config: Any, model_config: Any) -> dict[str, Any]:
    """Return the `LoraConfig` fields, with `target_modules` set to the layers that peft would adapt.

    Raises:
        UserError: If peft cannot apply the config, or Libra does not support those layers.
    """
    import peft
    import torch
    from transformers import AutoModelForCausalLM

    try:
        with torch.device("meta"):
            model = AutoModelForCausalLM.from_config(copy.deepcopy(model_config), attn_implementation="eager")
            peft.inject_adapter_in_model(copy.deepcopy(peft_config), model)
    except Exception as error:
        raise UserError(
            f"peft_config: peft cannot apply it to this model ({str(error).strip().splitlines()[0]:.200}); "
            "give a plain LoraConfig with target_modules='all-linear'"
        ) from error
    return with_layers(lora_values(peft_config), model, adapted_layers(model), "peft_config")
