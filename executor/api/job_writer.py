"""Conversion of `executor.train`'s arguments into a job's config, data and code files.

Callers never see those files, so errors are reworded in terms of the arguments.
"""

import json
import keyword
import math
import os
import pickle
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, fields
from numbers import Real
from pathlib import Path
from typing import Any, Final, cast

import pandas as pd

from executor.api.job_folder import JobFolder
from executor.api.job_model import JobModel
from executor.api.trl_objects import TrlArguments, plain
from executor.tasks.datasets.loading import load
from executor.tasks.rewards.worker import in_trls_form
from libra.config.document import apply_overrides
from libra.config.executor.trainer import Traits
from libra.config.reading.tree import SET, Document
from libra.config.schema import ExperimentConfig
from libra.config.trl import DEFAULTS, GRPO, LORA, SETTINGS, Translation
from libra.config.unchecked import origin_at, value_at
from libra.core.errors import Function, Key, Location, Part, Subject, UserError, all_of, in_python
from libra.job.planned_file import absolute_yaml
from libra.job.resolved import origins_of
from libra.migrations.tree import value_of
from libra.system.tables.folders import data_files
from libra.usercode.snapshot import SUFFIX, capture, identity

_SURPRISING_TRL_DEFAULTS: Final = (
    "num_train_epochs", "per_device_train_batch_size", "num_generations", "max_completion_length",
    "lr_scheduler_type", "adam_beta2", "loss_type",
)  # fmt: skip
"""The TRL settings whose defaults would surprise a Libra user."""
_OWN_NAMES: Final = {"train_dataset": "data", "reward_funcs": "reward", "eval_dataset": "eval_data"}
_TASKS: Final = "workload.environment."
_EVAL_PATH: Final = "executor.evaluation.data_path"
_MANY_ROWS: Final = 2**40

_HEAD: Final = b"import pickle as _pickle\nfrom pathlib import Path as _Path\n\n"

_MIN_STREAM_ROWS: Final = 10_000
"""The minimum number of rows to read from a stream, to allow for shuffling and for extending a short run."""
_MAX_STREAM_ROWS: Final = 100_000
"""The row count beyond which a stream that must be read completely is considered endless."""
_NUM_COMPARED: Final = 100
_FRAME_ROWS: Final = 1000

_ARGUMENT_OF: Final = {
    **dict.fromkeys(("model", "executor.model_path"), "model"),
    **dict.fromkeys(("data", f"{_TASKS}data_path"), "data"),
    **dict.fromkeys(("reward", f"{_TASKS}reward_function", f"{_TASKS}rewards"), "reward"),
}
"""The config keys that only an `executor.train` argument can set, mapped to that argument."""
_SECTIONS: Final = ("executor.", "heterogeneous_rollout.", "trainer.", "workload.")
_HOW_TO_SET: Final = " (give a key as set={'its.path': value})"
_MODEL_KEYS: Final = frozenset(
    map(Key, ("executor.model_path", "model_arch_config", "trainer.lora.adapter_path"))
)
_OTHER_MODEL: Final = (
    " (the loaded model or tokenizer differs from the run's first; load it as then, with a seed)"
)


@dataclass(frozen=True)
class JobWording:
    """An error formatter that replaces generated files and config keys with `executor.train` arguments.

    Attributes:
        folder: The folder of the generated files.
        given: Config trees that record which argument set each key.
        trl_names: Returns a hint with the TRL names of the given keys.
        is_other_copy: Whether the saved model differs from the one that the resumed run started with.
    """

    folder: Path
    given: Sequence[Document]
    trl_names: Callable[[Iterable[str]], str]
    is_other_copy: bool

    def __call__(self, error: UserError) -> str:
        """Return the error message, reworded to refer to the call's arguments, with hints appended."""
        keys = [part for part in error.parts if isinstance(part, Key)]
        subjects = [key.path for key in keys if isinstance(key, Subject)]
        shown = [key.path for key in keys if not (isinstance(key, Subject) and key.path in _ARGUMENT_OF)]
        needs_set = any(key.startswith(_SECTIONS) for key in shown) and not any(map(self._argument, subjects))
        is_about_model = self.is_other_copy and not _MODEL_KEYS.isdisjoint(keys)
        remarks = _HOW_TO_SET * needs_set + self.trl_names(shown) + _OTHER_MODEL * is_about_model
        return error.worded(self._format_part) + remarks

    def _format_part(self, part: Part) -> str:
        if isinstance(part, Subject):
            argument = self._argument(part.path)
            return _ARGUMENT_OF.get(part.path) or (f"{argument}: {part}" if argument else part.path)
        if isinstance(part, Function):
            file, _, function = part.name.rpartition(":")
            return function if Path(file).parent == self.folder else part.name
        if (
            isinstance(part, Location)
            and isinstance(part.name, str)
            and Path(part.name).parent == self.folder
        ):
            file, _, line = Path(part.name).name.partition(":")
            if file == "job.yaml":
                return ""
            if file in ("data.jsonl", "eval_data.jsonl"):
                return file.removesuffix(".jsonl") + (f"[{int(line) - 1}]: " if line.isdecimal() else ": ")
        return in_python(part)

    def _argument(self, key: str) -> str:
        return next(filter(None, (origin_at(document, key) for document in self.given)), "")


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
        self._leaves = {key: value for key, value, _ in origins_of(self._own.tree, self._own)}
        for key in self._leaves.keys() & _ARGUMENT_OF:
            raise UserError(f"set=: {key}: is given by the argument {_ARGUMENT_OF[key]}; leave that key out")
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
        """Add the job's data and rewards. An argument is None if given under TRL's name, such as `train_dataset`."""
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
        weights = self._trl.values.get("reward_weights")
        is_named = self._trl.tasks["reward_funcs"] is not None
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
        limit = _stream_limit(num_prompts, _count_rows(self._folder.path / name) if self._is_resumed else 0)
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
        limit = _stream_limit(None, _count_rows(self._folder.path / name))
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
            return json.loads(json.dumps(value, default=_storable))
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


