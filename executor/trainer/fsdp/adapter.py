"""LoRA support through peft: target layer selection, initialization and saving."""

import copy
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from libra.core.errors import UserError
from libra.cost.lora import LoraConfig
from libra.job.loading.adapter import ADAPTER_CONFIG, ADAPTER_WEIGHTS, MERGE, hub_snapshot, matrix_key
from libra.system import atomic

_NAME: Final = "default"


class Adapter:
    """A LoRA adapter that peft adds to the linear modules in `layers`. Its weights start unallocated.

    Args:
        targets: The module names to adapt, unless `config` specifies them.
        base: The base model's directory.
    """

    def __init__(
        self, model: Any, layers: list[Any], config: LoraConfig, targets: list[str], base: str
    ) -> None:
        try:
            import peft
        except ImportError:
            raise UserError(
                "trainer.lora: needs peft; pip install '.[executor]' in the trainer's Python"
            ) from None
        inside = {id(module) for layer in layers for module in layer.modules()}
        linear = [
            n for n, each in model.named_modules() if id(each) in inside and isinstance(each, nn.Linear)
        ]
        known = sorted({name.rpartition(".")[2] for name in linear})
        wanted = config.target_modules or [name for name in targets if name in known] or targets
        if missing := [name for name in wanted if name not in known]:
            raise UserError(
                f"trainer.lora.target_modules: {missing[0][:60]} matches no layer of {base}; choose among "
                f"{', '.join(known)}"
            )
        paths = [name for name in linear if name.rpartition(".")[2] in wanted]
        name, commit = _hub_id_and_commit(Path(base))
        self._settings = peft.LoraConfig(
            r=config.rank,
            lora_alpha=config.alpha,  # pyright: ignore[reportArgumentType]
            lora_dropout=config.dropout,
            target_modules=paths,
            task_type="CAUSAL_LM",
            base_model_name_or_path=name,
            revision=commit,
        )
        # Pass full paths, because peft also matches short names and patterns against routed experts. Pass a
        # copy, because peft shortens the paths.
        peft.inject_adapter_in_model(copy.deepcopy(self._settings), model, _NAME, low_cpu_mem_usage=True)
        self.scale = config.alpha / config.rank
        self._start_path, self._base, self._start = config.adapter_path, base, list[Tensor]()
        self._layers = {path: model.get_submodule(path) for path in paths}
        for layer in self._layers.values():
            layer.lora_A.float()
            layer.lora_B.float()
            layer.lora_dropout.eval()

    @staticmethod
    def matrices(path: str) -> tuple[str, str]:
        """Return the parameter names of the LoRA A and B matrices of the layer at `path`."""
        return f"{path}.lora_A.{_NAME}.weight", f"{path}.lora_B.{_NAME}.weight"

    @staticmethod
    def stored_name(name: str) -> str:
        """Return a parameter's key in peft's adapter file."""
        return "base_model.model." + name.replace(f".{_NAME}.weight", ".weight")

    def initial(self, seed: int) -> Iterator[tuple[str, Tensor]]:
        """Yield the initial LoRA weights by name.

        Weights come from the configured `adapter_path`, if any, and missing ones are newly initialized. An
        unusable stored adapter raises `UserError`.
        """
        stored = load_file(Path(self._start_path, ADAPTER_WEIGHTS)) if self._start_path else {}
        names = {matrix_key(name): name for name in stored}
        for name, new in self._default_init(seed):
            key = names.get(matrix_key(self.stored_name(name)), "")
            if (values := stored.pop(key, new)).shape != new.shape:
                raise UserError(
                    f"{self._start_path}: {key} has shape {tuple(values.shape)}, and {self._base} needs "
                    f"{tuple(new.shape)}; name the model that it was trained on"
                )
            if not values.isfinite().all():
                raise UserError(
                    f"{self._start_path}: {key} is not finite; name an earlier checkpoint of the adapter"
                )
            yield name, values.float()
        if stored:
            raise UserError(
                f"{self._start_path}: {min(stored)} belongs to no linear layer of the text decoder of {self._base}; "
                f"name the model that it was trained on, or {MERGE}"
            )

    def _default_init(self, seed: int) -> Iterator[tuple[str, Tensor]]:
        """Yield peft's default initialization (random A, zero B), independent of the number of ranks."""
        generator = torch.Generator().manual_seed(seed)
        for path, layer in self._layers.items():
            (a, b), rank, bound = self.matrices(path), self._settings.r, layer.in_features**-0.5
            yield a, torch.empty(rank, layer.in_features).uniform_(-bound, bound, generator=generator)
            yield b, torch.zeros(layer.out_features, rank)

    def keep_start(self, shards: Iterable[Tensor]) -> None:
        """If training continues a stored adapter, copy its shards to the CPU for use as the KL reference."""
        self._start = [each.to("cpu", copy=True) for each in shards] if self._start_path else []

    def at_start(self, shards: Iterable[Tensor]) -> AbstractContextManager[None]:
        """Return a context in which the model behaves as it did before training.

        Args:
            shards: This rank's adapter shards, which are temporarily overwritten.
        """
        return _temporary_values(list(shards), self._start) if self._start_path else self.switched_off()

    @contextmanager
    def dropping_out(self, seed: int) -> Iterator[None]:
        """Temporarily enable LoRA dropout, with masks determined by `seed`."""
        torch.manual_seed(seed)
        for layer in self._layers.values():
            layer.lora_dropout.train()
        try:
            yield
        finally:
            for layer in self._layers.values():
                layer.lora_dropout.eval()

    @contextmanager
    def switched_off(self) -> Iterator[None]:
        """Temporarily disable the adapter by setting its scale to zero.

        peft's own switch would also freeze the adapter without notifying FSDP.
        """
        for layer in self._layers.values():
            layer.set_scale(_NAME, 0)
        try:
            yield
        finally:
            for layer in self._layers.values():
                layer.set_scale(_NAME, 1)

    def write(self, names: list[str], tensors: Iterator[Tensor], folder: Path) -> None:
        """Save the adapter to a directory that peft and vLLM can load, or raise `OSError`."""
        partial = atomic.begin_folder(folder)
        file = partial / ADAPTER_WEIGHTS
        try:
            save_file({name: next(tensors).to("cpu", copy=True) for name in names}, file, {"format": "pt"})
        except SafetensorError as error:  # This is how safetensors reports a full disk.
            raise OSError(str(error)) from error
        self._settings.save_pretrained(str(partial))
        file.chmod((partial / ADAPTER_CONFIG).stat().st_mode)
        atomic.commit_folder(folder, overwrite=True)


@contextmanager
def _temporary_values(tensors: list[Tensor], values: list[Tensor]) -> Iterator[None]:
    kept = [each.clone() for each in tensors]
    try:
        for each, value in zip(tensors, values, strict=True):
            each.copy_(value)
        yield
    finally:
        for each, value in zip(tensors, kept, strict=True):
            each.copy_(value)


def _hub_id_and_commit(folder: Path) -> tuple[str, str | None]:
    """Return a model's Hub ID and commit, or else its directory and None, following symlinks."""
    config = folder / "config.json"
    if config.is_symlink() and (target := config.readlink()).is_absolute() and target.name == config.name:
        folder = target.parent
    return hub_snapshot(str(folder)) or (str(folder), None)
