"""Exceptions with one-line messages, for invalid user input and for bugs in scheduling policies.

`UserError` is for input that the user can fix, such as a key, a file or a number. Commands print it to stderr
and exit with status 2. `PolicyError` is a bug in a policy, and exits with status 1. An unexpected exception is a
bug in Libra and shows its traceback.

A `UserError` keeps the location, config key and options in its message as structured parts, whose `str` is the
command line's wording. The same error can thus mention `--out` on the command line and `out=` in Python. All other
text in the message stays as it is.
"""

import contextlib
import sys
import traceback
import warnings
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from pathlib import PurePath
from types import FrameType, TracebackType
from typing import Final, TypeAlias, cast

ALSO: Final = " | also "
"""The separator between several errors in one message, which is always a single line."""

_PACKAGES: Final = frozenset({"libra", "sim", "executor", *sys.stdlib_module_names})
_TRACEBACK_HEADER: Final = "Traceback (most recent call last):"
_CAUSE_MESSAGE: Final = "The above exception was the direct cause of the following exception:"
_CONTEXT_MESSAGE: Final = "During handling of the above exception, another exception occurred:"

Text: TypeAlias = "Part | UserError | tuple[Text, ...]"
"""Content for an error message: one part, an error (which keeps its parts), or a tuple of these."""


@dataclass(frozen=True)
class Option:
    """A user-facing option, with its spellings as a CLI flag and as a Python argument."""

    flag: str
    argument: str

    def __str__(self) -> str:
        return self.flag


@dataclass(frozen=True)
class Location:
    """The source of an invalid value in an error message: a file, `file:line` or an option."""

    name: str | Option

    def __str__(self) -> str:
        return f"{self.name}: "


@dataclass(frozen=True)
class Key:
    """The dotted path of a config key that an error message mentions."""

    path: str

    def __str__(self) -> str:
        return self.path


class Subject(Key):
    """The config key whose invalid value an error message is about."""


@dataclass(frozen=True)
class Function:
    """A user's function in an error message, as `file.py:function` or `package.module:function`."""

    name: str

    def __str__(self) -> str:
        return self.name


Part: TypeAlias = str | Option | Location | Key | Function


def option(name: str, value: object = None) -> Option:
    """Build an `Option` whose CLI flag and Python argument are both derived from `name`.

    Args:
        value: The value to show. Use True for a boolean flag, or None to show only the name.
    """
    flag = f"--{name.replace('_', '-')}"
    if value is None:
        return Option(flag, f"{name}=")
    return Option(flag if value is True else f"{flag} {value}", f"{name}={value!r}")


def in_python(part: Part) -> str:
    """Render part of an error message for Python callers, with arguments instead of CLI flags."""
    if isinstance(part, Location):
        return f"{in_python(part.name)}: "
    return part.argument if isinstance(part, Option) else str(part)


TP: Final = Key("tp")
"""The key of a replica's TP size, by which a fix shows that it asks for a larger one."""
OUT: Final = option("out")
FRESH: Final = option("fresh", True)
ANOTHER_OUT: Final = ("give another ", OUT)
SLURM: Final = Option("--slurm", "backend='slurm'")
RAY: Final = Option("--ray", "backend='ray'")


class ShownBriefly(Exception):
    """A base class for exceptions whose displayed traceback hides Libra's internal frames.

    IPython calls `_render_traceback_` to display them. `%debug` and `traceback` still see all frames.
    """

    _is_caused_by_users_code = False

    def _render_traceback_(self) -> list[str]:
        cause = self.__cause__ if self._is_caused_by_users_code else None
        frames = _users_frames(None if cause is None else cause.__traceback__)
        notes: list[str] = getattr(self, "__notes__", [])
        return [*frames, "; ".join([f"{type(self).__name__}: {self}", *notes])]


def _users_frames(trace: TracebackType | None) -> list[str]:
    own = (each for each in traceback.walk_tb(trace) if _package_of(each[0]) not in _PACKAGES)
    return [line.rstrip() for line in traceback.StackSummary.extract(own).format()]


