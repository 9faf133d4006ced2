"""Findings, which are what Libra tells the user about a job or a result that it does not reject.

Code decides by a finding's `code` and `level`, never by its wording. `libra.core.presenting` shows findings.
"""

from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from typing import Self


class Level(StrEnum):
    """How much a finding matters, which decides where it is shown."""

    DETAIL = "detail"
    """It says how the input was read, and is shown only on request."""
    NOTE = "note"
    """The user may want to act on it. It is shown once, by the command that finds it."""
    WARNING = "warning"
    """The result may be wrong, or rests on an assumed input. It is shown with every result."""


class Finding(str):
    """One message for the user, with its parts as attributes. As a string, it is `text; fix`.

    Attributes:
        code: A name for the kind of finding, which rewording does not change. It is empty for a message that
            was stored without one.
        text: What Libra found or assumed.
        fix: What the user can do about it, or "".
        key: The dotted path of the config key that it concerns, or "".
    """

    code: str
    level: Level
    text: str
    fix: str
    key: str

    def __new__(cls, code: str, level: Level | str, text: str, fix: str = "", key: str = "") -> Self:
        finding = super().__new__(cls, f"{text}; {fix}" if fix else text)
        vars(finding).update(code=code, level=Level(level), text=text, fix=fix, key=key)
        return finding

    def __getnewargs__(self) -> tuple[str, ...]:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self.code, self.level, self.text, self.fix, self.key

    @classmethod
    def detail(cls, code: str, text: str, *, key: str = "") -> Self:
        """Build a finding that needs no action."""
        return cls(code, Level.DETAIL, text, key=key)

    @classmethod
    def note(cls, code: str, text: str, fix: str = "", *, key: str = "") -> Self:
        """Build a finding on which the user may want to act."""
        return cls(code, Level.NOTE, text, fix, key)

    @classmethod
    def warning(cls, code: str, text: str, fix: str = "", *, key: str = "") -> Self:
        """Build a finding that every result of the job must show."""
        return cls(code, Level.WARNING, text, fix, key)

    @classmethod
    def from_plain(cls, parts: Mapping[str, str]) -> Self:
        """Rebuild a finding from the result of `plain`."""
        return cls(parts["code"], parts["level"], parts["text"], parts["fix"], parts["key"])

    def plain(self) -> dict[str, str]:
        """Return the finding's parts, for storing as JSON."""
        return {name: str(part) for name, part in vars(self).items()}

    def at(self, level: Level) -> Self:
        """Return a copy with another level."""
        return type(self)(self.code, level, self.text, self.fix, self.key)

    def about(self, subject: str) -> Self:
        """Return a copy whose text starts with `subject: `."""
        return type(self)(self.code, self.level, f"{subject}: {self.text}", self.fix, self.key)

    def with_keys(self, rename: Callable[[str], str]) -> Self:
        """Return a copy with `rename` applied to its text, fix and key, to move the config keys that they name."""
        return type(self)(self.code, self.level, *map(rename, (self.text, self.fix, self.key)))


def counted(count: int, finding: Finding) -> list[Finding]:
    """Return the finding with `count` before its text, or an empty list if `count` is 0."""
    text = f"{count} {finding.text}"
    return [Finding(finding.code, finding.level, text, finding.fix, finding.key)] if count else []


def warnings_in(findings: Iterable[Finding]) -> list[Finding]:
    """Return the findings that are warnings."""
    return [each for each in findings if each.level is Level.WARNING]


def notes_in(findings: Iterable[Finding]) -> list[Finding]:
    """Return the findings that are notes or details."""
    return [each for each in findings if each.level is not Level.WARNING]


def with_code(messages: Iterable[str], *codes: str) -> list[Finding]:
    """Return the messages that are findings with one of these codes."""
    return [each for each in messages if isinstance(each, Finding) and each.code in codes]
