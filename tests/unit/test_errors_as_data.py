"""No message that a Python call can raise spells a flag as text, and no code reads the text of Libra's own errors."""

import ast
import dataclasses
import inspect
import re
import typing
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

import executor
import sim
from libra.config.executor.block import ExecutorConfig
from libra.config.schema import ExperimentConfig
from libra.system.slurm.config import SlurmConfig
from sim.backend.config import SimConfig

ROOT = Path(__file__).parents[2]
COMMANDS_ONLY = ("libra/system/command_line.py", 
    "sim/cli/", "sim/validation/", "sim/fleet/", "sim/results/report/", "executor/fleet/", "executor/testing/",
    "executor/cli/recording.py", "executor/cli/checking.py", "executor/cli/exporting.py", "executor/cli/fleet.py",
    "executor/tasks/agents/recorder.py", "executor/trainer/checkpoint_reader.py", "libra/job/sources/env",
    "sim/sweeps/workers/element.py", "executor/selftest/", "executor/cli/selftest.py",
)  # fmt: skip
"""No Python call raises the errors of these files."""
WITH_NOTES = (
    "sim/advice/",
    "libra/frameworks/shell_expansion.py",
    "executor/cli/",
    "sim/searches/report.py",
    "sim/results/explaining/sweep.py",
    "sim/sweeps/grid.py",
)
"""These also write notes, which may name flags."""
SPELLED = {
    "executor/startup/plan.py": "the same --seed",  # vLLM's
    "libra/config/document.py": "--set ",  # `apply_sets` reads the command line.
    "libra/job/findings/margins.py": "calibrate --run RUN --out",  # A result names this command.
}
READS_ANOTHER_PROGRAM = ("libra/system/slurm/", "executor/system/launchers/watchdog.py")
"""Slurm says why it refuses only in words."""
TESTS_TEXT = {"startswith", "endswith", "replace", "removeprefix", "removesuffix", "find", "index"}
SPLITS_TEXT = {"split", "rsplit", "partition", "rpartition"}


@cache
def sources() -> dict[str, ast.Module]:
    paths = [path for top in ("libra", "sim", "executor") for path in sorted((ROOT / top).rglob("*.py"))]
    return {path.relative_to(ROOT).as_posix(): ast.parse(path.read_text(encoding="utf-8")) for path in paths}


@cache
def own_errors() -> frozenset[str]:
    classes = [node for tree in sources().values() for node in ast.walk(tree) if type(node) is ast.ClassDef]
    names = {"UserError", "PolicyError"}
    while more := {each.name for each in classes if names & set(map(ast.unparse, each.bases))} - names:
        names |= more
    return frozenset(names)


def flags_of(*calls) -> re.Pattern[str]:
    names = {name.replace("_", "-") for call in calls for name in inspect.signature(call).parameters}
    return re.compile(rf"(?<![\w-])--({'|'.join(names)}|slurm|ray|launcher)(?![\w=-])")


def called(node: ast.AST) -> str:
    function = node.func if isinstance(node, ast.Call) else None
    return getattr(function, "id", "") or getattr(function, "attr", "")


def sentences(node: ast.AST, *, is_wanted: bool) -> Iterator[ast.Constant]:
    """Yield the texts of errors, and with `is_wanted` all others too, except docstrings and options' names."""
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    if is_docstring or called(node) in ("Option", "add_argument"):
        return
    if is_wanted and isinstance(node, ast.Constant) and " " in str(node.value):
        yield node
    is_wanted = is_wanted or isinstance(node, ast.Raise) or called(node) in own_errors()
    for child in ast.iter_child_nodes(node):
        yield from sentences(child, is_wanted=is_wanted)


def spelled_flags(name: str, tree: ast.AST, flags: re.Pattern[str]) -> list[str]:
    texts = sentences(tree, is_wanted=not name.startswith(WITH_NOTES))
    return [
        f"{name}:{each.lineno}"
        for each in texts
        if flags.search(str(each.value).replace(SPELLED.get(name, "\0"), ""))
    ]


def scopes_of_errors(tree: ast.AST) -> Iterator[tuple[ast.AST, str]]:
    """Yield each handler and function that has one of Libra's errors, with the name of that."""
    for node in ast.walk(tree):
        named = [(node.name, node.type)] if isinstance(node, ast.ExceptHandler) else []
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            named = [(each.arg, each.annotation) for each in node.args.args]
        for name, kind in named:
            if name and kind and own_errors().intersection(re.findall(r"\w+", ast.unparse(kind))):
                yield node, name


def operands(node: ast.AST) -> list[ast.expr]:
    """Return the texts that a node tests, splits or rewrites. Taking the first line is none of these."""
    match node:
        case ast.Compare(ops=[ast.In() | ast.NotIn()]):
            return node.comparators
        case ast.Call(ast.Attribute(ast.Name("re")), arguments):
            return arguments
        case ast.Call(ast.Attribute(text, method), arguments) if method in TESTS_TEXT | SPLITS_TEXT:
            return [] if [*map(ast.unparse, arguments)] == [repr("\n")] else [text]
    return []


