"""Conversion of `executor.train`'s arguments into a job's config, data and code files."""

import json
import os
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from executor.api.job_code import algorithm_key, reward_key
from executor.api.job_data import count_rows, storable, stream_limit, write_rows
from executor.api.job_errors import ARGUMENT_OF, JobWording
from executor.api.job_folder import JobFolder
from executor.api.job_model import JobModel
from executor.api.trl_objects import TrlArguments
from executor.tasks.datasets.files import data_files
from executor.tasks.datasets.loading import load
from libra.config.document import apply_overrides
from libra.config.reading.origin import SET
from libra.config.reading.tree import Document
from libra.config.schema import ExperimentConfig
from libra.config.trl.table import GRPO, LORA, SETTINGS
from libra.config.trl.translation import DEFAULTS, Translation
from libra.config.unchecked import value_at
from libra.core.errors import UserError, all_of
from libra.job.planned_file import absolute_yaml
from libra.job.resolved import flatten
from libra.migrations.tree import value_of

_SURPRISING_TRL_DEFAULTS: Final = (
    "num_train_epochs", "per_device_train_batch_size", "num_generations", "max_completion_length",
    "lr_scheduler_type", "adam_beta2", "loss_type",
)  # fmt: skip
"""The TRL settings whose defaults would surprise a Libra user."""
_OWN_NAMES: Final = {"train_dataset": "data", "reward_funcs": "reward", "eval_dataset": "eval_data"}
_TASKS: Final = "workload.environment."
_EVAL_PATH: Final = "executor.evaluation.data_path"
_MANY_ROWS: Final = 2**40


