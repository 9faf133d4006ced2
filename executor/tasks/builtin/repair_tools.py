"""The two tool sets for repository repair: Libra's own, and the one that R2E-Gym's models were trained on."""

import json
import shlex
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple

from executor.tasks.prompts.tool_calls import INVALID, BadCall, Call, Parameter, Tool, closing_tags
from executor.tasks.repos.container_commands import WORKDIR
from executor.tasks.repos.programs import file_editor, search
from executor.tasks.repos.tasks import RepairTask
from executor.tasks.tools import edit_file
from executor.tasks.tools.result import ToolResult


class Command(NamedTuple):
    """A shell command to run in the repository's folder, with its stdin."""

    line: str
    stdin: bytes = b""


@dataclass(frozen=True, slots=True)
class ToolSet:
    """A set of agent tools for repository repair.

    Attributes:
        offered: The tools described in the prompt.
        accepted: The same tools as used to validate calls, which may allow alternative argument names.
        submit: The name of the tool that submits the solution.
        plain_usage: Usage instructions for a model without a chat template.
        plain_stops: Stop strings for such a model.
        shown: Formats a command's result for the model.
        reminder: The error shown after a turn without a tool call. If None, such a turn submits by default.
    """

    offered: tuple[Tool, ...]
    accepted: tuple[Tool, ...]
    submit: str
    plain_usage: str
    plain_stops: tuple[str, ...]
    command: Callable[[Call, RepairTask], Command]
    shown: Callable[[Call, ToolResult], ToolResult] = lambda call, result: result
    reminder: BadCall | None = None


def _program(module: ModuleType) -> str:
    source = Path(str(module.__file__)).read_text(encoding="utf-8")
    return f"exec python3 -I -S -c {shlex.quote(source)}"


_EDIT: Final = _program(edit_file)
_PROGRAMS: Final = {"file_editor": _program(file_editor), "search": _program(search)}

TOOLS: Final = (
    Tool("shell", "Run a command in the repository's folder.", {"command": Parameter("for /bin/sh")}),
    Tool(
        "edit",
        "Replace a passage of a file.",
        {
            "path": Parameter("of the file, from the repository's folder"),
            "old": Parameter("the passage, which must stand there once; empty to make a new file"),
            "new": Parameter("what to put in its place"),
        },
    ),
    Tool("test", "Run the repository's tests.", {"which": Parameter("empty for all", required=False)}),
    Tool(
        "submit",
        "Say that the repository is repaired.",
        {"summary": Parameter("of the repair", required=False)},
    ),
)


def _libra_command(call: Call, repair: RepairTask) -> Command:
    given = call.arguments
    if call.name == "edit":
        return Command(_EDIT, json.dumps([given["path"], given["old"], given["new"]]).encode())
    if call.name == "test":
        return Command(f"{repair.test_command} {given.get('which', '')}")
    return Command(given["command"])


_FILE_EDITOR: Final = Tool(
    "file_editor",
    "Show, create or change a file, or list a folder.",
    {
        "command": Parameter("view, create, str_replace, insert or undo_edit"),
        "path": Parameter(f"of the file or folder, such as {WORKDIR}/setup.py"),
        "file_text": Parameter("for create: the content of the new file", required=False),
        "old_str": Parameter("for str_replace: the passage, which must stand there once", required=False),
        "new_str": Parameter("for str_replace and insert: the new text", required=False),
        "insert_line": Parameter("for insert: the line after which the text goes", "integer", required=False),
        "view_range": Parameter("for view: the first and last line; -1 is the end", "array", required=False),
        "concise": Parameter("for view: only a Python file's definitions", "boolean", required=False),
    },
)
_SEARCH: Final = Tool(
    "search",
    "Find a text. For a folder it lists the files that have it, and for a file the lines.",
    {
        "search_term": Parameter("the exact text"),
        "path": Parameter("of a file or folder; the repository by default", required=False),
    },
)
_BASH: Final = Tool(
    "execute_bash", "Run a command in the repository's folder.", {"cmd": Parameter("for bash")}
)
_FINISH: Final = Tool(
    "finish",
    "Say that the repository is repaired.",
    {"command": Parameter("submit", required=False), "result": Parameter("a summary", required=False)},
)
# R2E-Gym's schema calls the argument `cmd`, and its description `command`.
_EITHER_BASH: Final = replace(
    _BASH, parameters={name: Parameter("for bash", required=False) for name in ("cmd", "command")}
)


def _r2e_command(call: Call, repair: RepairTask) -> Command:
    given: dict[str, Any] = dict(call.arguments)
    if call.name == _BASH.name:
        script = given.get("cmd", given.get("command", "echo 'execute_bash needs cmd'; exit 2"))
        return Command(f"exec bash -c {shlex.quote(script)}")
    given |= {name: given[name].strip() for name in ("command", "path") if name in given}
    # Without a container image, the repository is at a different path in the sandbox.
    if not repair.image and Path(given.get("path", "")).is_relative_to(WORKDIR):
        given["path"] = str(Path(given["path"]).relative_to(WORKDIR))
    return Command(_PROGRAMS[call.name], json.dumps(given).encode())


def _format_r2e_result(call: Call, result: ToolResult) -> ToolResult:
    """Prefix a tool result with the header that R2E-Gym's models were trained on."""
    has_code = call.name == _BASH.name and result.exit_code is not None
    code = f"Exit code: {result.exit_code}\n" if has_code else ""
    return replace(result, payload=f"{code}Execution output of [{call.name}]:\n{result.payload}")


def _usage(tools: tuple[Tool, ...]) -> str:
    listed = "; ".join(f"{tool.name} ({', '.join(tool.parameters)})" for tool in tools)
    form = "<function=NAME><parameter=KEY>VALUE</parameter></function>"
    return f"Call a tool in each turn, as {form}. The tools and their parameters are: {listed}."


_R2E_TOOLS: Final = (_FILE_EDITOR, _SEARCH, _BASH, _FINISH)
TOOL_SETS: Final = {
    "libra": ToolSet(
        offered=TOOLS,
        accepted=TOOLS,
        submit="submit",
        plain_usage=(
            "Call a tool in each turn: <shell>command</shell>, <test></test>, <submit></submit>, or "
            '<tool_call>{"name": "edit", "arguments": {"path": "...", "old": "...", "new": "..."}}</tool_call>.'
        ),
        plain_stops=(*closing_tags(TOOLS), "</tool_call>"),
        command=_libra_command,
    ),
    "r2e_gym": ToolSet(
        offered=_R2E_TOOLS,
        accepted=(_FILE_EDITOR, _SEARCH, _EITHER_BASH, _FINISH),
        submit=_FINISH.name,
        plain_usage=_usage(_R2E_TOOLS),
        plain_stops=("</function>", "</tool_call>"),
        command=_r2e_command,
        shown=_format_r2e_result,
        reminder=BadCall(INVALID, "each turn must call a tool; call finish when the repository is repaired"),
    ),
}
