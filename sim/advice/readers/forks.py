"""Heuristics for how a forked RL framework's extra config keys and code change a job's sample and turn counts.

A fork's training loop is the trainer's `fit` method and the methods it calls. Nothing is executed and no condition
is evaluated, so no values are extracted.
"""

import ast
import re
import warnings
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.frameworks.dialect import SAMPLES
from libra.frameworks.files import is_file, read_text, roots_of
from libra.frameworks.job import UNLIMITED_TURNS, Framework, Job
from libra.frameworks.options import setting
from libra.frameworks.settings import ENTRY, Settings
from sim.advice.readers.accounting import OTHER_PURPOSE, is_foreign, suspects

_NON_TRAINING_METHODS: Final = r"(^|_)(val|eval|test|save|load|dump)"
_MAX_FILES: Final = 10
_STEP_LOOPS: Final = 2
"""The number of loops around a train step: one over epochs and one over batches."""

_TURNS: Final = r"[._-](max|n|num|total)[_-](\w+[_-])?turns?(_num)?$|turn[_-]limit$|hops$"
_CALLS: Final = r"max[_-][\w-]*(calls?|search(es)?)([_-](times|num|count))?$|(llm|tool)_calls|call[_-]limit$"
_STEPS: Final = r"rounds?(_num)?$|turns?$|(env|agent|rollout|tool).*max[_-](steps|iter\w*|interactions)$"
"""A regex for keys that limit turns only if the job has tools or an environment."""
_TOOLS: Final = (
    r"tools?|agents?|agentic|envs?(?![_-](vars?|variables))|environment|search|retriev\w+|sandbox|interact\w*|"
    r"multi[_-]?(turn|step)|mt(rl)?|actions?|obs|episodes?|tir|workflows?"
)
_AGENT: Final = rf"(^|[._/-])(?<!runtime_)({_TOOLS})([._/-]|$)"
_SWITCH: Final = (
    rf"(.*[.-])?((use|do|enable|activate|with)[_-]({_TOOLS})(?P<detail>_\w+)?|({_TOOLS})([._-]enabled?)?)"
)


@dataclass(slots=True)
class Loop:
    """The config keys and calls found in a training loop's source. Locations are `file:line`.

    Attributes:
        live: The config keys that the loop references.
        repeats: For each config key involved in duplicating prompts, where that happens.
        calls: The location of each function's first call, by name.
        generations: The locations of a step's rollout generation calls. A call in an inner loop appears
            twice.
    """

    live: set[str] = field(default_factory=set)
    repeats: dict[str, str] = field(default_factory=dict)
    calls: dict[str, str] = field(default_factory=dict)
    generations: list[str] = field(default_factory=list)


def parse_python(path: Path | None) -> ast.Module:
    """Parse a Python file, returning an empty module on failure."""
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(read_text(path) if path else "")
    except (UserError, SyntaxError, ValueError, RecursionError, MemoryError):
        return ast.Module([], [])


def _loop_of(program: Path | None, settings: Settings) -> Loop:
    """Find the config keys and calls in the program's training loop. The result is empty if no loop is found."""
    loop, conditional = Loop(), list[str]()
    keys = {key.rpartition(".")[2]: key for key in (*settings.release.base, *settings.entries)}
    added = {key for key in settings.entries.keys() - settings.asked if "." in key and settings.is_on(key)}

    def named(node: ast.AST) -> set[str]:
        return {keys[name] for name in re.findall(r"\w+", ast.unparse(node)) if name in keys}

    for place, node, outer in _training_nodes(program):
        call = ast.unparse(node.func) if isinstance(node, ast.Call) else ""
        loop.live |= named(node) if isinstance(node, ast.Attribute | ast.Constant) else set()
        if call:
            loop.calls.setdefault(call, place)
        if isinstance(node, ast.Assign) and re.search(r"\.repeat\(|\.rollout\.n\b", ast.unparse(node)):
            loop.repeats |= dict.fromkeys(named(node), place)
        if re.search(r"\..*\.generate_sequences\w*$", call):
            # A branch counts as taken if its condition references an unrecognized key that the job enables.
            is_taken = all(named(each.test) & added for each in outer if isinstance(each, ast.If))
            is_inner = sum(isinstance(each, ast.For | ast.While) for each in outer) > _STEP_LOOPS
            (loop.generations if is_taken else conditional).extend([place] * (1 + is_inner))
    loop.generations = loop.generations or conditional[:1]
    return loop


