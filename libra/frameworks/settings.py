# pyright: standard
"""An RL framework's settings as dotted keys with source locations, and a Hydra YAML reader."""

import math
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from libra.config.document import parse_file
from libra.config.reading import tree as config_tree
from libra.config.reading.tree import Document
from libra.core.errors import Text, UserError
from libra.core.findings import Finding
from libra.frameworks.files import is_file, read_text
from libra.frameworks.options import setting
from libra.frameworks.shell_expansion import Word
from libra.frameworks.unmodelled import Topic

ENTRY: Final = "entry point"
"""The pseudo-key for the program that a launch script runs."""
MAX_SIZE: Final = 1_000_000
MAX_GPUS: Final = 16_384
_MAX_DEPTH: Final = 16
_RESOLVERS: Final[dict[str, Callable[[float, float], float]]] = {
    "add": lambda a, b: a + b,
    "mul": lambda a, b: a * b,
    "div": lambda a, b: a / b if b else math.nan,
    "max": max,
}
_DISABLED_VALUES: Final = ("", "null", "none", "false", "0", "0.0", "-1", "disabled", "{}", "[]")

Changes = dict[str, str | None]
"""Config edits by key. None removes the key, and "" sets a flag that takes no value."""


@dataclass(frozen=True, slots=True)
class Entry:
    """The value of one setting, as text.

    Attributes:
        words: The command-line arguments (flag and values) of each occurrence of the setting.
    """

    value: Word
    words: tuple[tuple[Word, ...], ...] = ()


@dataclass(frozen=True, slots=True)
class Release:
    """The version of the RL framework that runs a job.

    Attributes:
        evidence: A sentence for the user on how the version was determined.
        base: The default settings from the job's own checkout or log. If empty, built-in defaults apply.
        roles: Maps "turns" and "calls" to the config keys with which a fork limits turns and tool calls.
    """

    version: tuple[int, int] = (99, 0)
    name: str = ""
    evidence: str = ""
    base: Mapping[str, Entry] = field(default_factory=dict)
    roles: Mapping[str, str] = field(default_factory=dict)


