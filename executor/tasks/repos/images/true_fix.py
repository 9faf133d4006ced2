"""Parsing of a dataset row's reference fix, and a check that it earns reward 1 in the row's image."""

import shlex
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from executor.tasks.datasets.rows import BadRow, Row
from executor.tasks.repos.outcomes import credit, read_outcomes
from executor.tasks.repos.runtime.replies import reason_of
from executor.tasks.repos.startup_check import have_started, last_words
from executor.tasks.repos.tasks import RepairTask
from executor.tasks.repos.workspaces import Place
from libra.core.ids import ToolStatus

COLUMNS: Final = ("parsed_commit_content", "patch")


class Edit(NamedTuple):
    """A shell command, with its stdin, that applies one part of a fix."""

    command: str
    stdin: str = ""


def read_fix(row: Row) -> tuple[Edit, ...]:
    """Return the edits that apply a row's reference fix, or an empty tuple if it has none.

    The fix is R2E-Gym's parsed commit or a unified diff. Raises BadRow if it is malformed.
    """
    commit, patch = COLUMNS
    if row.has(commit) and row.value(commit):
        try:
            return tuple(_edits_of(row.decoded(commit)))
        except (LookupError, TypeError, AttributeError) as error:
            raise BadRow(f"{commit} is not a commit as R2E-Gym stores it ({error!r})") from None
    if row.has(patch) and (diff := row.text(patch, may_be_empty=True)).strip():
        return (Edit("git apply --whitespace=nowarn -", diff if diff.endswith("\n") else f"{diff}\n"),)
    return ()


def _edits_of(commit: Any) -> Iterator[Edit]:
    """Yield a command that rewrites or deletes each file changed by an R2E-Gym commit.

    The commit has the full new text of each file except binary ones, which are not rewritten. Writing in
    place preserves a file's mode.
    """
    for change in commit["file_diffs"]:
        name = change["header"]["file"]["path"]
        path, folder = shlex.quote(name), shlex.quote(name.rpartition("/")[0] or ".")
        if "deleted file" in (change["header"].get("misc_line") or ""):
            yield Edit(f"rm -f -- {path}")
        elif not change.get("is_binary_file"):
            if not isinstance(text := change["new_file_content"], str):
                raise TypeError(f"{name} has no new text")
            yield Edit(f"mkdir -p -- {folder} && cat >{path}", text)


async def problem_of_fix(place: Place, task: RepairTask, fix: tuple[Edit, ...], limit_s: float) -> str:
    """Apply a fix in an open workspace, run the hidden tests and return why they fail, or "" for reward 1.

    Raises:
        EnvironmentFailed: If a command cannot be run.
    """
    for edit in fix:
        made = await place.run(edit.command, stdin=edit.stdin.encode(errors="replace"))
        if made.status is not ToolStatus.SUCCESS:
            return f"the fix cannot be applied: {reason_of(made)}"
    tested = await place.test(task.tests, task.hidden_test_command, limit_s)
    outcomes = read_outcomes(tested.payload)
    if credit(outcomes, task.expected, partial=False):
        return ""
    if tested.status is ToolStatus.TIMEOUT:
        return f"the hidden tests take more than tests_time_limit_s, {limit_s:g} s"
    if not have_started(tested.payload, task.expected):
        return f"the hidden tests do not start: {last_words(tested.payload)}"
    names = sorted(
        name for name in {*outcomes, *task.expected} if outcomes.get(name) != task.expected.get(name)
    )
    first = (
        f"{names[0]} is {outcomes.get(names[0], 'absent')} instead of {task.expected.get(names[0], 'absent')}"
    )
    return f"{first}, and {len(names) - 1:,} more tests differ" if names[1:] else first
