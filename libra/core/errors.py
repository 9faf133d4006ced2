"""What went wrong, in one line: by what a user gave, or by what a policy did.

`UserError` is for input that a person can mend: a key, a file, a number; programs print its message on stderr and
exit with status 2. `PolicyError` is a defect of a policy, with status 1. Everything else is a defect of the program
and shows its traceback.

A `UserError` keeps its place, its key and the options that it names as data (`libra.core._parts`). The commands and
the Python calls each word those parts, and leave all other text as it is.
"""

import sys
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from pathlib import PurePath
from typing import TypeAlias, cast

from libra.core._parts import ALSO, ANOTHER_OUT, Option, Part, Place, Subject, in_python
from libra.core._tracebacks import ShownBriefly

Text: TypeAlias = "Part | UserError | tuple[Text, ...]"
"""A piece of a message, or several in a row. An error among them keeps its parts."""


class UserError(ShownBriefly):
    """One line, `place: key: problem; fix`, of which only the problem is required.

    place: a file, `file:line` or an option. key: the path of the setting that is wrong. also: further errors.
    `UserError(error, place=...)` puts an error in a wider place, and keeps its data.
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
        where = Place(place if isinstance(place, Option) else str(place)) if place else ""
        self._statement = parts_of((where, (Subject(key), ": ") if key else "", problem))
        self.fix, self.also = parts_of(fix), tuple(map(UserError, also))
        super().__init__("".join(map(str, self.parts)), *args)

    @property
    def statement(self) -> tuple[Part, ...]:
        """The parts that say what is wrong and where."""
        return self._statement or (str(self),)

    @property
    def parts(self) -> tuple[Part, ...]:
        """The parts of the whole line."""
        others = tuple((ALSO, each) for each in self.also)
        return parts_of((self.statement, ("; ", self.fix) if self.fix else "", others))

    @property
    def place(self) -> str | Option:
        """The narrowest place that it names, or ""."""
        return next((each.name for each in reversed(self.statement) if isinstance(each, Place)), "")

    @property
    def key(self) -> str:
        """The path of the setting that is wrong, or ""."""
        return next((each.path for each in reversed(self.statement) if isinstance(each, Subject)), "")

    def worded(self, word: Callable[[Part], str] = str) -> str:
        """Return the line with each part as a front end words it, by default the command line."""
        return "".join(map(word, self.parts))


def parts_of(text: object) -> tuple[Part, ...]:
    """Return the parts of a text in one row. Any other value, such as another exception, is one as text."""
    if isinstance(text, tuple):
        return tuple(part for each in cast(tuple[object, ...], text) for part in parts_of(each))
    if isinstance(text, UserError):
        return text.parts
    return (text if isinstance(text, Part) else str(text),) if text else ()


def all_of(errors: Sequence[UserError]) -> UserError:
    """Return one error that holds these, of which there is at least one."""
    return UserError(errors[0], also=errors[1:])


def changed(error: UserError, change: Callable[[Part], Text]) -> UserError:
    """Return an error with each part replaced by what `change` makes of it."""
    statement, fix = (parts_of(tuple(map(change, parts))) for parts in (error.statement, error.fix))
    return UserError(statement, fix=fix, also=[changed(each, change) for each in error.also])


def without_place(error: UserError, place: str) -> UserError:
    """Return an error that does not name this place."""
    return changed(error, lambda part: "" if part == Place(place) else part)


def python_line(error: UserError) -> str:
    """Return the line with arguments in place of flags."""
    return error.worded(in_python)


@contextmanager
def worded_for_python(word: Callable[[UserError], str] = python_line) -> Generator[None]:
    """Make `str` of a UserError from this block or function name arguments. Its data stay as they are."""
    try:
        yield
    except UserError as error:
        is_unworded = str(error) == error.worded()  # An inner call knows more of its own arguments.
        if is_unworded and (line := word(error)) != str(error):
            error.args = (line, *error.args[1:])
        raise


class MissingFile(UserError):
    """The file that is its place does not exist."""


class RunFinished(UserError):
    """The run in a folder has no steps left. difference: what it had in place of the job's, if that is known."""

    difference = ""


class PolicyError(ShownBriefly):
    """One line: which policy failed, when, on which event, and what it raised where. Its cause is what was raised."""

    _is_caused_by_users_code = True


class ResultWarning(UserWarning):
    """A result can mislead: work was refused or dropped, prompts ran out, or arms have costs from unlike sources."""


def refused_by_file_system(error: OSError) -> str:
    """One line for a command line: what could not be read or written (full, read-only, a name too long)."""
    return str(file_system_error(error))


def file_system_error(error: OSError) -> UserError:
    """Return the error for what could not be read or written."""
    place = "" if error.filename is None else str(error.filename)[:200]
    return UserError(f"{error.strerror or error}", place=place, fix=("free space or ", ANOTHER_OUT))


def escape_unencodable_output() -> None:
    """Print a user's text with escapes where the locale has no such character, as stderr does, and do not fail."""
    reconfigure = getattr(sys.stdout, "reconfigure", None)
    if reconfigure is not None and sys.stdout.encoding.lower() != "utf-8":
        reconfigure(errors="backslashreplace")
