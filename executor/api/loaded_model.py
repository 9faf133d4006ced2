"""Saving of an in-memory transformers or peft model for a job, and loading of its trained weights."""

# pyright: reportMissingImports=false

import copy
import hashlib
import json
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from executor.api.loaded_adapter import LoadedAdapter, adapted_layers
from executor.api.trl_objects import UNQUANTISED
from libra.core.errors import UserError

ADAPTER_FOLDER: Final = "adapter"
_UNHASHED_FIELDS: Final = ("transformers_version", "use_cache", "architectures", "dtype", "torch_dtype")
_NUM_PROBED_TOKENS: Final = 16
_TOLERANCE_IN_FLOAT32: Final = 0.01
_TOLERANCE: Final = 0.25
"""The maximum mean log-prob difference between a 16-bit model and its saved copy.

As in the check after a weight sync, it allows for rounding on another device.
"""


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
        self.adapter = LoadedAdapter(self.base) if adapted_layers(self.base) else None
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