def reward_key(
    reward: Any,
    weights: Any,
    files: dict[str, bytes],
    notes: list[str],
    by_class: bool,
    *,
    as_in_trl: bool = False,
) -> str | dict[str, float]:
    """Pickle the reward functions, and return the value of the job's `reward` config key.

    Args:
        weights: TRL's `reward_weights`.
        files: Receives the generated files, by name.
        notes: Receives messages for the user.
        by_class: Name a callable object after its class, as TRL does.
        as_in_trl: Use TRL's calling convention if a function's signature is ambiguous.
    """
    is_one = isinstance(reward, str) or callable(reward) or not isinstance(reward, Iterable)
    functions: list[Any] = [reward] if is_one else [*cast(Iterable[Any], reward)]
    if not functions:
        raise UserError("reward: is empty; give at least one function")
    factors = _weights(reward, weights, len(functions))
    named: dict[str, float] = {}
    for number, (function, weight) in enumerate(zip(functions, factors, strict=True)):
        if (isinstance(function, str) and ":" not in function) or hasattr(function, "state_dict"):
            raise UserError(
                f"reward: {function if isinstance(function, str) else type(function).__name__} is a reward model or "
                "no function's name; give 'file.py:function', or a function that loads the model and calls it"
            )
        if isinstance(function, str):
            name = os.path.abspath(function) if ".py:" in function else function
            if ".py:" in name and not os.path.isfile(file := name.rpartition(":")[0]):
                raise UserError(f"reward: there is no file {file}; give its path from the current folder")
        elif callable(function):
            unnamed = type(function).__name__.lstrip("_") if by_class else ""
            function = in_trls_form(function) if as_in_trl else function
            name = _store(function, "reward", "job_rewards.py", unnamed, f"reward_{number}", files, notes)
        else:
            raise UserError(f"reward: {function!r:.40} is not a function; give one that scores a response")
        named[name] = named.get(name, 0.0) + weight
    return next(iter(named)) if is_one and weights is None else named


def _weights(reward: Any, weights: Any, count: int) -> list[float]:
    argument = "reward_weights"
    if isinstance(reward, Mapping):
        if weights is not None:
            raise UserError("reward_weights: the mapping of rewards has weights already; leave it out")
        argument, weights = "reward", list(reward.values())
    if weights is None:
        return [1.0] * count
    if not isinstance(weights, list | tuple) or len(weights) != count:
        found = f"has {len(weights)} values" if isinstance(weights, list | tuple) else f"is {weights!r:.40}"
        raise UserError(f"reward_weights: {found}; give a list with one number for each function, so {count}")
    for each in map(plain, weights):
        if not (isinstance(each, Real) and math.isfinite(each)):
            raise UserError(f"{argument}: has the weight {each!r:.40}; give a finite number")
    return [float(each) for each in weights]


def algorithm_key(role: str, function: Callable[..., Any], files: dict[str, bytes], notes: list[str]) -> str:
    """Pickle a custom advantage estimator or loss into `files`, and return its `file:name` reference.

    Args:
        role: Either `advantage` or `loss`.
    """
    key = _store(function, role, "job_algorithm.py", "", f"own_{role}", files, notes)
    files["job_algorithm.py"] += f"# {identity(function)[0]}\n".encode()  # Compared when the run resumes.
    for trait in (each.name for each in fields(Traits) if getattr(function, each.name, False)):
        # The simulator reads these traits.
        files["job_algorithm.py"] += f"{key.rpartition(':')[2]}.{trait} = True\n".encode()
    return key


