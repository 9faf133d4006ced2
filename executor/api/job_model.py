"""Conversion of the caller's model, tokenizer and LoRA adapter into a job's model settings."""

# pyright: reportMissingImports=false

import copy
import hashlib
import os
import shutil
import weakref
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, Final, NamedTuple

from executor.api.job_folder import JobFolder
from executor.api.loaded_model import ADAPTER_FOLDER, LoadedModel, resolved_by_peft
from executor.api.trl_objects import described, lora_values, model_name, pretrained
from libra.config.trl import Translation
from libra.core.errors import UserError
from libra.cost.model_config import is_hub_id
from libra.job.loading.adapter import ADAPTER_CONFIG, base_model

_NAME_DIGITS: Final = 16
_CONFIGS: Final = frozenset({"config.json", ADAPTER_CONFIG})
_USUAL_TARGETS: Final = ("q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj")


class _Start(NamedTuple):
    """The saved copy of an in-memory model from which a run started.

    Attributes:
        path: The copy's folder.
        trained: The hash-based folder name of the model after training, used to recognize a repeated call.
    """

    path: Path
    trained: str


_STARTS: Final = weakref.WeakKeyDictionary[Any, _Start]()
"""The pre-training copy of each in-memory model that was trained, so that a repeated call finds the same run."""


class JobModel:
    """The model, tokenizer and LoRA config passed to `executor.train`. Invalid input raises UserError.

    Attributes:
        name: A hub id or folder, or empty for an in-memory model.
        lora: The `LoraConfig` fields, or None.
        loading: The entries of TRL's `model_init_kwargs` still to be converted to Libra settings.
        notes: Messages for the user.
    """

    def __init__(self, model: Any, tokenizer: Any, peft_config: Any, loading: Any) -> None:
        self.notes: list[str] = []
        self.name, self.loading, self.is_empty_folder = "", loading, False
        self._tokenizer = None if tokenizer is None else _tokenizer_of(tokenizer)
        self._copy: Path | None = None
        self._loaded: LoadedModel | None = None
        if hasattr(model, "named_parameters"):
            self._take_loaded(LoadedModel(model))
        else:
            self._take_name(model_name(model))
        self.lora = None if peft_config is None else self._lora_of(peft_config)
        if adapter := self._loaded and self._loaded.adapter:
            if self.lora is not None and _keys_of(self.lora) != _keys_of(adapter.values):
                raise UserError(
                    "peft_config: the model has another adapter already; leave peft_config out to train that one, or "
                    "pass model.merge_and_unload() to begin a new one"
                )
            self.lora = adapter.values

    def _take_name(self, name: str) -> None:
        self.name = name if is_hub_id(name, Path()) else os.path.abspath(os.path.expanduser(name))
        if os.path.isabs(self.name):
            self.is_empty_folder = not _model_files(self.name, name)
        if isinstance(self.loading, dict):
            self.loading = dict(self.loading)
            revision = self.loading.pop("revision", None)
            if revision not in (None, "main") and is_hub_id(name, Path()) and "@" not in name:
                self.name = f"{name}@{revision}"
            elif revision not in (None, "main", name.partition("@")[2]):
                raise UserError(
                    f"revision={revision!r} cannot apply to the model {name}",
                    key="model_init_kwargs",
                    fix="leave it out, or give a hub id without @",
                )

    def _take_loaded(self, loaded: LoadedModel) -> None:
        if self.loading:
            self.notes.append("note: model_init_kwargs has no effect, as in TRL, because the model is loaded")
        self._loaded, self.loading = loaded, {"dtype": str(loaded.base.dtype)}
        if self._tokenizer is None:
            source, commit = loaded.base.name_or_path, getattr(loaded.base.config, "_commit_hash", None)
            if not source:
                raise UserError("processing_class: is missing, and the model has no name; give its tokenizer")
            name = f"{source}@{commit}" if commit and not os.path.isdir(source) else source
            self._tokenizer = pretrained("AutoTokenizer", name, "pass its tokenizer as processing_class=")

    def _lora_of(self, peft_config: Any) -> dict[str, Any]:
        """Return the LoRA config's fields, using peft to resolve nonstandard `target_modules`."""
        values = lora_values(peft_config)
        targets = values.get("target_modules")
        is_usual = isinstance(targets, set | list) and all(each in _USUAL_TARGETS for each in targets)
        if is_usual or targets == "all-linear" or not type(peft_config).__module__.startswith("peft."):
            return values
        if self._loaded:
            config = self._loaded.base.config
        else:
            config = pretrained("AutoConfig", base_model(self.name, Path()), "check its name")
        values = resolved_by_peft(peft_config, config)
        listed = {each.rpartition(".")[2] for each in targets} if isinstance(targets, set) else set[str]()
        if unmatched := sorted(listed - {*values["target_modules"]}):
            self.notes.append(
                f"warning: target_modules: {unmatched} match no layer, and are left out, as in peft"
            )
        return values

    def check_keys(self, keys: Mapping[str, Any]) -> None:
        """Raise UserError if the config overrides `keys` would train other weights than the model's unfrozen ones."""
        if self._loaded is None:
            return
        of_lora = [key for key in keys if "lora" in key.split(".")]
        if self._loaded.adapter and (others := [key for key in of_lora if not key.endswith(".dropout")]):
            raise UserError(f"set=: {others[0]}: the model has its own adapter; leave that key out")
        by_keys = any(keys[key] is not None for key in of_lora)
        self._loaded.check_trainable(with_lora=self.lora is not None or by_keys)

    def store(self, folder: JobFolder, *, fresh: bool) -> dict[str, str]:
        """Save any in-memory model or custom tokenizer, and return the config keys that locate the model."""
        if self._loaded is None and self._has_own_tokenizer():
            return {"model": self.name}
        name = self._name_of_copy()
        start = self._loaded and not fresh and _STARTS.get(self._loaded.base)
        if start and (start.path.parent, start.trained) == (folder.path, name) and start.path.is_dir():
            name = start.path.name
        self._copy = path = written = folder.path / name
        if not path.is_dir():
            written = folder.draft / name
            if self._loaded:
                self._loaded.save(written)
            else:
                _link_all_but_tokenizer(self.name, written)
            _save_tokenizer(self._tokenizer, written)
            self.notes.append(
                f"note: the run starts from the model and tokenizer as they are now, saved in {path}"
            )
        if (written / ADAPTER_FOLDER).is_dir():
            return {"model": str(path), "trainer.lora.adapter_path": str(path / ADAPTER_FOLDER)}
        return {"model": str(path)}

    def _has_own_tokenizer(self) -> bool:
        if self._tokenizer is None:
            return True
        try:
            own = pretrained("AutoTokenizer", self.name, "check its name")
        except UserError:  # The model may have no tokenizer. A wrong name is reported with the weights.
            return False
        return described(self._tokenizer) == described(own)

    def _name_of_copy(self) -> str:
        content = f"{self._loaded.digest() if self._loaded else self.name} {described(self._tokenizer)}"
        return f"model-{hashlib.sha256(content.encode()).hexdigest()[:_NAME_DIGITS]}"

    def remove_earlier_copies(self) -> None:
        """Delete the models that earlier `executor.train` calls saved, if this call's model is an in-memory one."""
        if self._loaded and self._copy:
            for each in self._copy.parent.glob("model-" + "[0-9a-f]" * _NAME_DIGITS):
                if each != self._copy:
                    shutil.rmtree(each, ignore_errors=True)

    def is_other_copy(self, first: str | None) -> bool:
        """Return whether this call uses a saved copy of model and tokenizer other than `first`, the run's own."""
        return self._copy is not None and first not in (None, str(self._copy))

    def out_of_the_way(self) -> AbstractContextManager[None]:
        """Return a context manager that temporarily moves an in-memory model off the GPUs."""
        return self._loaded.off_the_gpus() if self._loaded else nullcontext()

    def take_result(self, final: Path | None) -> str:
        """Load the trained weights into the in-memory model, if any, and return a status message or "".

        `final` is the trained model's folder, or None if the run is unfinished.
        """
        if self._loaded is None or self._copy is None:
            return ""
        if final is None:
            return "warning: the run is not finished, so the model in this process is still untrained"
        try:
            self._loaded.take_weights(final)
        except Exception as error:  # Training succeeded, so the caller must still get the run.
            return f"warning: the model in this process is not the trained one ({error!r:.200}); load {final}"
        _STARTS[self._loaded.base] = _Start(self._copy, self._name_of_copy())
        return f"the model in this process now has the weights of {final}"


