"""Progress messages that show what a run is waiting for during long silences.

Code marks a long wait with `stage`. Inside `reporting`, a thread prints the open stages whenever nothing has
been printed for `QUIET_S`. A thread is needed because imports, downloads and file systems block the event
loop. The reporter is a context variable, so each pipeline of a fleet has its own. Outside `reporting`, stages
do nothing.
"""

import re
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from pathlib import Path
from typing import Final

QUIET_S = 25.0
_TAIL_BYTES: Final = 2048
_LINE_CHARACTERS: Final = 160
_UNPRINTABLE: Final = re.compile(r"\x1b\[[0-9;]*[A-Za-z]|[\x00-\x1f\x7f]")


class Stage:
    """A potentially long wait that appears in progress messages until `close` is called.

    Args:
        subject: The component being waited for.
        doing: What the component is doing.
        log: The name of the component's log file in the run's `logs/`.
    """

    def __init__(self, subject: str, doing: str, log: str = "") -> None:
        self.subject, self.doing = subject, doing
        self._reporter = reporter = _current.get()
        self._began_s = time.monotonic()
        self._log = reporter.logs / log if reporter and reporter.logs and log else None
        self._log_begins = 0  # Logs are appended to across restarts, so skip the earlier content.
        if self._log is not None:
            with suppress(OSError):
                self._log_begins = self._log.stat().st_size
        if reporter is not None:
            reporter.stages = (*reporter.stages, self)

    def announce(self) -> None:
        """Print that this wait has begun, as "subject: doing", with the path of any log."""
        if self._reporter is not None:
            self._reporter.say(f"{self.subject}: {self.doing}" + (f"; log {self._log}" if self._log else ""))

    def close(self, *, is_ready: bool = False) -> None:
        """End the stage, printing its startup time if `is_ready`. Repeated calls do nothing."""
        reporter, self._reporter = self._reporter, None
        if reporter is None:
            return
        reporter.stages = tuple(each for each in reporter.stages if each is not self)
        if is_ready:
            took_s = reporter.start_times_s[self.subject] = time.monotonic() - self._began_s
            reporter.say(f"{self.subject}: ready after {took_s:.1f} s")

    def __str__(self) -> str:
        text = f"{self.subject}: {self.doing} for {time.monotonic() - self._began_s:.0f} s"
        if self._log is None:
            return text
        line = self._last_line(self._log)
        return f"{text}; log {self._log}" + (f' ends "{line}"' if line else "")

    def _last_line(self, log: Path) -> str:
        try:
            with log.open("rb") as file:
                file.seek(max(self._log_begins, log.stat().st_size - _TAIL_BYTES))
                lines = file.read(_TAIL_BYTES).decode(errors="replace").strip().splitlines()
        except OSError:
            return ""
        return _UNPRINTABLE.sub("", lines[-1])[:_LINE_CHARACTERS] if lines else ""


class Reporter:
    """Prints what a run is waiting for whenever the output has been silent for `QUIET_S` seconds.

    Attributes:
        activity: An extra line to print after the list of ongoing waits.
        phase: The run's phase, such as "starting", printed if there is nothing else to report.
        start_times_s: Each component's startup duration.
    """

    def __init__(self, say: Callable[[str], None], logs: Path | None) -> None:
        self.activity, self.phase, self.logs = "", "starting", logs
        self.stages: tuple[Stage, ...] = ()  # Replaced, never mutated, because the thread reads it.
        self.start_times_s: dict[str, float] = {}
        self.printed_s = time.monotonic()
        self.num_inner = 0
        self._say = say

    def say(self, text: str) -> None:
        """Print a line and reset the silence timer."""
        self.printed_s = time.monotonic()
        self._say(text)

    def watch(self, is_over: threading.Event) -> None:
        """Print what the run is waiting for after each period of silence, until `is_over` is set."""
        while not is_over.wait(max(0.0, self.printed_s + QUIET_S - time.monotonic())):
            if self.num_inner:
                self.printed_s = time.monotonic()
            elif time.monotonic() - self.printed_s >= QUIET_S:
                lines = [line for line in (*map(str, self.stages), self.activity) if line]
                for line in lines or [f"driver: still {self.phase}"]:
                    with suppress(OSError, ValueError):  # The output is closed or full.
                        self.say(line)


_current: Final[ContextVar[Reporter | None]] = ContextVar("reporter", default=None)


@contextmanager
def reporting(say: Callable[[str], None], logs: Path | None = None) -> Generator[Reporter]:
    """Print progress messages for long waits in this block and in the tasks that it creates.

    Any enclosing reporter is silenced meanwhile.
    """
    outer, reporter, is_over = _current.get(), Reporter(say, logs), threading.Event()
    token = _current.set(reporter)
    threading.Thread(target=reporter.watch, args=(is_over,), name="progress", daemon=True).start()
    if outer is not None:
        outer.num_inner += 1
    try:
        yield reporter
    finally:
        is_over.set()
        _current.reset(token)
        if outer is not None:
            outer.num_inner, outer.printed_s = outer.num_inner - 1, time.monotonic()
            outer.phase = "shutting down"


@contextmanager
def stage(subject: str, doing: str, log: str = "") -> Generator[Stage]:
    """Print "`subject`: `doing`" as a progress message if the enclosed block takes long."""
    opened = Stage(subject, doing, log)
    try:
        yield opened
    finally:
        opened.close()


@contextmanager
def starting(subject: str, doing: str, log: str = "") -> Generator[Stage]:
    """Print "`subject`: `doing`" as a component starts, and its startup time when the block ends."""
    with stage(subject, doing, log) as opened:
        opened.announce()
        yield opened
        opened.close(is_ready=True)


def printed() -> None:
    """Reset the progress reporter's silence timer, because other code has just printed a line."""
    if (reporter := _current.get()) is not None:
        reporter.printed_s = time.monotonic()