@dataclass(slots=True)
class Settings:
    """The settings from one config file, with a record of the keys read and the defaults applied."""

    source: str
    entries: dict[str, Entry] = field(default_factory=dict)
    used: dict[str, str] = field(default_factory=dict)
    defaults: dict[str, str] = field(default_factory=dict)
    asked: set[str] = field(default_factory=set)
    release: Release = Release()

    def __contains__(self, key: str) -> bool:
        return key in self.entries

    def put(self, key: str, value: Word, words: tuple[Word, ...] = ()) -> None:
        """Set a key, replacing any earlier value. A null also removes its nested keys."""
        before = self.words(key)
        if value.text == "null":
            self.remove(key)
        self.entries[key] = Entry(value, (*before, words) if words else before)

    def remove(self, key: str) -> None:
        """Remove a key and its nested keys."""
        below = f"{key}."
        self.entries = {own: each for own, each in self.entries.items() if not f"{own}.".startswith(below)}

    def changed(self, changes: Mapping[str, str | None], place: str = "the advice") -> "Settings":
        """Return a copy with `changes` applied and no keys marked as read."""
        copy = Settings(self.source, dict(self.entries), release=self.release)
        for key, value in changes.items():
            if value is None:
                copy.entries.pop(key, None)
            else:
                copy.put(key, Word(value, place))
        return copy

    def differences(self, other: "Settings") -> Changes:
        """Return the changes that turn these settings into `other`."""
        changes: Changes = {key: None for key in self.entries if key not in other}
        for key, entry in other.entries.items():
            if key not in self or self.entries[key].value.text != entry.value.text:
                changes[key] = entry.value.text
        return changes

    def words(self, key: str) -> tuple[tuple[Word, ...], ...]:
        """Return the command-line arguments that set a key, one tuple for each time it was given."""
        return self.entries[key].words if key in self else ()

    def place(self, key: str) -> str:
        """Return the file and line at which a key is set, or just the config file if it is absent."""
        return self.entries[key].value.place if key in self else self.source

    def error(self, key: str, problem: Text) -> UserError:
        """Build a `UserError` that points to a key and its source location."""
        return UserError(problem, place=self.place(key), key=key)

    def peek(self, key: str) -> str:
        """Return a key's value, or "" if absent or null. An unresolvable value is returned as written."""
        self.asked.add(key)
        return self._lenient_value(key) if key in self else ""

    def setting(self, key: str) -> str:
        """Return a key's value, else the default from the job's checkout or log, else "". Never raises."""
        self.asked.add(key)
        return self._lenient_value(key) if key in self or key in self.release.base else ""

    def is_on(self, key: str) -> bool:
        """Return whether a key is set to a value that enables something, or is a bare flag."""
        is_bare_flag = key in self and key[0] == "-" and not self.entries[key].value.text
        return is_bare_flag or (key in self and self._lenient_value(key).lower() not in _DISABLED_VALUES)

    def _lenient_value(self, key: str) -> str:
        try:
            text = self._resolved(key, 0)
        except UserError:
            text = self.entries[key].value.text if key in self else ""
        return "" if text.lower() in ("null", "none") else text

    def text(self, key: str, default: object = "") -> str:
        """Return a key's value with `${...}` references resolved, or `default` if absent or null.

        For an absent key, a default from the job's checkout or log takes precedence.

        Raises:
            UserError: If the value cannot be resolved.
        """
        self.asked.add(key)
        text = self._resolved(key, 0) if key in self else "null"
        if text.lower() not in ("null", "none"):
            self.used[key] = text
            return text
        if key not in self:
            default = self.setting(key) or default
        if default not in ("", 0, None):
            self.defaults[key] = str(default)
        return "" if default is None else str(default)

    def flag(self, key: str, default: bool = False) -> bool:
        """Return a key's value as a boolean. A command-line flag without a value is true.

        Raises:
            UserError: If the value is not a boolean.
        """
        text = self.text(key, default).lower() or ("true" if key.startswith("--") else "")
        if text not in ("true", "false", "1", "0", "yes", "no", "on", "off"):
            raise self.error(key, f"{text[:40]!r} is neither true nor false; give one of them")
        return text in ("true", "1", "yes", "on")

    def number(self, key: str, default: float | None = None, most: float = MAX_SIZE) -> float:
        """Return a key's value as a number from 0 to `most`.

        Raises:
            UserError: If the value is invalid, or the key is absent and has no default.
        """
        text = self.text(key, default)
        if not text and key not in self:
            raise UserError(f"{self.source}: {key} is missing", fix=("give it with ", setting(key)))
        value = to_number(text)
        if value > most:
            raise self.error(key, f"{text[:40]} exceeds the limit of {most:,}; give a smaller value")
        if not value >= 0:
            raise self.error(key, f"{text[:40]!r} is not a number of 0 or more; correct it")
        return value

    def count(self, key: str, default: int | None = None, most: int = MAX_SIZE) -> int:
        """Return a key's value as a positive integer. Zero is also allowed if `default` is 0.

        Raises:
            UserError: If the value is invalid, or the key is absent and has no default.
        """
        value, least = self.number(key, default, most), int(default != 0)
        if value != int(value) or value < least:
            raise self.error(key, f"{value:g} is not a whole number of {least} or more; correct it")
        return int(value)

    def parallel_size(self, key: str) -> int:
        """Return a key's value as a parallelism size, such as TP, or 1 if it is absent or 0.

        Raises:
            UserError: If the value is invalid.
        """
        return self.count(key, 0, MAX_GPUS) or 1

    def own(self, role: str) -> int:
        """Return the turn or tool call limit from a framework fork's custom config key, or 0 if none.

        Args:
            role: "turns" for the turn limit, or "calls" for the tool call limit.

        Raises:
            UserError: If the value is invalid.
        """
        return self.count(self.release.roles[role], 0) if role in self.release.roles else 0

    def own_turns(self) -> int:
        """Return the turn limit per trajectory that a fork of the framework sets, or 0.

        A limit on tool calls allows one more turn, for the final answer.
        """
        return self.own("turns") or (calls := self.own("calls")) + bool(calls)

    def matching(self, patterns: Mapping[Topic, str]) -> list[Finding]:
        """Search the enabled settings that have not been read, to report features that are not modelled.

        Args:
            patterns: For each topic, a regex to match against `key=value`.

        Returns:
            A finding "topic (key)" for each topic that matches.
        """
        shown = {
            key: f"{key}={self._lenient_value(key)}"
            for key in self.entries
            if key not in self.used and self.is_on(key)
        }
        found = {
            topic: next((key for key, text in shown.items() if re.search(pattern, text, re.I)), "")
            for topic, pattern in patterns.items()
        }
        return [topic.finding(key.removeprefix("actor_rollout_ref.")) for topic, key in found.items() if key]

    def _resolved(self, key: str, depth: int) -> str:
        word = (self.entries.get(key) or self.release.base[key]).value
        if word.missing:
            name = word.variable or key.lstrip("-")
            raise UserError(f"{word.missing}, and {key} depends on it", fix=("give it with ", setting(name)))
        text = word.text
        for _ in range(_MAX_DEPTH):
            if not (match := re.search(r"\$\{([^${}]*)\}", text)):
                if text == "???":
                    raise self.error(key, ("is left open (???); give it with ", setting(key)))
                return text[1:-1] if len(text) > 1 and text[0] == text[-1] and text[0] in "'\"" else text
            if depth > _MAX_DEPTH or len(text) > 4096:
                break
            value = self._interpolated(key, match[1].strip(), depth + 1)
            text = text[: match.start()] + value + text[match.end() :]
        raise self.error(key, "refers to itself, or to too many other values; give a plain value")

    def _interpolated(self, key: str, body: str, depth: int) -> str:
        resolver, _, rest = body.partition(":") if ":" in body else ("", "", body)
        first, *others = (each.strip() for each in rest.split(","))
        if resolver in _RESOLVERS and len(others) == 1:
            return f"{_RESOLVERS[resolver](to_number(first), to_number(others[0])):.15g}"
        dots = len(first) - len(first.lstrip("."))
        target = ".".join([*key.split(".")[:-dots], first[dots:]]) if dots else first
        target = f"${first}" if resolver == "oc.env" else target
        if resolver in ("", "oc.select", "oc.env") and (target in self or target in self.release.base):
            return self._resolved(target, depth)
        if resolver in ("oc.select", "oc.env") and others:
            return others[0]
        name = first if resolver == "oc.env" else key
        raise self.error(key, (f"${{{body[:60]}}} has no value here; give it with ", setting(name)))


