"""Inspection and saving of an in-memory transformers or peft model, and loading of its trained weights."""

# pyright: reportMissingImports=false

import copy
import hashlib
import json
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from executor.api.trl_objects import UNQUANTISED, lora_values
from executor.system.error_text import first_line
from libra.config.trl import LORA, Translation
from libra.core.errors import UserError
from libra.job.loading.adapter import ADAPTER_CONFIG, ADAPTER_WEIGHTS, matrix_key

ADAPTER_FOLDER: Final = "adapter"
_UNHASHED_FIELDS: Final = ("transformers_version", "use_cache", "architectures", "dtype", "torch_dtype")
_NUM_PROBED_TOKENS: Final = 16
_TOLERANCE_IN_FLOAT32: Final = 0.01
_TOLERANCE: Final = 0.25
"""The maximum mean log-prob difference between a 16-bit model and its saved copy.

As in the check after a weight sync, it allows for rounding on another device.
"""

_LAYER_SELECTOR_FIELDS: Final = ("exclude_modules", "layers_to_transform", "layers_pattern")
_INIT_FIELDS: Final = ("init_lora_weights", "loftq_config", "eva_config", "corda_config")
_PLAIN_LORA_HINT: Final = (
    "create the adapter without that; or, to keep what it has learnt, pass model.merge_and_unload() with a plain "
    "LoraConfig as peft_config="
)


class LoadedModel:
    """A wrapper around the caller's in-memory model. An unsupported model raises UserError.

    `base` is the transformers model, and `adapter` is its LoRA adapter or None.
    """

    def __init__(self, model: Any) -> None:
        model = getattr(model, "_orig_mod", model)  # Unwrap `torch.compile`.
        self.base = model.get_base_model() if hasattr(model, "get_base_model") else model
        if not (hasattr(self.base, "can_generate") and self.base.can_generate()):
            raise UserError(
                f"model: is a {type(self.base).__name__}, which generates no text; load it with AutoModelForCausalLM"
            )
        if getattr(self.base, "is_quantized", False):
            raise UserError(
                f"model: is quantised; load its unquantised release without quantization_config, as {UNQUANTISED}"
            )
        if any(each.is_meta for each in self.base.parameters()):
            raise UserError("model: some of its weights are not in memory; load it without device_map")
        self.adapter = LoadedAdapter(self.base) if _adapted_layers(self.base) else None
        if model is not self.base and self.adapter is None:
            raise UserError(
                "model: has no LoRA layers, and Libra trains no other method of peft; pass model.get_base_model() "
                "with a LoraConfig as peft_config="
            )

    def check_trainable(self, *, with_lora: bool) -> None:
        """Raise UserError if the model's `requires_grad` flags differ from the weights Libra would train."""
        adapter = {id(each) for each in self.adapter.matrices().values()} if self.adapter else set[int]()
        for name, weight in self.base.named_parameters():
            if adapter and weight.requires_grad and id(weight) not in adapter and ".lora_" not in name:
                raise UserError(f"model: Libra trains only its adapter, but not {name}; freeze that weight")
            if not with_lora and not weight.requires_grad:
                raise UserError(
                    f"model: {name} is frozen, but Libra trains all weights or an adapter; call "
                    "model.requires_grad_(True), or pass peft_config="
                )

    @property
    def has_stored_adapter(self) -> bool:
        """Whether `save` writes a LoRA adapter.

        An untrained adapter is not saved, because the trainer initializes one from the run's seed.
        """
        return self.adapter is not None and not self.adapter.is_new

    def digest(self) -> str:
        """Return a hash of the model's config, EOS tokens and every bit of its weights.

        The hash identifies what the model computes.
        """
        import torch

        fields = {
            name: each for name, each in self._config().to_dict().items() if name not in _UNHASHED_FIELDS
        }
        fields |= {"_name_or_path": "", "end_tokens": self.base.generation_config.eos_token_id}
        weights = self._weights()
        if self.adapter and self.has_stored_adapter:
            weights |= self.adapter.matrices()
            fields["adapter"] = [self.adapter.values[name] for name in ("lora_alpha", "use_rslora")]
        digest = hashlib.sha256(json.dumps(fields, sort_keys=True, default=str).encode())
        for name, tensor in weights.items():
            digest.update(name.encode())
            digest.update(tensor.detach().cpu().reshape(-1).view(torch.uint8).numpy())
        return digest.hexdigest()

    def _config(self) -> Any:
        config = copy.deepcopy(self.base.config)
        inputs, outputs = self.base.get_input_embeddings(), self.base.get_output_embeddings()
        config.tie_word_embeddings = inputs.weight.data_ptr() == outputs.weight.data_ptr()
        config.use_cache = True
        return config

    def _weights(self) -> dict[str, Any]:
        state = self.base.state_dict()
        return {name.replace(".base_layer.", "."): state[name] for name in state if ".lora_" not in name}

    def save(self, folder: Path) -> None:
        """Save the model in Hugging Face format, and raise UserError if the copy's log-probs differ."""
        from transformers import GenerationConfig

        bare = copy.copy(self.base)
        bare.__class__, bare.config = self._class(), self._config()
        # transformers cannot save every generation config that it can load.
        bare.generation_config = GenerationConfig()
        bare._hf_peft_config_loaded = False  # Otherwise only the adapter would be saved.
        try:
            bare.save_pretrained(folder, state_dict=self._weights())
            self.base.generation_config.to_json_file(folder / "generation_config.json")
            if self.adapter and self.has_stored_adapter:
                self.adapter.save(folder / ADAPTER_FOLDER)
            difference = self._difference_from(folder)
        except OSError:
            raise
        except Exception as error:
            raise UserError(
                f"model: cannot be saved and loaded again ({error!r:.200}); give its hub id or folder, or change "
                "only the values of its weights"
            ) from error
        if not difference <= (_TOLERANCE_IN_FLOAT32 if self.base.dtype.itemsize >= 4 else _TOLERANCE):
            raise UserError(
                f"model: its log-probs differ by {difference:.2g} from those of its saved weights and config, which "
                "are all that engines get; load it again, and add no hook, forward method or change of its config"
            )

    def _difference_from(self, folder: Path) -> float:
        saved = self._loaded(folder)
        if self.has_stored_adapter:
            from peft import PeftModel

            saved = PeftModel.from_pretrained(saved, folder / ADAPTER_FOLDER, torch_device="cpu")
        if self.base.device.type == "cpu" and "flash" in self.base.config._attn_implementation:
            return 0.0  # Flash attention cannot run until a trainer has moved the model to a GPU.
        return (_logprobs(self.base) - _logprobs(saved)).abs().mean().item()

    def _loaded(self, folder: Path) -> Any:
        return self._class().from_pretrained(folder, dtype=self.base.dtype)

    def _class(self) -> Any:
        """Return the transformers class that engines load the model as, skipping any user subclass."""
        return next(each for each in type(self.base).__mro__ if each.__module__.startswith("transformers"))

    def take_weights(self, final: Path) -> None:
        """Load a finished run's weights into the model, as if it had been trained in this process."""
        if self.adapter:
            self.adapter.load(final / ADAPTER_FOLDER)
        else:
            self.base.load_state_dict(self._loaded(final).state_dict())

    @contextmanager
    def off_the_gpus(self) -> Generator[None, None, None]:
        """Temporarily move the model's weights to the CPU, to free GPU memory for the engines and trainer."""
        import torch

        moved = [(each, each.device) for each in self.base.parameters() if each.is_cuda]
        try:
            for weight, _ in moved:
                weight.data = weight.data.cpu()
            torch.cuda.empty_cache()
            yield
        finally:
            for weight, device in moved:
                weight.data = weight.data.to(device)