def _training_nodes(program: Path | None) -> Iterator[tuple[str, ast.AST, list[ast.AST]]]:
    """Yield (location, AST node, enclosing nodes) for the trainer's `fit`, `__init__` and their callees."""
    methods: dict[str, tuple[Path, ast.AST]] = {}
    for path in trainer_files(program):
        for owner in reversed(parse_python(path).body):  # Subclasses follow their bases, so overrides win.
            for each in owner.body if isinstance(owner, ast.ClassDef) else ():
                methods.setdefault(getattr(each, "name", ""), (path, each))
    first = methods.keys() & {"fit", "__init__"} if "fit" in methods else ()
    queue = [(*methods.pop(name), list[ast.AST]()) for name in sorted(first, reverse=True)]
    for path, node, outer in queue:
        yield f"{path}:{getattr(node, 'lineno', 0)}", node, outer
        queue += [(path, each, [*outer, node]) for each in ast.iter_child_nodes(node)]
        name = node.attr if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "self" else ""
        if name and name in methods and not re.search(_NON_TRAINING_METHODS, name):
            queue.append((*methods.pop(name), outer))


def trainer_files(program: Path | None) -> list[Path]:
    """Return the program's file and the files reached by following its imports of trainer classes."""
    paths = [program.resolve()] if program else []
    wanted: dict[Path, set[str]] = {}
    for path in paths:
        for node in ast.walk(parse_python(path)):
            if isinstance(node, ast.ImportFrom) and (file := _imported(node, path, wanted)):
                paths += [file] * (file not in paths and len(paths) < _MAX_FILES)
    return paths


def _imported(node: ast.ImportFrom, path: Path, wanted: dict[Path, set[str]]) -> Path | None:
    """Return the source file that a statement imports a trainer class from, or None.

    Args:
        wanted: The names imported from each file, updated in place.
    """
    names = {
        each.name
        for each in node.names
        if re.search(r"Trainer(?!Callback|State|Control)|^\*$", each.name)
        and (path.name != "__init__.py" or {each.asname or each.name} <= {"*", *wanted.get(path, ())})
    }
    if not names or (names == {"*"} and path.name != "__init__.py"):
        return None
    name = (node.module or "").replace(".", "/")
    roots = path.parents[node.level - 1 : node.level] if node.level else roots_of([path.parent])
    homes = (root / inner for root in roots for inner in ("", name.partition("/")[0], "src"))
    files = (home / each for home in homes for each in (f"{name}.py", Path(name, "__init__.py")))
    file = next(filter(is_file, files), None)
    if file is not None:
        wanted.setdefault(file, set()).update(wanted.get(path, ()) if "*" in names else names)
    return file


@dataclass(slots=True)
class Fork:
    """The inferred effects of a forked RL framework's extra config keys and code on a job.

    Attributes:
        roles: A map from "turns" or "calls" to the config key that limits a trajectory's turns or tool calls.
        doubts: Messages about unrecognized features that could make trajectories multi-turn.
    """

    roles: dict[str, str] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    doubts: list[str] = field(default_factory=list)


def fork_of(read: Settings, framework: Framework, job: Job, program: Path | None) -> Fork:
    """Infer how a fork's extra config keys and code change the job's turns and samples.

    Args:
        read: The settings that `job` was parsed from.
        program: The entry point's source file.
    """
    fork, loop = Fork(), _loop_of(program, read)
    both = replace(read, entries={**read.release.base, **read.entries}, asked=set(read.asked))
    unknown = suspects(both, framework)
    on, off = _switches(both, framework)
    limits = [key for key in unknown if _is_limit(key) and both.peek(key) != "1"]
    signs = list(_tool_use_signs(read, framework, program, loop))
    if off and not (on or signs):
        fork.warnings += [
            f"{read.place(key)}: {key} is taken to have no effect, since {off[0]} is false; if a trajectory takes "
            "several turns, give --mean-turns N"
            for key in limits
            if key in read and job.turns.most == 1
        ]
    else:
        signs += [
            f"{read.place(key)}: {key} is not understood"
            for key in unknown
            if key in read and re.search(_AGENT, key) and not _is_limit(key)
        ]
        if job.turns.most in (1, UNLIMITED_TURNS):
            _add_turns(fork, both, limits, read, has_tools=bool(signs or on) or job.turns.most != 1)
        fork.doubts = [*(f"{both.place(key)}: {key} is not understood" for key in limits), *signs]
    fork.warnings += _sample_count_warnings(both, framework, job, loop, unknown)
    if job.turns.most != 1 and loop.generations:  # The workers see only their own config section.
        fork.warnings += [
            f"{read.place(key)}: the training loop at {loop.generations[0]} does not read {key}; if that is for "
            "validation alone, give --mean-turns 1"
            for key in read.used
            if re.fullmatch(r"((data|trainer)\.)?max_turns", key) and key not in loop.live
        ]
    has_turns = job.turns.most != 1 or fork.roles.keys() & {"turns", "calls"}
    # A disaggregated trainer generates ahead, so several calls are expected there.
    if len(loop.generations) > 1 and job.deployment.colocated and not has_turns:
        fork.warnings.append(
            f"{loop.generations[-1]}: the trainer may generate more than once in a step, and once is modelled"
        )
    return fork