def to_number(value: Any) -> float:
    """Convert a value to a float, or to NaN if it is not a number."""
    try:
        return float(value)
    except (TypeError, ValueError, OverflowError):
        return math.nan


def hydra_overrides(settings: Settings, words: list[Word]) -> None:
    """Apply Hydra command-line overrides: `key=value`, `+key=value`, `++key=value` and `~key`."""
    for word in words:
        if removed := re.fullmatch(r"~([\w.]+)(=.*)?", word.text):
            settings.remove(removed[1])
        elif match := re.fullmatch(r"(?s)(\+{0,2})([a-z_][\w.@/]*)=(.*)", word.text):
            for key, text in members(match[2], match[3]).items():
                # A dict member has no argument of its own, so synthesize one with which to override it.
                own = word if key == match[2] else Word(f"{'++' if match[1] else ''}{key}={text}", word.place)
                is_known = own is not word and not re.search("[$`]", text)
                settings.put(key, replace(own if is_known else word, text=text), (own,))


def members(key: str, text: str) -> dict[str, str]:
    """Flatten a dict literal such as `{a:1,b:{c:2}}` into dotted keys. Other text stays under `key`."""
    if not (match := re.fullmatch(r"""(?s)\s*['"]?\{(\s*['"]?[\w.]+['"]?\s*:.*)\}['"]?\s*""", text)):
        return {key: text}
    found: dict[str, str] = {}
    for name, _, value in (each.partition(":") for each in split_outside(match[1], ",") if ":" in each):
        found |= members(key + "." + name.strip(" \t\n'\""), value.strip())
    return found


def split_outside(text: str, separator: str) -> list[str]:
    """Split text at each separator that is outside brackets and quotes."""
    parts, depth = [""], 0
    for token in re.findall(r"""(?s)"[^"]*"|'[^']*'|.""", text):
        depth += (token in "([{") - (token in ")]}")
        if token == separator and not depth:
            parts.append("")
        else:
            parts[-1] += token
    return parts