def text_readers(name: str, tree: ast.AST) -> list[str]:
    found = []
    for scope, error in scopes_of_errors(tree):
        texts = {f"str({error})", f"{error}.args[0]", f"f'{{{error}}}'", f"{error}.worded()"}
        assignments = [node for node in ast.walk(scope) if isinstance(node, ast.Assign)]
        texts |= {ast.unparse(each.targets[0]) for each in assignments if ast.unparse(each.value) in texts}
        for node in ast.walk(scope):
            if any(ast.unparse(part) in texts for each in operands(node) for part in ast.walk(each)):
                found.append(f"{name}:{node.lineno}")
    return found


def flatteners(name: str, tree: ast.AST) -> list[str]:
    """Return where a caught UserError becomes text in another."""
    return [
        f"{name}:{node.lineno}"
        for scope, error in scopes_of_errors(tree)
        if isinstance(scope, ast.ExceptHandler) and ast.unparse(scope.type) == "UserError"
        for node in ast.walk(scope)
        if called(node) == "UserError"
        if re.search(rf"\{{{error}\}}|\bstr\({error}\)", ast.unparse(node))
    ]


def test_no_error_of_a_python_call_spells_a_flag_as_text():
    of_sim = (sim.run, sim.sweep, sim.search, sim.benchmark, sim.check_policy)
    of_executor = (executor.run, executor.train)
    flags = {
        "sim": flags_of(*of_sim, sim.advise),
        "executor": flags_of(*of_executor),
        "libra": flags_of(*of_sim, *of_executor),
    }
    found = [
        place
        for name, tree in sources().items()
        if not name.startswith(COMMANDS_ONLY)
        for place in spelled_flags(name, tree, flags[name.partition("/")[0]])
    ]
    assert not found, f"name the option as data, as in fix=('give another ', OUT): {found}"


def test_no_code_reads_the_text_of_an_error():
    files = {name: tree for name, tree in sources().items() if not name.startswith(READS_ANOTHER_PROGRAM)}
    found = [place for name, tree in files.items() for place in text_readers(name, tree)]
    assert not found, f"use the error's type, key, place or parts: {found}"


def test_no_wider_error_loses_the_data_of_its_cause():
    files = {name: tree for name, tree in sources().items() if not name.startswith(COMMANDS_ONLY)}
    found = [place for name, tree in files.items() for place in flatteners(name, tree)]
    assert not found, f"pass the error itself, as in UserError(error, place=...): {found}"


@pytest.mark.parametrize(
    ("guard", "statement"),
    [
        (text_readers, "ok = 'is finished' in str(error)"),
        (text_readers, "said = str(error); said.replace('a', 'b')"),
        (text_readers, "re.sub('a', 'b', f'{error}')"),
        (text_readers, "str(error).lower().split(ALSO)"),
        (flatteners, "raise UserError(f'cluster: {error}')"),
        (lambda *given: spelled_flags(*given, flags_of(sim.run)), "fix = 'give --fresh'"),
    ],
)
def test_the_guards_find_what_they_are_for(guard, statement):
    tree = ast.parse(f"try: pass\nexcept UserError as error: {statement}")
    assert guard("sim/new.py", tree) == ["sim/new.py:2"]


SECTIONS = (
    "executor|workload|sim|cost|trainer|heterogeneous_rollout|global_resource_planner|slurm|start_ahead"
)
ADVISED_KEY = re.compile(rf"\b(?:[Ss]et|[Rr]aise|[Ll]ower|with|or|and) ((?:{SECTIONS})(?:\.[a-z_0-9]+)+)")


def has_key(target, path):
    """Return whether a type, or one of its alternatives, has this key. A mapping takes any."""
    if not path or typing.get_origin(target) is dict:
        return True
    if dataclasses.is_dataclass(target):
        hints = typing.get_type_hints(target)
        return path[0] in hints and has_key(hints[path[0]], path[1:])
    return any(has_key(each, path) for each in typing.get_args(target))


def test_every_key_that_a_message_says_to_set_exists():
    blocks = {"executor": ExecutorConfig, "sim": SimConfig, "slurm": SlurmConfig}
    advised = {}
    for name, tree in sources().items():
        docstrings = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}
        for node in ast.walk(tree):
            if isinstance(node, ast.Constant) and isinstance(node.value, str) and id(node) not in docstrings:
                advised |= dict.fromkeys(ADVISED_KEY.findall(node.value), name)
            elif called(node) == "Key" and isinstance(node.args[0], ast.Constant):
                advised |= dict.fromkeys(ADVISED_KEY.findall(f"set {node.args[0].value}"), name)
    assert len(advised) > 50
    unknown = {}
    for key, name in advised.items():
        section, *path = key.split(".")
        if not (
            has_key(blocks[section], path)
            if section in blocks
            else has_key(ExperimentConfig, [section, *path])
        ):
            unknown[key] = name
    assert unknown.keys() == {"executor.run", "sim.rollouts"}, unknown  # a function, and a key of a fleet