def _logprobs(model: Any) -> Any:
    """Return a model's log-probs on a few fixed tokens, without dropout."""
    import torch

    modes = [(module, module.training) for module in model.modules()]
    embedding = model.get_input_embeddings().weight
    tokens = torch.linspace(0, len(embedding) - 1, _NUM_PROBED_TOKENS).long()
    try:
        with torch.no_grad():
            logits = model.eval()(input_ids=tokens[None].to(embedding.device)).logits
    finally:
        for module, is_training in modes:
            module.training = is_training
    return logits.float().log_softmax(-1).cpu()


class LoadedAdapter:
    """The single active LoRA adapter of `base`, a transformers model with injected peft layers.

    `values` contains its plain `LoraConfig` fields. An unsupported adapter raises UserError.
    """

    def __init__(self, base: Any) -> None:
        self._layers = _adapted_layers(base)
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
        self.values = _with_layers(lora_values(config), base, self._layers, "model")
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


def _adapted_layers(model: Any) -> dict[str, Any]:
    return {path: each for path, each in model.named_modules() if hasattr(each, "base_layer")}


def _with_layers(values: dict[str, Any], model: Any, layers: dict[str, Any], argument: str) -> dict[str, Any]:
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
            f"peft_config: peft cannot apply it to this model ({first_line(error):.200}); "
            "give a plain LoraConfig with target_modules='all-linear'"
        ) from error
    return _with_layers(lora_values(peft_config), model, _adapted_layers(model), "peft_config")