def _store(
    function: Any, role: str, file: str, unnamed: str, spare: str, files: dict[str, bytes], notes: list[str]
) -> str:
    name = getattr(getattr(function, "func", function), "__name__", unnamed)
    if not name.isidentifier() or keyword.iskeyword(name) or f"{name}.pickle" in files:
        name = spare
    snapshot = capture({getattr(function, "__name__", type(function).__name__): function})
    if not snapshot.can_travel:
        raise UserError(
            f"{role}: {name} cannot be sent to another process ({snapshot.problem}); create that object inside the "
            "function, or define both at the top level of another file and give 'file.py:function'"
        )
    files |= snapshot.files(name + SUFFIX, pickle.dumps(snapshot.saved(0)))
    if snapshot.model:
        notes.append(f"note: {name} gets a copy of its {snapshot.model}, which training does not update")
    source = f"{name} = _pickle.loads(_Path(__file__).with_name('{name}.pickle').read_bytes())\n"
    files[file] = files.get(file, _HEAD) + source.encode()
    return f"{file}:{name}"


@dataclass
class WrittenRows:
    """The result of writing a dataset as JSON Lines.

    Attributes:
        is_cut: Whether a streaming dataset was cut off at the row limit.
        converted: The columns that a JSON round trip changes, in the first such row among the first 100.
    """

    count: int = 0
    is_cut: bool = False
    converted: list[str] = field(default_factory=list[str])


def _stream_limit(num_prompts: int | None, num_stored: int) -> int:
    """Return the maximum number of rows to read from a streaming dataset.

    Args:
        num_prompts: The number of prompts to train on, or None if all rows are needed.
        num_stored: The number of rows saved when the run first started, or 0 for a new run. A resumed run
            needs the same rows, because checkpoints identify prompts by position.
    """
    if num_prompts is None:
        return max(_MAX_STREAM_ROWS, num_stored)
    if num_stored >= _MIN_STREAM_ROWS:
        return num_stored
    return max(_MIN_STREAM_ROWS, 2 * num_prompts)  # Allow for skipped or dropped prompts.


def _count_rows(path: Path) -> int:
    if not path.is_file():
        return 0
    with path.open("rb") as file:
        return sum(1 for _ in file)


def write_rows(argument: str, data: Any, path: Path, limit: int) -> WrittenRows:
    """Write `data` as JSON Lines, up to `limit` rows if it has no length. Bad data raises UserError."""
    if callable(data) and not isinstance(data, Iterable):
        raise UserError(
            f"{argument}: is a function; give rows here, and a reward as reward= or reward_funcs="
        )
    has_length = _has_length(data)
    is_indexed = has_length and hasattr(data, "__getitem__")
    if isinstance(data, Mapping | bytes) or not (isinstance(data, Iterable) or is_indexed):
        raise UserError(
            f"{argument}: is a {type(data).__name__}; give a path, rows, or one split such as data['train']"
        )
    written = WrittenRows()
    with path.open("w", encoding="ascii") as file:
        for row in _rows_of(argument, data):
            if written.count == limit and not has_length:
                written.is_cut = True
                break
            line = _line_of(row, f"{argument}[{written.count}]")
            if written.count < _NUM_COMPARED and not written.converted and isinstance(row, Mapping):
                stored = json.loads(line)
                written.converted = [str(key) for key in row if repr(row[key]) != repr(stored.get(key))]
            file.write(f"{line}\n")
            written.count += 1
    if not written.count:
        raise UserError(f"{argument}: has no rows; give some, or a new generator if this one is used up")
    return written


def _has_length(data: Any) -> bool:
    """Return whether `len(data)` works. Loaders and progress bars around a stream have a `__len__` that raises."""
    try:
        len(data)
    except (TypeError, NotImplementedError):
        return False
    return True


def _rows_of(argument: str, data: Any) -> Iterator[Any]:
    try:
        if isinstance(data, pd.DataFrame):
            for start in range(0, len(data), _FRAME_ROWS):
                part = data.iloc[start : start + _FRAME_ROWS]
                yield from part.astype(object).where(part.notna(), None).to_dict("records")
        elif isinstance(data, Iterable):
            yield from data
        else:  # A map-style torch dataset has only `__len__` and `__getitem__`.
            yield from (data[number] for number in range(len(data)))
    except Exception as error:
        raise UserError(
            f"{argument}: reading it raised {error!r:.200}; fix that, so that a for loop can read it"
        ) from error


def _line_of(row: Any, place: str) -> str:
    try:
        return json.dumps({"prompt": row} if isinstance(row, str) else row, default=_storable)
    except (TypeError, ValueError) as error:
        columns = cast(Mapping[str, Any], row).items() if isinstance(row, Mapping) else ()
        column = next((f"the column {key}" for key, each in columns if not _is_storable(each)), "it")
        raise UserError(f"{place}: {error}; convert {column}, or leave it out") from None


def _is_storable(value: Any) -> bool:
    try:
        json.dumps(value, default=_storable)
    except (TypeError, ValueError):
        return False
    return True


def _storable(value: Any) -> Any:
    """Make an array, path, date, set, enum or mapping JSON-serializable, or raise TypeError."""
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, set | frozenset):
        return sorted(value)
    if hasattr(value, "isoformat"):
        return value.isoformat()
    if (converted := plain(value)) is not value:
        return converted
    raise TypeError(f"a {type(value).__name__} cannot be stored as JSON")
