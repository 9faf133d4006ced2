"""Rewording of errors in terms of `executor.train`'s arguments, as callers never see the job's files."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from libra.config.reading.tree import Document
from libra.config.unchecked import origin_at
from libra.core.errors import Function, Key, Location, Part, Subject, UserError, in_python

_TASKS: Final = "workload.environment."
ARGUMENT_OF: Final = {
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
        shown = [key.path for key in keys if not (isinstance(key, Subject) and key.path in ARGUMENT_OF)]
        needs_set = any(key.startswith(_SECTIONS) for key in shown) and not any(map(self._argument, subjects))
        is_about_model = self.is_other_copy and not _MODEL_KEYS.isdisjoint(keys)
        remarks = _HOW_TO_SET * needs_set + self.trl_names(shown) + _OTHER_MODEL * is_about_model
        return error.worded(self._format_part) + remarks

    def _format_part(self, part: Part) -> str:
        if isinstance(part, Subject):
            argument = self._argument(part.path)
            return ARGUMENT_OF.get(part.path) or (f"{argument}: {part}" if argument else part.path)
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
