"""Loading of a transformers model and its LoRA adapter into FSDP2 shards. Each rank reads only its own shard."""

import copy
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist
import transformers
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor, Shard
from torch.utils.checkpoint import checkpoint
from transformers.core_model_loading import Chunk

from executor.system.error_text import first_line
from executor.trainer.common.pretrained import from_pretrained, long_ropes
from executor.trainer.fsdp import attention
from executor.trainer.fsdp.scorer import Scorer
from libra.config.executor.trainer import TrainerConfig
from libra.core.errors import UserError
from libra.cost.layers import LoraConfig
from libra.job.loading.adapter import ADAPTER_CONFIG, ADAPTER_WEIGHTS, MERGE, hub_snapshot, matrix_key
from libra.system import atomic

_KNOWN_LAYERS: Final = {"full_attention", "sliding_attention", "linear_attention"}

_NAME: Final = "default"


def own_rows(num_rows: int) -> range:
    """Return the row range of this rank's shard of a weight. The last ranks may get fewer rows, or none."""
    each = -(-num_rows // dist.get_world_size())
    return range(num_rows)[dist.get_rank() * each :][:each]


def local(tensor: Tensor) -> Tensor:
    """Return a DTensor's local shard without copying, or a plain tensor (on a single rank) detached."""
    return getattr(tensor, "_local_tensor", tensor).detach()


def cause_of(error: Exception) -> str:
    """Summarize an exception in one line, but re-raise memory, device and communication errors."""
    if isinstance(error, torch.OutOfMemoryError | torch.AcceleratorError | MemoryError | dist.DistError):
        raise error
    return first_line(error)[:200]


@contextmanager
def refusing(
    folder: str, what: str, fix: str = "use another model, or another version of transformers"
) -> Iterator[None]:
    """Convert exceptions caused by an untested model into a `UserError` that suggests a fix."""
    try:
        yield
    except UserError:
        raise
    except Exception as error:
        if "trust_remote_code" in str(error):
            fix = "to run the model's own code, set executor.trainer.trust_remote_code: true"
        raise UserError(f"model {folder}: {what} ({cause_of(error)}); {fix}") from error


class ShardedModel:
    """This rank's FSDP shards of a model's text decoder and output layer.

    All ranks must construct it together.

    Args:
        lora_targets: The layers to adapt, unless `config` specifies them.

    Attributes:
        model: The transformers model. Vision and audio towers have no weights.
        parameters: The text parameters, by their names in `model`.
        buffers: The text buffers, keyed likewise.
    """

    def __init__(
        self,
        folder: str,
        config: TrainerConfig,
        lora_targets: list[str],
        device: torch.device,
        frozen: bool = False,
    ) -> None:
        self.device = device
        self.dtype: torch.dtype = getattr(torch, config.dtype)
        trains_all = not (frozen or config.lora)
        self.model, shards = _read_shards(folder, config, torch.float32 if trains_all else self.dtype)
        self.model.requires_grad_(trains_all)
        self.notes = _long_rope_notes(self.model.config, config.max_seq_length_tokens)
        self.own_attention: str = self.model.config.get_text_config()._attn_implementation
        _prefer_packed_attention(self.model)
        with refusing(folder, "the trainer cannot separate its decoder from its logits"):
            self.scorer = Scorer(self.model, config)
        self.adapter = None
        if config.lora:
            with refusing(folder, "peft cannot adapt it", "name other layers in trainer.lora.target_modules"):
                self.adapter = Adapter(self.model, self.scorer.layers, config.lora, lora_targets, folder)
            for name, whole in self.adapter.initial(config.seed):
                rows = own_rows(len(whole))
                shards[name] = whole[rows.start : rows.stop].clone()
        self._shard(config)
        own = {id(each) for each in (*self.scorer.parameters(), *self.scorer.buffers())}
        stored = self.model.state_dict(keep_vars=True)
        self.buffers = {n: b for n, b in self.model.named_buffers() if id(b) in own and n in stored}
        self.parameters = {n: p for n, p in self.model.named_parameters() if id(p) in own}
        for name, parameter in self.parameters.items():
            self._fill(parameter, shards.pop(name.replace(".base_layer.", ".")))
        self.trained = {name: each for name, each in self.parameters.items() if each.requires_grad}
        if self.adapter and config.grpo.kl_coef > 0:
            self.adapter.keep_start(map(local, self.trained.values()))

    def _shard(self, config: TrainerConfig) -> None:
        for module in self.scorer.modules():
            for name, buffer in module.named_buffers(recurse=False):
                setattr(module, name, buffer.to(self.device))
        uses_dropout = bool(config.lora and config.lora.dropout)
        for layer in (
            self.scorer.layers[: config.recompute_layers or None] if config.recompute == "full" else ()
        ):
            layer.forward = partial(
                checkpoint, layer.forward, use_reentrant=False, preserve_rng_state=uses_dropout
            )
        policy = MixedPrecisionPolicy(self.dtype, torch.float32, cast_forward_inputs=False)
        mesh = _mesh(self.device.type)
        # On one rank, FSDP would needlessly copy the weights that need no cast, and their gradients, in every
        # pass.
        plain = {each for each in self.scorer.parameters() if mesh.size() == 1 and each.dtype == self.dtype}
        for module in (*self.scorer.layers, self.scorer):
            fully_shard(module, mesh=mesh, mp_policy=policy, ignored_params=plain)

    def _fill(self, parameter: Any, rows: Tensor) -> None:
        """Fill an empty parameter while keeping its identity, because FSDP and tied layers reference it."""
        filled = rows.to(self.device).contiguous()
        if isinstance(parameter, DTensor):
            filled = _sharded(filled, parameter.device_mesh, parameter)
        torch.utils.swap_tensors(parameter, nn.Parameter(filled, parameter.requires_grad))


def _mesh(device_type: str) -> DeviceMesh:
    world: Any = dist.group.WORLD
    return DeviceMesh.from_group(world, device_type)


def _sharded(rows: Tensor, mesh: DeviceMesh, like: Tensor, dim: int = 0) -> Tensor:
    return DTensor.from_local(rows, mesh, [Shard(dim)], shape=like.shape, stride=like.stride())


def _replace_parameters(model: nn.Module, make: Any) -> None:
    """Replace each parameter by `make(parameter)`. Tied parameters stay tied."""
    made = {id(each): (each, nn.Parameter(make(each))) for each in model.parameters()}
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False)):
            setattr(module, name, made[id(parameter)][1])


