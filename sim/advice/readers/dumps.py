"""Extraction of the framework's startup config and the model's `config.json` from a training log."""

import ast
import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from libra.frameworks.job import Framework
from libra.frameworks.settings import Entry, flat_entries
from sim.advice.readers.frameworks import framework_of_command, framework_of_keys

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


@dataclass(frozen=True, slots=True)
class Dump:
    """The resolved configuration of the run that wrote a log."""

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
