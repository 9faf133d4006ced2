"""Reads rollouts as tokens from a real run's samples, message logs, verl dumps or token id rows."""

import json
import re
from array import array
from collections.abc import Generator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

from libra.core.error_parts import Key, option
from libra.core.errors import UserError, changed
from libra.system.attempts import RUN_FILE
from libra.system.tables.names import items_of, value_at
from libra.system.tables.reader import TableFile
from libra.workloads.formats import logs, tokens
from libra.workloads.formats.messages import BadMessage, Message, parse_messages, parse_rollout, text_of
from libra.workloads.formats.trace import TASK_COLUMNS, ReadOptions
from sim.engine.acceptance import Rollout

_OMITTED: Final = re.compile(r"\[\.\.\. [\d,]+ characters omitted \.\.\.\]")
_TOKENIZER: Final = option("tokenizer")
_FORMS: Final = "turns, messages, input and output, or prompt_token_ids and output_token_ids"
_TASK_KEYS: Final = ("instance_id", *TASK_COLUMNS)
_MAX_TOKEN_ID: Final = 2**31 - 1


class RolloutReader:
    """An iterable over the tokenized rollouts in a file, a log directory or a real run's directory.

    Construction and iteration raise UserError for bad input.

    Attributes:
        run_config: The real run's config, or an empty mapping.
        notes: The reasons why the tokens may be inexact.
    """

    def __init__(self, path: Path, tokenizer: str | None) -> None:
        self.run_config: Any = {}
        self.notes: dict[str, None] = {}
        self._tokenizer: Any = None
        self._tokenizer_name = tokenizer
        self._is_run = (path / RUN_FILE).is_file()
        if self._is_run:
            self._open_run(path)
        else:
            self._files = logs.log_files(path)
        if not self._files:
            raise UserError(f"{path}: has no file of rollouts; give a real run, or JSON Lines with {_FORMS}")

    def _open_run(self, path: Path) -> None:
        with suppress(ValueError):
            self.run_config = value_at(json.loads((path / RUN_FILE).read_bytes()), "config") or {}
        self._files = sorted(path.glob("samples/train-*.jsonl"), reverse=True)  # Newest policy first.
        if not self._files:
            raise UserError(
                f"{path}: this run has kept no rollouts; run it with executor.logging.samples: 64"
            )
        final = path / "final" / "tokenizer.json"
        model = text_of(value_at(self.run_config, "executor.model_path")).partition("@")[0]
        self._tokenizer_name = self._tokenizer_name or (str(final) if final.is_file() else model)

    def __iter__(self) -> Generator[Rollout]:
        for age, path in enumerate(self._files):
            file = TableFile(path)
            with closing(file.values()) as values:
                for number, value in values:
                    try:
                        yield _grouped(self._rollout(value), value, -age if self._is_run else 0)
                    except BadMessage as error:
                        raise UserError(f"{path}, {file.unit} {number}: {error}") from None

    def _rollout(self, record: Any) -> Rollout:
        if value_at(record, "prompt_token_ids") is not None:
            prompt, output = (_token_ids(record, f"{part}_token_ids") for part in ("prompt", "output"))
            return Rollout(prompt + output, [(len(prompt), len(prompt) + len(output))])
        ids: list[int] = []
        turns: list[tuple[int, int]] = []
        for message in self._messages(record):
            text, num_cuts = _OMITTED.subn("", message.text)
            if num_cuts:
                self.notes["long texts were shortened; raise executor.logging.max_sample_characters"] = None
            start = len(ids)
            ids += self._encode(text)
            if message.role == "assistant":
                turns.append((start, len(ids)))
        return Rollout(ids, turns)

    def _messages(self, record: Any) -> list[Message]:
        if turns := items_of(value_at(record, "turns")):
            parts = (("user", "input"), ("assistant", "output"))
            return [Message(role, text_of(value_at(turn, key))) for turn in turns for role, key in parts]
        messages = logs.message_list(record, ReadOptions())
        if messages is not None:
            self.notes["messages are tokenised without a chat template"] = None
            return parse_messages(messages)
        if value_at(record, "input") is None:
            raise BadMessage(f"is not a rollout; give each record {_FORMS}")
        return parse_rollout(text_of(value_at(record, "input")), text_of(value_at(record, "output")))

    def _encode(self, text: str) -> list[int]:
        if self._tokenizer is None:
            source = tokens.tokenizer_source(self._tokenizer_name or None, Path())
            if source is None:
                raise UserError(
                    "is needed for rollouts that are text; name the model's tokenizer", place=_TOKENIZER
                )
            try:
                self._tokenizer = tokens.load_tokenizer(source)
            except UserError as error:
                raise changed(error, lambda part: _TOKENIZER if isinstance(part, Key) else part) from None
        return self._tokenizer.encode(text.encode(errors="replace").decode(), add_special_tokens=False).ids


def _grouped(rollout: Rollout, record: Any, step: int) -> Rollout:
    """Return the rollout with a group key (its task id, or else its prompt tokens) and its train step."""
    tokens = array("i", rollout.tokens)  # A list would take nine times the memory.
    task = next(filter(None, (text_of(value_at(record, key)) for key in _TASK_KEYS)), "")
    prompt = task or tokens[: rollout.turns[0][0] if rollout.turns else 0].tobytes()
    with suppress(ValueError):
        step = int(text_of(value_at(record, "step")))
    return Rollout(tokens, rollout.turns, prompt, step)


def _token_ids(record: Any, key: str) -> list[int]:
    ids = value_at(record, key)
    if isinstance(ids, str):  # CSV cells contain the list as text.
        with suppress(ValueError, RecursionError):
            ids = json.loads(ids)
    found = items_of(ids)
    if (not found and ids != []) or not all(
        type(each) is int and 0 <= each <= _MAX_TOKEN_ID for each in found
    ):
        raise BadMessage(f"{key} is not a list of token ids; give whole numbers from 0")
    return list(found)
