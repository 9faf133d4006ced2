"""An in-memory job builder, kept for compatibility. `executor.train` uses `job_writer`."""

import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from executor._calls.job_folder import JobFolder
from executor._calls.job_model import JobModel
from executor._calls.job_writer import JobWriter
from executor._calls.trl_objects import TrlArguments, check_tokenizer
from libra.config._trl.table import GRPO


class Job:
    """A builder of a training job's config, data and code files from TRL-style arguments.

    Invalid input raises UserError.

    Attributes:
        files: The file contents by name, filled by `as_yaml`.
        notes: Messages for the user, filled by `as_yaml`.
        values: The TRL settings.
    """

    def __init__(self, model: str, trl: Mapping[str, Any]) -> None:
        self.files: dict[str, bytes] = {}
        self.notes: list[str] = []
        self._model, self._trl = model, TrlArguments(trl)
        self.values = self._trl.values
        if self._trl.tokenizer is not None:
            check_tokenizer(self._trl.tokenizer, model)

    def add_tasks(self, data: Any, reward: Any, eval_data: Any) -> None:
        """Set the data and rewards. Pass None for any given as a TRL argument, such as `train_dataset`."""
        self._tasks = data, reward, eval_data

    def as_yaml(
        self, name: str, own: Mapping[str, Any], algorithm: Mapping[str, Any], peft_config: Any
    ) -> str:
        """Build the job's files and return its experiment config as YAML.

        Args:
            own: Libra config keys, which override TRL's settings.
            algorithm: The function or built-in name to use for `advantage` and for `loss`.
        """
        model = JobModel(self._model, None, peft_config, self.values.get("model_init_kwargs"))
        chosen = {f"{GRPO}{role}": each for role, each in algorithm.items() if each is not None}
        with (
            tempfile.TemporaryDirectory() as scratch,
            JobFolder(Path(scratch, "job"), Path(scratch)) as folder,
        ):
            self._writer = JobWriter(model, self._trl, {**own, **chosen}, folder, None)
            self._writer.add_tasks(*self._tasks)
            text = self._writer.as_yaml(name)
            self.files |= {each.name: each.read_bytes() for each in folder.draft.iterdir()}
        self.notes += self._writer.notes
        return text

    def origin_of(self, message: str) -> str:
        """Return a hint listing the TRL settings behind the config keys in an error message, or ""."""
        return self._writer.origin_of(message)