def _package_of(frame: FrameType) -> str:
    # Under `python -m`, only `__spec__` has the main module's real name.
    name = getattr(frame.f_globals.get("__spec__"), "name", frame.f_globals.get("__name__"))
    return str(name).partition(".")[0]


def _format_chained_errors(last: ShownBriefly) -> list[str]:
    """Format the exceptions chained to `last`, oldest first, with only the user's frames."""
    lines: list[str] = []
    seen: list[BaseException] = [last]
    while (earlier := _chained_to(error := seen[-1])) is not None and earlier not in seen:
        seen.append(earlier)
        frames = _users_frames(earlier.__traceback__)
        is_reworded = isinstance(earlier, ShownBriefly) and not frames
        is_shown = earlier is last.__cause__ and last._is_caused_by_users_code  # pyright: ignore[reportPrivateUsage]
        if not (is_reworded or is_shown):
            text = "".join(traceback.format_exception_only(earlier)).rstrip()
            link = _CAUSE_MESSAGE if earlier is error.__cause__ else _CONTEXT_MESSAGE
            lines = [*([_TRACEBACK_HEADER, *frames] if frames else []), text, "", link, "", *lines]
    return lines


def _chained_to(error: BaseException) -> BaseException | None:
    return error.__cause__ or (None if error.__suppress_context__ else error.__context__)