def _prefer_packed_attention(model: Any) -> None:
    for name in (attention.NAME, attention.READING_WINDOWS):
        transformers.AttentionInterface.register(name, attention.attend)
    transformers.AttentionMaskInterface.register(attention.READING_WINDOWS, attention.window_of_mask)
    text = model.config.get_text_config()
    kinds = set(getattr(text, "layer_types", None) or ())
    if model._can_set_attn_implementation() and kinds <= _KNOWN_LAYERS:
        text._attn_implementation = attention.NAME


def _long_rope_notes(described: Any, longest: int) -> tuple[str, ...]:
    return tuple(
        f"trainer and engines use LongRoPE's long factors for all sequences, because max_model_len exceeds "
        f"{rope['original_max_position_embeddings']}; serve the trained model with such a length too"
        for rope in long_ropes(described, longest)[:1]
    )


def _read_shards(folder: str, config: TrainerConfig, dtype: torch.dtype) -> tuple[Any, dict[str, Tensor]]:
    """Return the model on the meta device and this rank's CPU weight shards, or raise `UserError`."""
    with refusing(folder, "transformers cannot load it"), _reading_own_rows():
        model, report = from_pretrained(folder, config, dtype)
    if wrong := sorted([*report["missing_keys"], *(each[0] for each in report["mismatched_keys"])]):
        raise UserError(
            f"model {folder}: {wrong[0]} is missing or has another shape than config.json implies; use config and "
            "weights of one model"
        )
    used = getattr(model, "_weight_conversions", None) or ()
    steps = [step for each in used for step in getattr(each, "operations", ())]
    if dist.get_world_size() > 1 and any(isinstance(step, Chunk) and step.dim == 0 for step in steps):
        raise UserError(
            f"model {folder}: transformers splits its stored matrices by rows, which goes wrong where each rank "
            "reads only some; set train_gpus to 1"
        )
    shards = {
        name: local(each) if own_rows(len(each)) else local(each).new_empty(0, *each.shape[1:])
        for name, each in model.named_parameters()
    }
    _replace_parameters(model, lambda each: torch.empty(each.shape, dtype=each.dtype, device="meta"))
    return model, shards


@contextmanager
def _reading_own_rows() -> Iterator[None]:
    """Patch `from_pretrained` to shard the empty model before loading weights.

    Each rank then reads and converts only its own rows.
    """
    base: Any = transformers.PreTrainedModel
    load, mesh = base._load_pretrained_model, _mesh("cpu")

    def empty_shard(whole: Tensor) -> Tensor:
        # transformers cannot stack zero experts, so a rank without experts reads some columns and discards
        # them.
        dim = 2 if whole.ndim == 3 and not own_rows(len(whole)) else 0
        own = whole.new_empty(whole.narrow(dim, 0, len(own_rows(whole.shape[dim]))).shape)
        return _sharded(own, mesh, whole, dim)

    def shard_and_load(model: nn.Module, *arguments: Any, **more: Any) -> Any:
        _replace_parameters(model, empty_shard)
        return load(model, *arguments, **more)

    base._load_pretrained_model = staticmethod(shard_and_load)
    try:
        yield
    finally:
        base._load_pretrained_model = staticmethod(load)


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
