"""Finds the model that `executor.model_path` names: a folder, or a snapshot of a Hugging Face Hub repository.

A complete snapshot in the cache is used without any network request. Otherwise the small files come first and the
weights only on request, so a model can be refused before they are downloaded.
"""

# pyright: reportMissingImports=false

import importlib.util
import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from executor.trainer._models.shape import (
    SMALL_FILE_SUFFIXES,
    ModelShape,
    read_shape,
    shape_from,
    shard_names,
)
from executor.trainer.checkpoint_facts import read_facts
from libra.config._models.hub_config import cached_snapshot
from libra.config.job._adapter import ADAPTER_CONFIG
from libra.core.errors import UserError
from libra.cost.model_config import ModelConfig, is_hub_id

TOKENIZER_FILES: Final = ("tokenizer.json", "vocab.json", "tokenizer.model")
"""A model's folder has at least one of them."""
_TIMEOUT_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class ModelSource:
    """A model's folder. With a `repo_id` it is a snapshot in the hub's cache, named after its commit."""

    folder: Path
    repo_id: str = ""

    @property
    def needs_download(self) -> bool:
        """Whether weights are still to be fetched."""
        return bool(self.repo_id) and not all((self.folder / n).exists() for n in shard_names(self.folder))

    @property
    def has_tokenizer(self) -> bool:
        """Without one, transformers silently makes a tokenizer that knows no token."""
        return any((self.folder / name).is_file() for name in TOKENIZER_FILES)

    def shape(self, *, fsdp: bool = False) -> ModelShape:
        """The model's shape, checked against the weights if they are here. See `read_shape`. Raises UserError."""
        if self.needs_download:
            return shape_from(ModelConfig.read(self.folder).fields, self.folder, fsdp=fsdp)
        return read_shape(self.folder, fsdp=fsdp)

    def download(self, *, fsdp: bool = False) -> None:
        """Fetch and check the weights, unless they are here. Raises UserError."""
        if not self.needs_download:
            return
        from huggingface_hub import hf_hub_download

        for name in shard_names(self.folder):
            with _hub_errors(f"cannot download {name} of {self.repo_id}:"):
                hf_hub_download(self.repo_id, name, revision=self.folder.name)
        read_shape(self.folder, fsdp=fsdp)


def find_source(name: str, base: Path, commit: str = "") -> ModelSource:
    """The folder `name` below `base`, or else the hub's `owner/model[@revision]`. Raises UserError.

    commit: the snapshot that a resumed run started from; it overrides the revision.
    """
    folder = (base / name).resolve()
    if not is_hub_id(name, base):
        return ModelSource(folder)
    place = f"{name}: there is no folder {folder}, and"
    if importlib.util.find_spec("huggingface_hub") is None:
        raise UserError(
            f"{place} hub ids need huggingface_hub; correct the path, or pip install huggingface-hub",
            key="executor.model_path",
        )
    from huggingface_hub import hf_hub_download, model_info

    repo_id, _, wanted = name.partition("@")
    revision = commit or wanted or None
    with _hub_errors(place):
        if cached := cached_snapshot(repo_id, revision):
            source = ModelSource(cached.resolve(), repo_id)
            if source.has_tokenizer and not source.needs_download:
                return source
        # Unlike a download, this request is not retried, so an unreachable hub is reported at once.
        info = model_info(repo_id, revision=revision, timeout=_TIMEOUT_S)
        files = [sibling.rfilename for sibling in info.siblings or ()]
        if ADAPTER_CONFIG in files:
            raise UserError(
                f"{name} has a peft adapter; run `hf download {repo_id} --local-dir FOLDER`, and name that "
                "folder",
                key="executor.model_path",
            )
        snapshot = Path(hf_hub_download(repo_id, "config.json", revision=revision)).parent.resolve()
        for file in sorted(files, key=lambda file: file in TOKENIZER_FILES):  # which mark it complete
            if "/" not in file and file.endswith(SMALL_FILE_SUFFIXES):
                hf_hub_download(repo_id, file, revision=snapshot.name)
    if missing := [shard for shard in shard_names(snapshot) if shard not in files]:
        raise UserError(
            f"{name} has no {missing[0]}; use a model with safetensors weights", key="executor.model_path"
        )
    return ModelSource(snapshot, repo_id)


def commit_of_run(root: Path, name: str) -> str:
    """The commit of hub model `name` that the run's newest checkpoint started from, or "". Raises UserError."""
    saved = sorted(root.glob("checkpoints/step-*/trainer/trainer.json"))
    path = str(read_facts(saved[-1].parent).get("model_path", "")) if saved else ""
    repo = re.escape(name.partition("@")[0].replace("/", "--"))
    found = re.search(rf"/models--{repo}/snapshots/([0-9a-f]{{40}})$", path)
    return found[1] if found else ""


@contextmanager
def _hub_errors(place: str) -> Iterator[None]:
    """Turn a failed request into one line, and keep the client's retry warnings out of it."""
    log = logging.getLogger("huggingface_hub")
    level = log.level
    log.setLevel(logging.ERROR)
    try:
        yield
    except UserError:
        raise
    except Exception as error:  # the client's HTTP library, and so its errors, differ between its releases
        raise UserError(f"{place} {_explain(error)}", key="executor.model_path") from error
    finally:
        log.setLevel(level)


def _explain(error: BaseException) -> str:
    from huggingface_hub import errors

    if isinstance(error, errors.LocalEntryNotFoundError) and error.__cause__:
        error = error.__cause__
    status = getattr(getattr(error, "response", None), "status_code", None)
    if isinstance(error, errors.OfflineModeIsEnabled):
        return (
            "the model is not fully cached while HF_HUB_OFFLINE is set; correct the path, or unset that once"
        )
    if isinstance(error, errors.GatedRepoError):
        return "the model is gated on the hub; accept its licence there and set HF_TOKEN"
    if status in (401, 403, 404) or isinstance(error, errors.HFValidationError):
        return (
            "the hub has no such model, revision or file; correct the name, or set HF_TOKEN if it is private"
        )
    if isinstance(error, OSError) and error.strerror and not isinstance(error, ConnectionError):
        return f"the hub's cache cannot be written ({error.strerror}); set HF_HOME to another folder"
    reason = f"HTTP {status}" if status else type(error).__name__
    return f"the hub cannot be reached ({reason}); correct the path, or check the network and HF_ENDPOINT"
