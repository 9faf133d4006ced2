"""Reads the inputs of `libra acceptance`: tokenized rollouts, or a real run's speculative decoding counters."""

import json
import re
from array import array
from collections.abc import Generator
from contextlib import closing, suppress
from itertools import accumulate, takewhile
from pathlib import Path
from typing import Any, Final

from libra.core.errors import Key, UserError, changed, option
from libra.cost.serving.speculation import KEY, AcceptanceConfig, SpeculationConfig
from libra.record.learning import STEPS_FILE, read_curve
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

_LAST_STEPS: Final = 5
"""The number of recent steps to use. A frozen draft model's acceptance falls as the policy trains."""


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


def _draft(settings: Any) -> tuple[Any, str] | None:
    method = value_at(settings, "method")
    return (method, value_at(settings, "draft_model") or "") if method else None


def counted_acceptance(run: Path) -> SpeculationConfig | None:
    """Return a real run's latest speculative decoding config, with its measured acceptance rates.

    Returns None unless the method is a trained one (`eagle3` or `mtp`).

    Raises:
        UserError: If the draft counters are missing or corrupt.
    """
    given: Any = None
    with suppress(OSError, ValueError):
        given = value_at(json.loads((run / RUN_FILE).read_bytes()), f"config.{KEY}")
    if not (steps := run / STEPS_FILE).is_file() and not value_at(given, "enabled"):
        return None
    rows = [row for row in read_curve(steps) if "drafts" in row][-_LAST_STEPS:]
    # A resume may have changed or disabled the draft model, so use the latest step that has counters.
    drafts = [_draft(row["drafts"]) or _draft(given) for row in rows]
    newest = drafts[-1] if drafts else _draft(given) if value_at(given, "enabled") else None
    if newest is None or newest[0] not in ("eagle3", "mtp"):
        return None
    rows = rows[len(rows) - len(list(takewhile(lambda each: each == newest, reversed(drafts)))) :]
    try:
        drafted, accepted = (
            [sum(counts) for counts in zip(*(row["drafts"][name] for row in rows), strict=False)]
            for name in ("drafted", "accepted")
        )
        rates = [min(1.0, kept / offered) for kept, offered in zip(accepted, drafted, strict=True) if offered]
        if not rates:
            raise UserError(
                f"{run / STEPS_FILE}: no step has counted a draft; run longer, or with smaller batches"
            )
        source = f"steps {rows[0]['version']} to {rows[-1]['version']} of {run.resolve().name}"
        totals = tuple(round(total, 3) for total in accumulate(accumulate(rates, min)))
        context_tokens = value_at(given, "acceptance.context_tokens") or AcceptanceConfig().context_tokens
        return SpeculationConfig(
            method=newest[0],
            num_speculative_tokens=len(totals),
            acceptance=AcceptanceConfig(totals, context_tokens=context_tokens, measured_on=source),
            draft_model=newest[1],
        )
    except (KeyError, TypeError, ValueError):
        raise UserError(f"{run / STEPS_FILE}: its counts of drafts are damaged; give another run") from None