class JobWriter:
    """A writer of the config, data and code files for one `executor.train` call.

    Invalid input raises UserError.

    Args:
        own: Libra config keys, which override TRL's settings.
        resumed: The stored config of the run being resumed.

    Attributes:
        notes: Messages for the user.
    """

    def __init__(
        self,
        model: JobModel,
        trl: TrlArguments,
        own: Mapping[str, Any],
        folder: JobFolder,
        resumed: dict[str, Any] | None,
    ) -> None:
        self.notes: list[str] = []
        self._model, self._trl, self._folder, self._is_resumed = model, trl, folder, resumed is not None
        self._first_model = value_of(resumed, "executor.model_path")
        self._files: dict[str, bytes] = {}
        self._files_keys: dict[str, Any] = {}
        self._own = Document(source="")
        # Sections merge with each other, and later with the keys translated from TRL.
        for key, each in own.items():
            (one := Document(source="")).replace(key, self._serializable(key, each), SET)
            self._own.merge(one)
        rows: list[tuple[str, Any, str]] = []
        flatten(self._own.tree, (), self._own, rows)
        self._leaves = {key: value for key, value, _ in rows if key}
        for key in self._leaves.keys() & ARGUMENT_OF:
            raise UserError(f"set=: {key}: is given by the argument {ARGUMENT_OF[key]}; leave that key out")
        model.check_keys(self._leaves)
        self._is_trls = trl.is_trls or (bool(trl.values) and _uses_trl_conventions(resumed))
        if self._is_trls and os.environ.get("WORLD_SIZE", "1") != "1":
            raise UserError(
                "WORLD_SIZE: Libra starts its own ranks; run this script with python, not with a launcher"
            )
        self._num_rows = _MANY_ROWS
        self._converted: list[str] = []
        self._translated: dict[str, Any] = {}

    def add_tasks(self, data: Any, reward: Any, eval_data: Any) -> None:
        """Add the data and rewards. Pass None for any given as a TRL argument, such as `train_dataset`."""
        given = {"data": data, "reward": reward, "eval_data": eval_data}
        for theirs, own in _OWN_NAMES.items():
            if self._trl.tasks[theirs] is not None:
                if given[own] is not None:
                    raise UserError(
                        f"{theirs}: is another name for {own}; give one of them, "
                        "and name every argument after the model"
                    )
                given[own] = self._trl.tasks[theirs]
            if given[own] is None and own != "eval_data":
                raise UserError(f"{own}: is missing; give it, or {theirs}")
        is_evaluated = not self._is_trls or self._trl.values.get("eval_strategy", "no") != "no"
        if given["eval_data"] is not None and (is_evaluated or eval_data is not None):
            if _EVAL_PATH in self._leaves:
                raise UserError(f"set=: {_EVAL_PATH}: is given by the argument eval_data; leave that key out")
            self._files_keys[_EVAL_PATH] = self._eval_file(given["eval_data"])
        elif given["eval_data"] is not None:
            self.notes.append("note: eval_dataset is not used, as in TRL, because eval_strategy is 'no'")
        num_prompts = self._num_prompts()  # This rejects invalid settings before the data is read.
        weights, is_named = (
            self._trl.values.get("reward_weights"),
            self._trl.tasks["reward_funcs"] is not None,
        )
        self._files_keys["reward"] = reward_key(
            given["reward"], weights, self._files, self.notes, self._is_trls, as_in_trl=is_named
        )
        self._files_keys["data"] = self._train_file(given["data"], num_prompts)

    def _num_prompts(self) -> int | None:
        """Return how many prompts the run trains on, or None if that depends on the dataset's size."""
        keys = self._translation().keys | self._leaves
        has_steps = "total_steps" in self._leaves or (self._trl.values.get("max_steps") or 0) > 0
        if self._is_trls and not has_steps:
            return None
        steps, batch, group = (
            _int_setting(keys, name) for name in ("total_steps", "batch_size", "n_samples")
        )
        return steps * max(1, batch // group)

    def _train_file(self, data: Any, num_prompts: int | None) -> str:
        if isinstance(data, str | os.PathLike):
            path = _data_path("data", data)
            if self._is_trls:
                self._num_rows = load(path, lambda row: 0).num_rows
            return path
        name = "data.jsonl"
        limit = stream_limit(num_prompts, count_rows(self._folder.path / name) if self._is_resumed else 0)
        written = write_rows("data", data, self._folder.draft / name, limit)
        self._num_rows, self._converted = written.count, written.converted
        if not written.is_cut:
            return name
        if num_prompts is None:
            raise UserError(
                f"data: is a stream of more than {limit:,} rows, so its epochs cannot be counted; give max_steps"
            )
        if num_prompts > limit:
            raise UserError(
                f"data: the run began with the stream's first {limit:,} rows and keeps them, so its "
                f"{num_prompts:,} prompts would repeat these; for later rows, begin a new run from this one's model"
            )
        self.notes.append(
            f"note: the run draws its prompts from the stream's first {limit:,} rows; for all rows of a "
            "stream that ends, pass list(data)"
        )
        return name

    def _eval_file(self, data: Any) -> str:
        if isinstance(data, str | os.PathLike):
            return _data_path("eval_data", data)
        name = "eval_data.jsonl"
        limit = stream_limit(None, count_rows(self._folder.path / name))
        if write_rows("eval_data", data, self._folder.draft / name, limit).is_cut:
            raise UserError(
                f"eval_data: is a stream of more than {limit:,} rows, and an evaluation plays them all; give "
                "itertools.islice(eval_data, 1000)"
            )
        return name

    def as_yaml(self, name: str) -> str:
        """Write the job's model and function files, and return its experiment config as YAML."""
        translation = self._translation()
        self._translated = translation.keys
        document = Document({"name": name, "model": ""})
        apply_overrides(
            document, {key: self._serializable(key, each) for key, each in translation.keys.items()}, "args"
        )
        document.merge(self._own)
        self._drop_overridden(document)
        apply_overrides(document, self._model.store(self._folder, fresh=not self._is_resumed), "model")
        self._folder.write(self._files)
        self.notes += self._model.notes
        self._describe(translation)
        return absolute_yaml(document, self._files_keys)

    def _drop_overridden(self, document: Document) -> None:
        """Remove TRL's reward scaling setting if the advantage estimator is not GRPO."""
        scaling = f"{GRPO}normalize_advantage_std"
        is_other = self._leaves.get(f"{GRPO}advantage", "grpo") != "grpo"
        if is_other and self._is_trls and value_at(document, scaling):
            document.remove(scaling)

    def _translation(self) -> Translation:
        values = self._trl.values | {"model_init_kwargs": self._model.loading}
        values["project"] = os.environ.get("WANDB_PROJECT") or values.get("project")
        # transformers would log to this W&B run.
        if opened := getattr(sys.modules.get("wandb"), "run", None):
            values |= {"project": opened.project, "run_name": opened.name}
        translation = Translation(values, self._leaves)
        if self._is_trls:
            steps = _int_setting(self._leaves, "total_steps") if "total_steps" in self._leaves else 0
            translation.add_run(self._num_rows, _EVAL_PATH in self._files_keys | self._leaves, steps)
        else:
            translation.add_only_given()
        if opened and "executor.logging.wandb.project" in translation.keys:
            translation.keys["executor.logging.wandb.entity"] = opened.entity or ""
            translation.notes.append(f"W&B gets a second run in {opened.project}")
        if self._model.lora is not None:
            translation.add_lora(self._model.lora)
        if translation.refused:
            raise all_of([UserError(why) for why in translation.refused.values()])
        return translation

    def _describe(self, translation: Translation) -> None:
        """Add notes on which TRL settings are overridden, unused or behave differently in Libra."""
        changed = [
            name for name, value in self._trl.values.items() if value not in (None, DEFAULTS.get(name))
        ]
        if overridden := [
            name for name in changed if name in SETTINGS and SETTINGS[name].key in self._leaves
        ]:
            self.notes.append(f"note: Libra's own keys override {', '.join(overridden)}")
        if self._is_trls:
            self._describe_conventions(translation)
        else:
            self.notes += [f"note: {each}" for each in translation.notes]
        if translation.unused:
            self.notes.append(f"note: these have no effect: {'; '.join(translation.unused)}")

    def _describe_conventions(self, translation: Translation) -> None:
        kept = [
            f"{name}={DEFAULTS[name]}"
            for name in _SURPRISING_TRL_DEFAULTS
            if name not in self._trl.values and SETTINGS[name].key not in self._leaves
        ]
        if (self._trl.values.get("max_steps") or 0) > 0:
            kept = [each for each in kept if not each.startswith("num_train_epochs")]
        if f"{_TASKS}chat" not in self._leaves:
            kept.append("no chat template for text prompts")
        size = f"a batch has {translation.keys['batch_size']} completions on any number of GPUs"
        if "batch_size" not in self._leaves:
            size += " (num_processes= scales it)"
        calls = "a reward runs in its own process, on made-up completions first, then once for each prompt's group"
        unlike = [size, calls, *translation.notes]
        if self._converted:
            unlike.append(f"rewards get {', '.join(self._converted)} as JSON stores it")
        if kept:
            self.notes.append(f"note: TRL's defaults apply in place of Libra's: {', '.join(kept)}")
        self.notes.append(f"note: unlike TRL, {'; '.join(unlike)}")

    def _serializable(self, key: str, value: Any) -> Any:
        """Return a config value in serializable form. An advantage or loss function is pickled to a file."""
        if isinstance(value, Mapping):
            return {str(name): self._serializable(f"{key}.{name}", each) for name, each in value.items()}
        if callable(value) and key in (f"{GRPO}advantage", f"{GRPO}loss"):
            self._files_keys[key] = algorithm_key(key.removeprefix(GRPO), value, self._files, self.notes)
            return self._files_keys[key]
        try:
            return json.loads(json.dumps(value, default=storable))
        except (TypeError, ValueError) as error:
            fix = (
                "pass a LoraConfig as peft_config="
                if key.endswith("lora")
                else "give a number, text, a list or a dict"
            )
            raise UserError(f"set=: {key}: {error}; {fix}") from None

    def wording(self, given: Document) -> JobWording:
        """Return the formatter that rewords this job's errors in terms of `executor.train`'s arguments.

        `given` records which config keys were set by which argument, other than `set`.
        """
        is_other_copy = self._model.is_other_copy(self._first_model)
        return JobWording(self._folder.path, (given, self._own), self._trl_names, is_other_copy)

    def _trl_names(self, keys: Iterable[str]) -> str:
        """Return a hint listing the TRL settings behind these config keys, or ""."""
        translated = (self._translated.keys() - self._leaves.keys()).intersection(keys)
        names = [
            name
            for name, each in (SETTINGS | LORA).items()
            if each.key in translated and (each.is_copied or name in self._trl.values)
        ]
        return f" (TRL's names: {', '.join(names)})" if names else ""


def _data_path(argument: str, data: str | os.PathLike[str]) -> str:
    """Return a dataset's absolute path, or raise UserError if it has no data files."""
    if not os.fspath(data):  # An empty path would select every data file in the current folder.
        raise UserError(f"{argument}: is empty text; give a path or rows")
    path = os.path.abspath(os.path.expanduser(data))
    try:
        data_files(Path(path))
    except (UserError, OSError) as error:
        raise UserError(f"{argument}: {error}") from None
    return path


def _uses_trl_conventions(config: dict[str, Any] | None) -> bool:
    """Return whether a stored run's config uses TRL's defaults.

    A resumed run must keep them, whatever its arguments imply.
    """
    tasks = value_of(config, _TASKS.rstrip(".")) or {}
    return value_of(config, f"{GRPO}convention") == "trl" and tasks.get("chat", True) is None


def _int_setting(keys: Mapping[str, Any], name: str) -> int:
    """Return a top-level integer setting, or its default. Validation reports malformed values later."""
    given = keys.get(name)
    default: Any = ExperimentConfig.__dataclass_fields__[name].default
    return given if type(given) is int and given > 0 else default