def _show_uncaught(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
    """Print an uncaught exception, hiding Libra's frames if user code triggered a Libra error.

    A traceback without user frames indicates a bug in Libra, so it is printed in full.
    """
    if isinstance(error, ShownBriefly) and (calls := _users_frames(trace)):
        explanation = error._render_traceback_()  # pyright: ignore[reportPrivateUsage]
        lines = [*_format_chained_errors(error), _TRACEBACK_HEADER, *calls, *explanation]
        sys.stderr.write("\n".join(lines) + "\n")
    else:
        sys.__excepthook__(kind, error, trace)


# Keep any hook that the user has installed, and show all frames under `python -X dev`.
if sys.excepthook is sys.__excepthook__ and not sys.flags.dev_mode:
    sys.excepthook = _show_uncaught


class UserError(ShownBriefly):
    """An error in the user's input, shown as one line of the form `place: key: problem; fix`.

    Only `problem` is required. To add a location to an existing error and keep its other fields, use
    `UserError(error, place=...)`.

    Args:
        place: The source of the input: a file, `file:line` or a command-line option.
        key: The dotted path of the invalid config key.
        also: Further errors to report on the same line.
    """

    fix: tuple[Part, ...] = ()
    also: "tuple[UserError, ...]" = ()
    _statement: tuple[Part, ...] = ()

    def __init__(
        self,
        problem: Text = "",
        *args: object,
        place: str | PurePath | Option = "",
        key: str = "",
        fix: Text = "",
        also: "Sequence[UserError]" = (),
    ) -> None:
        if not (place or key or fix or also or isinstance(problem, tuple | UserError)):
            super().__init__(problem, *args)
            return
        if isinstance(problem, UserError) and not fix:
            problem, fix, also = problem.statement, problem.fix, (*problem.also, *also)
        where = Location(place if isinstance(place, Option) else str(place)) if place else ""
        self._statement = parts_of((where, (Subject(key), ": ") if key else "", problem))
        self.fix, self.also = parts_of(fix), tuple(map(UserError, also))
        super().__init__("".join(map(str, self.parts)), *args)

    @property
    def statement(self) -> tuple[Part, ...]:
        """The message parts that say what is wrong and where, without the suggested fix."""
        return self._statement or (str(self),)

    @property
    def parts(self) -> tuple[Part, ...]:
        """The whole message as a sequence of text, keys and options, including the fix and further errors."""
        others = tuple((ALSO, each) for each in self.also)
        return parts_of((self.statement, ("; ", self.fix) if self.fix else "", others))

    @property
    def place(self) -> str | Option:
        """The most specific location (file, `file:line` or option) in the message, or ""."""
        return next((each.name for each in reversed(self.statement) if isinstance(each, Location)), "")

    @property
    def key(self) -> str:
        """The dotted path of the invalid config key, or ""."""
        return next((each.path for each in reversed(self.statement) if isinstance(each, Subject)), "")

    def worded(self, word: Callable[[Part], str] = str) -> str:
        """Return the message, formatting each piece (text, key or option) with `word`, by default for the CLI."""
        return "".join(map(word, self.parts))


def parts_of(text: object) -> tuple[Part, ...]:
    """Flatten nested tuples and `UserError`s into one tuple of error message pieces.

    Any other object, such as another exception, becomes a string.
    """
    if isinstance(text, tuple):
        return tuple(part for each in cast(tuple[object, ...], text) for part in parts_of(each))
    if isinstance(text, UserError):
        return text.parts
    return (text if isinstance(text, Part) else str(text),) if text else ()


def all_of(errors: Sequence[UserError]) -> UserError:
    """Combine one or more errors into a single `UserError`."""
    return UserError(errors[0], also=errors[1:])


def changed(error: UserError, change: Callable[[Part], Text]) -> UserError:
    """Return a copy of the error with `change` applied to each piece of its message (text, key or option)."""
    statement, fix = (parts_of(tuple(map(change, parts))) for parts in (error.statement, error.fix))
    return UserError(statement, fix=fix, also=[changed(each, change) for each in error.also])


def without_place(error: UserError, place: str) -> UserError:
    """Return a copy of the error whose message omits the location prefix `place`, such as a file name."""
    return changed(error, lambda part: "" if part == Location(place) else part)


def _python_line(error: UserError) -> str:
    """Return the error's message with Python argument names instead of CLI flags."""
    return error.worded(in_python)


@contextlib.contextmanager
def worded_for_python(word: Callable[[UserError], str] = _python_line) -> Generator[None]:
    """Reword any `UserError` from this block or function to mention Python arguments, not CLI flags.

    `word` builds the new message. The error's other fields do not change.
    """
    try:
        yield
    except UserError as error:
        # Keep an inner call's wording, since it knows its own arguments best.
        is_unworded = str(error) == error.worded()
        if is_unworded and (line := word(error)) != str(error):
            error.args = (line, *error.args[1:])
        raise


class MissingFile(UserError):
    """An error for a file that does not exist. `place` is the file's path."""


class RunFinished(UserError):
    """An error raised when the run in an output directory has already finished.

    Attributes:
        difference: How the finished run differed from the requested job, if known.
    """

    difference = ""


class PolicyError(ShownBriefly):
    """An error for a bug in a scheduling policy, with the original exception as its cause.

    The one-line message says which policy failed, when, on which event, and what it raised where.
    """

    _is_caused_by_users_code = True


class ResultWarning(UserWarning):
    """A warning that the result of a run or a comparison may be misleading.

    For example, work was rejected or dropped, prompts ran out, or the compared variants use cost models from
    different sources.
    """


def warn_caller(text: str, category: type[Warning] = ResultWarning) -> None:
    """Issue a warning that points to the user's line that called Libra, however deep inside Libra it arises."""
    root = PurePath(__file__).parents[2]
    own = [f"{root / package}/" for package in ("libra", "sim", "executor")]
    decorators = contextlib.__file__.removesuffix(".py")  # A prefix must be shorter than the file's path.
    warnings.warn(text, category, skip_file_prefixes=(*own, decorators))  # noqa: TID251


def refused_by_file_system(error: OSError) -> str:
    """Format an `OSError` (full disk, read-only path, name too long) as a one-line CLI message."""
    return str(file_system_error(error))


def file_system_error(error: OSError) -> UserError:
    """Convert an `OSError` from reading or writing a file into a `UserError`."""
    place = "" if error.filename is None else str(error.filename)[:200]
    return UserError(f"{error.strerror or error}", place=place, fix=("free space or ", ANOTHER_OUT))


def escape_unencodable_output() -> None:
    """Make stdout escape characters that the locale cannot encode, as stderr does, instead of raising."""
    reconfigure = getattr(sys.stdout, "reconfigure", None)
    if reconfigure is not None and sys.stdout.encoding.lower() != "utf-8":
        reconfigure(errors="backslashreplace")
