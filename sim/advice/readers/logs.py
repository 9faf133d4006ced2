"""A parser for the stage times, sequence lengths and config in console logs and metrics tables.

Logs are streamed, and only a bounded number of steps is kept.
"""

import ast
import gzip
import json
import math
import re
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from statistics import median
from typing import IO, TYPE_CHECKING, Any, Final, TextIO, cast

from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.frameworks.files import require_file
from libra.frameworks.job import Framework
from libra.frameworks.settings import Entry, flat_entries, holding, leaves, to_number
from libra.system.tables.streams import BadRecord
from libra.system.text import text_stream
from sim.advice.readers.frameworks import FRAMEWORKS, TITLES, framework_of_command, framework_of_keys

if TYPE_CHECKING:
    from libra.frameworks.hosted import HostedJob

_START: Final = re.compile(
    r"""(\(\w[^()]*pid=[^()]*\) )?(Model config after override: \w+ )?(\{(?:'\w+': .*)?)\s*"""
)
_COMMAND: Final = re.compile(r"(?:\++|.*Running entrypoint for job \S+:) (.*)\s*")
"""A regex for a command as echoed by `set -x` or Ray."""
_NEXT_MESSAGE: Final = re.compile(r"(?<=.)(?=\([\w.: ]{0,80}pid=\d)")
_VALUE: Final = re.compile(r"""['"\[\]{}(,:]|(-?\d[\d.e+-]*|None|True|False|null|true|false)[\]},]*\s*$""")
_CONTINUED: Final = re.compile(rf"\s+(?:{_VALUE.pattern})")
_STRING: Final = re.compile(r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\"""")
_MAX_CHARACTERS: Final = 1_000_000

_METRICS: Final = [each.DIALECT.metrics for each in FRAMEWORKS]
_METRIC_NAMES: Final = {
    figure: tuple(name for each in _METRICS for name in each.names.get(figure, ()))
    for metrics in _METRICS
    for figure in metrics.names
}
_TRAINING: Final = [stages for each in _METRICS for stages in each.training]
_NAMES: Final = frozenset(name for names in (*_METRIC_NAMES.values(), *_TRAINING) for name in names)
_PREFIXES: Final = ("", "data/", *(prefix for each in _METRICS for prefix in each.prefixes))
_LINES: Final = [(re.compile(each.DIALECT.metrics.line), each.DIALECT) for each in FRAMEWORKS]
_LINE_MARKERS: Final = [sign for each in _METRICS for sign in each.signs]
_COLOUR: Final = re.compile(r"\x1b\[[\d;]*m")
_TABLES: Final = (".csv", ".tsv", ".jsonl", ".json", ".parquet")
_STEP_COLUMNS: Final = ("step", "_step", "global_step", "training/global_step")
_LONGEST_LINE: Final = 100_000
_MAX_STEPS: Final = 20_000
_LARGE_TABLE_BYTES: Final = 20_000_000
_MAX_METRIC_VALUE: Final = 1e8
Step = dict[str, float]


@dataclass(frozen=True, slots=True)
class Dump:
    """The resolved config that a training run printed in its log."""

    path: Path
    framework: Framework
    entries: dict[str, Entry]


class DumpFinder:
    """An incremental parser that finds the config printed in a training log.

    It handles Ray's process-name prefixes and interleaved output from other processes.

    Attributes:
        dump: The last training config found.
        model: The first model `config.json` printed after that config.
        changed: The keys whose values differ between restarts.
        command: The last command that launched training.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._prefix, self._first, self._is_model = "", 0, False
        self._lines: list[str] = []
        self._depth = self._size = 0
        self.dump: Dump | None = None
        self.model: dict[str, Any] | None = None
        self.changed: set[str] = set()
        self.command = ""

    @property
    def is_open(self) -> bool:
        """Whether the parser is partway through a printed config."""
        return bool(self._lines)

    def take(self, line: str, number: int) -> None:
        """Parse the next log line, which may contain messages from several processes."""
        if (match := _COMMAND.fullmatch(line)) and framework_of_command(match[1].split(), []):
            self.command = match[1]
        for message in _NEXT_MESSAGE.split(line):
            self._take(message, number)

    def _take(self, line: str, number: int) -> None:
        match = _START.fullmatch(line) if "{" in line else None
        if match and not (self._lines and self._size < _MAX_CHARACTERS and (match[1] or "") != self._prefix):
            self._prefix, self._first, self._is_model = match[1] or "", number, bool(match[2])
            self._lines, self._depth, self._size = [], 0, 0
            self._add(match[3])
        elif self._lines and line.startswith(self._prefix):
            self._size += len(line)
            if self._size > _MAX_CHARACTERS:
                self._lines = []
            elif _CONTINUED.match(text := line[len(self._prefix) :]):
                self._add(text)
            elif _VALUE.match(text):  # Ray split the line in two, or the dump ends here.
                self._depth -= _brace_balance(start := self._lines.pop())
                self._add(start + text)

    def _add(self, text: str) -> None:
        self._lines.append(text.rstrip())
        self._depth += _brace_balance(text)
        if self._depth > 0:
            return
        lines, self._lines = self._lines, []
        if len(lines) == 1 and "': {" not in lines[0]:
            return
        tree = _parsed("\n".join(lines))
        if self._is_model:
            self.model = self.model or tree or None
            return
        entries = flat_entries(tree, f"{self._path}:{self._first}")
        if framework := framework_of_keys(entries):
            before = self.dump.entries if self.dump else {}
            self.changed |= {
                key
                for key in before.keys() & entries.keys()
                if before[key].value.text != entries[key].value.text
            }
            self.dump, self.model = Dump(self._path, framework, entries), None


def _brace_balance(text: str) -> int:
    """Return the number of opening minus closing braces outside string literals."""
    bare = _STRING.sub("", text)
    return bare.count("{") - bare.count("}")


def _parsed(text: str) -> dict[str, Any]:
    """Parse a Python dict literal or JSON object, returning `{}` on failure."""
    for parse in (ast.literal_eval, json.loads):
        try:
            tree: Any = parse(text)
        except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            continue
        return tree if isinstance(tree, dict) else {}
    return {}


class NoLog(UserError):
    """The error raised if a file contains neither training metrics nor a config."""


@dataclass(frozen=True, slots=True)
class Log:
    """A summary of a training log, mostly as medians over steps. Missing metrics are None.

    Attributes:
        steps_s: The duration of each step.
        longest_tokens: The length of a step's longest response.
        turns: Model turns per trajectory.
        tool_s: Tool wait time per trajectory.
        rounds: The mean number of batches generated per train step.
        peak_gib: The most memory that a trainer rank allocated.
        steps: The metrics of each step after warm-up.
        decoding_s: The generation time spent decoding.
        reshard_s: The generation time spent resharding weights.
        reward_s: Reward function time after generation.
        gpus: The GPU count implied by throughput and token counts.
        trajectories: The batch size implied by token counts.
        rollout_s: Rollout time for a whole batch, including any overlap with training.
        command: The last logged launch command.
        profile: The cost model profile of the framework that wrote the log, or "" for a metrics table.
        recorded: The verl job, if `path` is its run record.
    """

    path: Path
    steps_s: tuple[float, ...]
    step_s: float | None = None
    generation_s: float | None = None
    training_s: float | None = None
    response_tokens: float | None = None
    prompt_tokens: float | None = None
    truncated_share: float | None = None
    longest_tokens: float | None = None
    turns: float | None = None
    tool_s: float | None = None
    rounds: float | None = None
    peak_gib: float | None = None
    steps: Sequence[Step] = field(default=(), repr=False)
    notes: tuple[str, ...] = ()
    dump: Dump | None = field(default=None, repr=False)
    model: dict[str, Any] | None = field(default=None, repr=False)
    decoding_s: float | None = None
    reshard_s: float | None = None
    reward_s: float | None = None
    logprob_s: float | None = None
    reference_s: float | None = None
    values_s: float | None = None
    critic_s: float | None = None
    update_s: float | None = None
    sync_s: float | None = None
    validation_s: float | None = None
    gpus: float | None = None
    trajectories: float | None = None
    rollout_s: float | None = None
    command: str = ""
    profile: str = ""
    recorded: "HostedJob | None" = field(default=None, repr=False)


class _Steps:
    """A collector of logged metrics by step number.

    A repeated step replaces the earlier one, and each run's first step is excluded as warm-up.
    """

    def __init__(self) -> None:
        self._steps: dict[int, Step] = {}
        self._warm_ups: set[int] = set()
        self._last, self._stride, self._restarts = -1, 1, 0
        self.profile = ""

    def add(self, number: int | None, values: Step) -> None:
        """Add metrics to a step. If `number` is None, a repeated metric name starts the next step."""
        current = self._steps.get(self._last, {})
        if number is None:
            number = max(0, self._last + (not current.keys().isdisjoint(values)))
        is_repeated = not self._steps.get(number, {}).keys().isdisjoint(values)
        if is_repeated and self._steps[number] | values == self._steps[number]:
            return  # A duplicate line.
        if is_repeated:
            self._restarts += 1
            self._steps = {each: step for each, step in self._steps.items() if each < number}
        if is_repeated or not self._steps:
            self._warm_ups = {*sorted(self._warm_ups)[-100:], number}
        if number > self._last and self._last % self._stride:
            self._steps.pop(self._last, None)
        self._steps.setdefault(number, {}).update(values)
        self._last = number
        if len(self._steps) > _MAX_STEPS:
            self._stride *= 2
            self._steps = dict(list(self._steps.items())[::-2][::-1])

    def counted(self) -> tuple[list[Step], list[str]]:
        """Return the metrics of the steps after warm-up, and caveats for the user."""
        metrics = {number: found for number, step in self._steps.items() if (found := _figures(step))}
        steady = [step for number, step in metrics.items() if number not in self._warm_ups]
        facts = {
            Finding.detail(
                "logged_steps", "the log repeats steps after a restart, and the later ones count"
            ): self._restarts,
            Finding.detail("logged_steps", f"one in {self._stride} steps of the log is used"): self._stride
            > 1,
            "the log has one step, which includes warm-up": metrics and not steady,
        }
        return steady or list(metrics.values()), list(holding(facts))


def read_log(path: Path) -> Log:
    """Parse a training log into summary metrics, raising `UserError` if it is unusable.

    The first step is excluded as warm-up, unless it is the only one.
    """
    require_file(path)
    finder, found = DumpFinder(path), _Steps()
    notes = [] if path.suffix.lower() in _TABLES[:2] else _read_console(path, finder, found)
    if not found.counted()[0] and finder.dump is None:
        notes = _read_table(path, found)
    steps, more = found.counted()
    if not steps and finder.dump is None:
        raise NoLog(
            f"{path}: has no step times or response lengths; give the console output of one of {TITLES}, or a CSV "
            "or JSON Lines file with columns such as timing_s/step and response_length/mean"
        )
    for figure, name in (("validation_s", "validation"), ("saving_s", "checkpoints")):
        if any(figure in each for each in steps):
            notes.append(
                Finding.detail("logged_steps", f"the time of {name} is left out of the logged steps")
            )
    if sizes := finder.dump and sorted(finder.changed & set(finder.dump.framework.DIALECT.sizes)):
        raise UserError(f"{path}: holds runs with different {sizes[0]}; give the log of one run")
    log = _summary(path, steps, (*notes, *more))
    return replace(log, dump=finder.dump, model=finder.model, command=finder.command, profile=found.profile)


def _summary(path: Path, steps: Sequence[Step], notes: tuple[str, ...]) -> Log:
    """Aggregate per-step metrics into a `Log`, raising `UserError` for implausible values."""
    known = (*_METRIC_NAMES, "training_s", "gpus", "trajectories")
    names = (name for name in Log.__dataclass_fields__ if name in known)
    columns = {name: values for name in names if (values := [step[name] for step in steps if name in step])}
    metrics: dict[str, Any] = {name: median(values) for name, values in columns.items()}
    for name, value in metrics.items():
        if not 0 <= value <= (1 if name == "truncated_share" else _MAX_METRIC_VALUE):
            raise UserError(f"{path}: the logged {name} is {value:g}, which no run has; check the file")
    if "peak_gib" in columns:
        metrics["peak_gib"] = max(columns["peak_gib"])
    # Use means, because a median would reflect only the most common number of generation batches.
    if len(set(columns.get("rounds", ()))) > 1:
        varying = ("rounds", "generation_s", "step_s")
        metrics |= {name: sum(columns[name]) / len(columns[name]) for name in varying if name in columns}
    steps_s = tuple(value for value in columns.get("step_s", ()) if value > 0)
    return Log(path, steps_s, **metrics, steps=steps, notes=notes)


def _figures(step: Mapping[str, float]) -> Step:
    found = {
        figure: next(step[name] for name in names if name in step)
        for figure, names in _METRIC_NAMES.items()
        if any(name in step for name in names)
    }
    if stages := next((names for names in _TRAINING if names[0] in step), None):
        found["training_s"] = sum(step.get(name, 0.0) for name in stages)
    if "timing/gen" in step and "training_s" in found:  # Early verl releases time only the stages.
        found.setdefault("step_s", found["generation_s"] + found["training_s"])
    if "total_tokens" in found and "response_tokens" in found:
        found.setdefault("prompt_tokens", max(1.0, found["total_tokens"] - found["response_tokens"]))
    if "messages" in found:  # Messages count the prompt and each model or tool turn.
        found["turns"] = max(1.0, found["messages"] / 2)
    trained = found.get("update_tokens_per_s", 0.0) * found.get("update_s", 0.0)
    if tokens := found.get("batch_tokens", trained):
        if each := found.get("gpu_tokens_per_s", 0.0) * found.get("step_s", 0.0):
            found["gpus"] = tokens / each
        if found.get("prompt_tokens") and found.get("response_tokens"):
            found["trajectories"] = tokens / (found["prompt_tokens"] + found["response_tokens"])
    for figure in ("validation_s", "saving_s"):
        # Some versions include these in the step time and others do not. Assume that they are included if
        # they fit.
        staged_s = found.get("generation_s", 0.0) + found.get("training_s", 0.0)
        if found.get("step_s", 0.0) - staged_s >= found.get(figure, math.inf) - 0.01:
            found["step_s"] -= found[figure]
    return found


def _read_console(path: Path, finder: DumpFinder, steps: _Steps) -> list[str]:
    try:
        with path.open("rb") as file:
            opener = gzip.open if file.read(2) == b"\x1f\x8b" else open
        with opener(path, "rb") as file, text_stream(cast(IO[bytes], file), "replace") as text:
            return _read_lines(text, finder, steps)
    except EOFError:
        return ["the compressed log is cut off, and is read up to there"]
    except (OSError, zlib.error) as error:
        raise UserError(f"{path}: cannot be read ({error}); give an intact copy") from None


def _read_lines(file: TextIO, finder: DumpFinder, steps: _Steps) -> list[str]:
    for number, raw in enumerate(iter(lambda: file.readline(_LONGEST_LINE), ""), 1):
        line = _COLOUR.sub("", raw) if "\x1b" in raw else raw
        if finder.is_open or "{" in line or line.startswith("+") or "entrypoint" in line:
            finder.take(line, number)
        if not any(sign in line for sign in _LINE_MARKERS):
            continue
        found = ((match, own) for start, own in _LINES if (match := start.search(line)))
        match, dialect = next(found, (None, None))
        if match is None or dialect is None:
            continue
        if not raw.endswith("\n") and len(raw) < _LONGEST_LINE and steps.counted()[0]:
            return ["the log's last line has no end, and is left out"]
        pairs = {key.lower().replace(" ", "_"): text for key, text in re.findall(dialect.metrics.pair, line)}
        if values := {name: float(text) for name, text in pairs.items() if name in _NAMES}:
            steps.add(int(match[1][:18]) if match[1] else None, values)
            steps.profile = dialect.profile
    return []


@lru_cache(_MAX_STEPS)
def _known_name(label: str) -> str:
    """Return the metric name for a column label, or "" if it is unknown.

    The run name that Weights & Biases prepends is ignored.
    """
    name = label.rpartition(" - ")[2].strip().lower()
    bare = (name.removeprefix(prefix) for prefix in _PREFIXES)
    return next((each for each in bare if each in _NAMES or each in _STEP_COLUMNS), "")


def _read_table(path: Path, steps: _Steps) -> list[str]:
    """Add the metrics in a CSV, JSON Lines or Parquet file to `steps`, and return warnings."""
    from libra.system.tables.reader import TableFile  # pyarrow is slow to import.

    try:
        file = TableFile(path, [prefix + name for name in sorted(_NAMES) for prefix in _PREFIXES])
        labels = {label: name for label in file.names if (name := _known_name(label))}
    except UserError:
        if path.suffix.lower() in _TABLES:
            raise
        return []
    metrics = [name for name in labels.values() if name in _NAMES]
    if twice := next((name for name in metrics if metrics.count(name) > 1), ""):
        raise UserError(f"{path}:{file.header_line}: several columns hold {twice}; export one run")
    is_flat = file.container in ("delimited", "parquet")
    if is_flat and not metrics:
        return []
    rows = (record for _, record in file.records())
    # Reading whole columns reveals the number format.
    if is_flat and path.stat().st_size < _LARGE_TABLE_BYTES:
        with suppress(BadRecord):  # Fall back to reading row by row.
            table = file.read()
            columns = {label: table.floats(label, required=False).tolist() for label in labels}
            rows = (dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True))
    num_unreadable = 0
    for row in rows:
        if not isinstance(row, dict):
            num_unreadable += 1
            continue
        values = {name: value for label, value in _numbers(row) if (name := _known_name(label))}
        numbers = [values.pop(name) for name in _STEP_COLUMNS if name in values]
        if values:
            steps.add(int(numbers[0]) if numbers else None, values)
    return [f"{num_unreadable} unreadable lines of the log are left out"] * bool(num_unreadable)


def _numbers(record: Mapping[str, Any]) -> Iterator[tuple[str, float]]:
    """Yield each finite number in a nested mapping with its slash-separated key path."""
    for path, value in leaves(record):
        if math.isfinite(number := to_number(value)):
            yield "/".join(path), number
