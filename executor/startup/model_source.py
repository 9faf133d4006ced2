"""Resolves `executor.model_path` to a local folder or a Hugging Face Hub snapshot.

A complete cached snapshot is used without network access. Otherwise only the small files are fetched at
first, so that an unsupported model is rejected before its weights are downloaded.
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

from executor.trainer.checkpoint_metadata import read_facts
from executor.trainer.models.shape import (
    ModelShape,
    is_small_file,
    read_shape,
    shape_from,
    shard_names,
)
from libra.config.model_files import cached_snapshot
from libra.core.errors import UserError
from libra.cost.model_config import ModelConfig, is_hub_id
from libra.job.loading.adapter import ADAPTER_CONFIG
from libra.system.hub_retries import passing_refusal, retried

TOKENIZER_FILES: Final = ("tokenizer.json", "vocab.json", "tokenizer.model")
"""The tokenizer file names, at least one of which must be in a model folder."""
_TIMEOUT_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class ModelSource:
    """A model's local folder. If `repo_id` is set, it is a Hub cache snapshot named after its commit."""

    folder: Path
    repo_id: str = ""

    @property
    def needs_download(self) -> bool:
        """Whether any weights still have to be downloaded from the Hub."""
        return bool(self.repo_id) and not all((self.folder / n).exists() for n in shard_names(self.folder))

    @property
    def has_tokenizer(self) -> bool:
        """Whether the folder has a tokenizer file. If not, transformers silently builds an empty one."""
        return any((self.folder / name).is_file() for name in TOKENIZER_FILES)

    def shape(self, *, fsdp: bool = False) -> ModelShape:
        """Read the model's architecture, checking it against any downloaded weights (see `read_shape`).

        Raises:
            UserError: If the model is invalid or unsupported.
        """
        if self.needs_download:
            return shape_from(ModelConfig.read(self.folder).fields, self.folder, fsdp=fsdp)
        return read_shape(self.folder, fsdp=fsdp)

    def download(self, *, fsdp: bool = False) -> None:
        """Download and validate any missing weights, or raise `UserError`."""
        if not self.needs_download:
            return
        for name in shard_names(self.folder):
            with _hub_errors(f"cannot download {name} of {self.repo_id}:"):
                _download(self.repo_id, name, self.folder.name)
        read_shape(self.folder, fsdp=fsdp)


def find_source(name: str, base: Path, commit: str = "") -> ModelSource:
    """Resolve `name` to a folder relative to `base`, or else to the Hub's `owner/model[@revision]`.

    Args:
        commit: The Hub commit that a resumed run started from. It overrides the revision.

    Raises:
        UserError: If the Hub model cannot be fetched or used.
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
    from huggingface_hub import model_info

    repo_id, _, wanted = name.partition("@")
    revision = commit or wanted or None
    with _hub_errors(place):
        if cached := cached_snapshot(repo_id, revision):
            source = ModelSource(cached.resolve(), repo_id)
            if source.has_tokenizer and not source.needs_download:
                return source
        # Unlike a download, this request reports an unreachable Hub immediately.
        info = retried(lambda: model_info(repo_id, revision=revision, timeout=_TIMEOUT_S))
        files = [sibling.rfilename for sibling in info.siblings or ()]
        if ADAPTER_CONFIG in files:
            raise UserError(
                f"{name} has a peft adapter; run `hf download {repo_id} --local-dir FOLDER`, and name that "
                "folder",
                key="executor.model_path",
            )
        snapshot = _download(repo_id, "config.json", revision).parent.resolve()
        # Fetch tokenizer files last, because they mark the snapshot as complete.
        for file in sorted(files, key=lambda file: file in TOKENIZER_FILES):
            if is_small_file(file):
                _download(repo_id, file, snapshot.name)
    if missing := [shard for shard in shard_names(snapshot) if shard not in files]:
        raise UserError(
            f"{name} has no {missing[0]}; use a model with safetensors weights", key="executor.model_path"
        )
    return ModelSource(snapshot, repo_id)


def commit_of_run(root: Path, name: str) -> str:
    """Return the commit of Hub model `name` that the run's latest checkpoint is based on, or "".

    Raises:
        UserError: If the checkpoint's metadata is unreadable.
    """
    saved = sorted(root.glob("checkpoints/step-*/trainer/trainer.json"))
    path = str(read_facts(saved[-1].parent).get("model_path", "")) if saved else ""
    repo = re.escape(name.partition("@")[0].replace("/", "--"))
    found = re.search(rf"/models--{repo}/snapshots/([0-9a-f]{{40}})$", path)
    return found[1] if found else ""


def _download(repo_id: str, file: str, revision: str | None) -> Path:
    from huggingface_hub import hf_hub_download

    return Path(retried(lambda: hf_hub_download(repo_id, file, revision=revision)))


@contextmanager
def _hub_errors(place: str) -> Iterator[None]:
    """Convert Hub request failures to a one-line `UserError`, and silence the client's retry warnings."""
    log = logging.getLogger("huggingface_hub")
    level = log.level
    log.setLevel(logging.ERROR)
    try:
        yield
    except UserError:
        raise
    # The Hub client's HTTP library, and thus its exception types, vary by release.
    except Exception as error:
        raise UserError(f"{place} {_explain(error)}", key="executor.model_path") from error
    finally:
        log.setLevel(level)


def _explain(error: BaseException) -> str:
    from huggingface_hub import errors

    if (refusal := passing_refusal(error)) is not None:
        return f"the hub still answers HTTP {refusal.status_code} after several tries; try again later"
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