def _switches(both: Settings, framework: Framework) -> tuple[list[str], list[str]]:
    """Return the fork's config keys that enable tool use, and those that disable it.

    Turning off a mere detail, such as `use_tool_reward`, does not disable tools.
    """
    found = {
        key: match
        for key in list(both.entries)
        if (match := re.fullmatch(_SWITCH, key))
        and key not in both.asked
        and not re.search(f"{framework.DIALECT.harmless}|{OTHER_PURPOSE}", key)
    }
    return (
        [key for key in found if both.peek(key).lower() == "true"],
        [key for key, match in found.items() if both.peek(key).lower() == "false" and not match["detail"]],
    )


def _is_limit(key: str) -> bool:
    return bool(re.search(f"{_TURNS}|{_CALLS}|{_STEPS}", f".{key}"))


def _add_turns(fork: Fork, both: Settings, limits: list[str], read: Settings, *, has_tools: bool) -> None:
    """Guess from its name which config key of a modified RL framework (a fork) caps a trajectory's turns.

    Keys that the user set are preferred to keys left at their defaults, and turn limits to other limits. A clearly
    named key, such as `max_turns`, qualifies if the user set it or the job has tools. A vague key, such as
    `max_rounds`, needs both. If the preferred keys agree on one integer, the first is recorded in `fork`, with a
    warning.

    Args:
        both: The user's settings merged with the framework's defaults.
        limits: The candidate keys.
        read: Only the settings that the user gave.
    """
    for is_given in (True, False):
        for role, pattern in (("turns", _TURNS), ("calls", _CALLS), ("turns", _STEPS)):
            keys = [key for key in limits if (key in read) == is_given and re.search(pattern, f".{key}")]
            values = {both.peek(key) for key in keys}
            if keys and (has_tools + is_given > (pattern == _STEPS)):
                if len(values) == 1 and values.pop().isdecimal():
                    fork.roles[role] = keys[0]
                    fork.warnings.append(
                        f"{both.place(keys[0])}: {keys[0]} is taken by its name to limit a trajectory's "
                        f"{'tool calls' if role == 'calls' else 'turns'}, which share the limit on response tokens"
                    )
                return


def _sample_count_warnings(
    both: Settings, framework: Framework, job: Job, loop: Loop, unknown: list[str]
) -> list[str]:
    """Return warnings about unknown config keys that may multiply the samples per prompt.

    Raises:
        UserError: If a group-based algorithm has one sample per prompt, and an unknown key may hold the real
            number.
    """
    own = next(key for key, hint in framework.DIALECT.sizes.items() if hint == SAMPLES)
    counts = [
        key for key in unknown if key in loop.live and both.peek(key).isdecimal() and both.peek(key) != "1"
    ]
    if counts and job.n_samples == 1 and job.algorithm != "gae" and both.place(own) != "--set":
        raise both.error(
            counts[0], ("may give the samples of a prompt; give their number with ", setting(own))
        )
    return [
        f"{both.place(key)}: {key} is not modelled, and changes the number of samples in {loop.repeats[key]}"
        for key in unknown
        if key in loop.repeats and both.peek(key) != "1"
    ]


def _tool_use_signs(read: Settings, framework: Framework, program: Path | None, loop: Loop) -> Iterator[str]:
    """Yield a message for each sign that the job uses tools, other than unknown keys."""
    title = framework.DIALECT.title
    for key, values in framework.DIALECT.choices.items():
        if (value := read.setting(key)) and "$" not in value and not re.fullmatch(values, value):
            yield f"{read.place(key)}: {key}={value[:40]} is not {title}'s own"
    for name, place in loop.calls.items():
        if re.search("llm_loop$" if loop.generations else rf"{_AGENT}|loop$", name):
            yield f"{place}: the trainer generates with {name[:60]}"
    entry = read.peek(ENTRY)
    if is_foreign(read, framework):
        if program is None or any(re.search(_AGENT, each) for each in (entry, *_imports(program))):
            why = "may use tools" if program else "was not found"
            yield f"{read.place(ENTRY)}: {entry[:60]} is not {title}'s own program and {why}"
    # Such a framework is a library that the user's program imports.
    elif program and framework.DIALECT.batch_per_gpu:
        for name in [each for each in _imports(program) if re.search(_AGENT, each)][:1]:
            yield f"{read.place(ENTRY)}: {entry[:60]} imports {name[:60]}"


def _imports(program: Path) -> Iterator[str]:
    """Yield the modules and names in a program's `from` imports in snake case, skipping reward modules."""
    for node in ast.walk(parse_python(program)):
        if isinstance(node, ast.ImportFrom) and "reward" not in (node.module or ""):
            for name in (node.module or "", *(each.name for each in node.names)):
                yield re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()
