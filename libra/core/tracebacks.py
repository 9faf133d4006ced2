"""Short tracebacks for Libra's errors, showing only the user's frames and a one-line message."""

import sys
import traceback
from types import FrameType, TracebackType
from typing import Final

_PACKAGES: Final = frozenset({"libra", "sim", "executor", *sys.stdlib_module_names})
_TRACEBACK_HEADER: Final = "Traceback (most recent call last):"
_CAUSE_MESSAGE: Final = "The above exception was the direct cause of the following exception:"
_CONTEXT_MESSAGE: Final = "During handling of the above exception, another exception occurred:"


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