def _tokenizer_of(given: Any) -> Any:
    """Return the given tokenizer, or a processor's tokenizer with the processor's chat template."""
    tokenizer = getattr(given, "tokenizer", given)
    if not hasattr(tokenizer, "get_vocab"):
        raise UserError(f"processing_class: is a {type(given).__name__}; give a tokenizer, or leave it out")
    if tokenizer is not given and getattr(given, "chat_template", None):
        tokenizer = copy.deepcopy(tokenizer)
        tokenizer.chat_template = given.chat_template
    return tokenizer


def _keys_of(lora: Mapping[str, Any]) -> dict[str, Any]:
    translation = Translation({})
    translation.add_lora(lora)
    return translation.keys


def _save_tokenizer(tokenizer: Any, folder: Path) -> None:
    tokenizer.save_pretrained(folder)
    saved = pretrained("AutoTokenizer", str(folder), "give one of transformers' own tokenizers")
    if described(saved) != described(tokenizer):
        raise UserError(
            "processing_class: makes other tokens after it is saved and loaded again, as engines do; load it anew, "
            "and change only its chat template and its special or added tokens"
        )


def _link_all_but_tokenizer(model: str, folder: Path) -> None:
    from executor.startup.model_source import find_source
    from executor.trainer.models.shape import TOKENIZER_PREFIXES

    source = find_source(model, Path())
    source.download(fsdp=True)
    folder.mkdir()
    for file in source.folder.iterdir():
        if file.is_file() and not file.name.startswith(TOKENIZER_PREFIXES):
            (folder / file.name).symlink_to(file)


def _model_files(folder: str, given: str) -> list[str]:
    """List a model folder, which may be empty. Raise UserError if it is unreadable or has no config."""
    if not os.path.isdir(folder):
        raise UserError(
            f"model: there is no folder {given:.200}; give a model's folder, or a hub id as owner/model"
        )
    try:
        files = os.listdir(folder)
    except OSError as error:
        raise UserError(
            f"model: {given:.200} cannot be read ({error.strerror}); check its permissions"
        ) from None
    if files and _CONFIGS.isdisjoint(files):
        raise UserError(
            f"model: the folder {given:.200} has no config.json; give one that save_pretrained wrote, or a hub id"
        )
    return files