def read_yaml(path: Path, absent: Callable[[str, str], None], files: list[Path], depth: int = 0) -> Settings:
    """Read a Hydra YAML file, merged over the files in its `defaults` list.

    Args:
        absent: Called with the name and source location of each default whose file is not found.
        files: Collects the paths that were read.

    Raises:
        UserError: If a file is invalid, or the defaults are circular or too many.
    """
    if depth > _MAX_DEPTH or len(files) > 10 * _MAX_DEPTH:
        raise UserError(f"{path}: defaults: is circular, or names too many files; remove one")
    document, settings = parse_file(path), Settings(str(path))
    files.append(path)
    defaults = document.tree.pop("defaults", None) or []
    for each in defaults if isinstance(defaults, list) else [defaults]:
        name = str(each) if not isinstance(each, dict) else ",".join(f"{k}={v}" for k, v in each.items())
        parent = next(filter(is_file, (path.parent / name, path.parent / f"{name}.yaml")), None)
        if parent is not None:
            settings.entries |= read_yaml(parent, absent, files, depth + 1).entries
        elif group := _group_file(path, name):
            settings.entries |= _group_entries(*group, files, depth + 1)
        elif name != "_self_":
            absent(name, document.origin(("defaults",)))
    for name, section in document.tree.items():
        if isinstance(section, dict) and section.get("_override_"):
            settings.remove(name)
    for key, word in _flattened(document):
        settings.put(key, word)
    return settings


def _group_file(path: Path, default: str) -> tuple[Path, str] | None:
    """Return the file and key prefix for a Hydra default such as `actor@model.actor=dp`, or None."""
    match = re.fullmatch(r"(?:override )?([\w./]+)?(?:@([\w.]+))?=(\w[\w./-]*)", default)
    if match is None:
        return None
    group, package = (match[1] or "").lstrip("/"), match[2] or (match[1] or "").strip("./").replace("/", ".")
    file = path.parent / group / f"{match[3].removesuffix('.yaml')}.yaml"
    if not is_file(file):
        return None
    header = None if match[2] else re.match(r"(?:\s*#.*\n)*?\s*# *@package +([\w.]+)", read_text(file))
    package = header[1] if header and header[1] != "_group_" else package
    return file, "" if package in ("_here_", "_global_") else f"{package}."


def _group_entries(file: Path, prefix: str, files: list[Path], depth: int) -> dict[str, Entry]:
    """Read a Hydra config group's file. An empty file or a list, such as of datasets, has no settings."""
    if re.match(r"(- |\Z)", re.sub(r"(?m)^\s*#.*", "", read_text(file)).strip()):
        return {}
    entries = read_yaml(file, lambda name, place: None, files, depth).entries
    return {prefix + key: entry for key, entry in entries.items()}


def chosen_groups(config: Path, arguments: Settings, files: list[Path]) -> dict[str, Entry]:
    """Read the Hydra config groups beside `config` that arguments like `+experiment=[a,b]` select.

    Raises:
        UserError: If a selected file is missing or invalid.
    """
    entries: dict[str, Entry] = {}
    for key in arguments.entries:
        folder = key.partition("@")[0]
        if re.fullmatch(r"[\w/]+", folder) and any((config.parent / folder).glob("*.yaml")):
            for name in re.findall(r"[^\s,\[\]'\"]+", arguments.text(key)):
                if (group := _group_file(config, f"{key}={name}")) is None:
                    raise arguments.error(
                        key, f"there is no file {folder}/{name}.yaml beside {config}; correct it"
                    )
                entries |= _group_entries(*group, files, 0)
    return entries


def flat_entries(tree: dict[str, Any], place: str) -> dict[str, Entry]:
    """Flatten a nested config into dotted keys, all with the source location `place`."""
    return {key: Entry(word) for key, word in _flattened(Document(tree, source=place))}


def leaves(tree: Mapping[Any, Any]) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield the key path and value of each leaf of a nested dict."""
    for keys, value in config_tree.leaves(tree):
        yield tuple(map(str, keys)), value


def _flattened(document: Document) -> Iterator[tuple[str, Word]]:
    for path, value in leaves(document.tree):
        yield ".".join(path), Word("null" if value is None else str(value), document.origin(path))


def holding(facts: dict[str, Any]) -> tuple[str, ...]:
    """Return the keys whose values are truthy."""
    return tuple(text for text, holds in facts.items() if holds)
