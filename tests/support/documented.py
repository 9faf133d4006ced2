"""What the user docs show, and which of a release's documented names this tree breaks.

At a release, run `python -m tests.support.documented` to record its names, and empty `intended_breaks.txt`.
Defaults, results and HTTP routes are not recorded.
"""

import argparse
import importlib.util
import inspect
import json
import pkgutil
import re
from contextlib import suppress
from enum import EnumType
from pathlib import Path

from libra.config.reading.locating import shipped_experiments
from tests.support.parsers import commands_of, parser_of
from tools.key_tables import key_rows

ROOT = Path(__file__).parents[2]
RECORD = ROOT / "tests/fixtures/documented.json"
REFERENCE = ROOT / "docs/reference"
_OURS = r"(?:libra|sim|executor|benchmarks)"
_PLUG_INS = "executor.engines.vllm_plugins."
"""Importing these modules needs vLLM, so only their files are looked for."""


def _user_docs():
    """Return the README, the manual, the examples and the notebooks, without the upgrade notes and the API page."""
    files = {ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.py")}
    files |= {*ROOT.glob("examples/**/*.yaml")}
    texts = [file.read_text("utf-8") for file in files - {REFERENCE / "upgrading.md", REFERENCE / "api.md"}]
    for notebook in ROOT.glob("notebooks/*.ipynb"):
        texts += ["".join(cell["source"]) for cell in json.loads(notebook.read_bytes())["cells"]]
    return "\n".join(texts)


def _python_names(docs):
    """Yield the dotted names that the docs spell out or import, and those of the API page with their members."""
    introduction, *sections = (REFERENCE / "api.md").read_text("utf-8").split("\n### ")
    yield from re.findall(rf"(?<![\w./-]){_OURS}(?:\.[A-Za-z]\w*)+", docs + introduction)
    for module, names in re.findall(rf"from ({_OURS}[\w.]*) import (\([^)]*\)|[\w, ]+)", docs):
        yield from (f"{module}.{name}" for name in re.findall(r"\w+", names))
    for section in sections:
        yield (name := section.split("`")[1])
        for line in re.findall(r"^(?:#### |\*\*Members:).*", section, re.MULTILINE):
            yield from (f"{name}.{member}" for member in re.findall(r"`(\w+)`", line))
    yield from (f"libra.api.{name}" for name in importlib.import_module("libra.api").__all__)


def parameters_of(name):
    """Return a Python name's parameters as words, in which `a=` is optional and `*a` is keyword-only.

    Raises:
        LookupError: If the name does not exist.
    """
    try:
        if name.startswith(_PLUG_INS):
            module, _, member = name.removeprefix(_PLUG_INS).partition(".")
            spec = importlib.util.find_spec(_PLUG_INS + module)
            if spec is None or (member and f"class {member}" not in Path(spec.origin).read_text("utf-8")):
                raise LookupError(name)
            return ""
        found = pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        raise LookupError(name) from None
    if isinstance(found, EnumType):  # Its parameters are Python's, and differ between versions.
        return ""
    with suppress(TypeError, ValueError):  # It is not callable, or is built in.
        return " ".join(
            "*" * (each.kind is each.KEYWORD_ONLY) + each.name + "=" * (each.default is not each.empty)
            for each in inspect.signature(found).parameters.values()
            if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        )
    return ""


def _commands():
    parsers = {"libra record": parser_of("record", [])}
    for program in ("sim", "executor"):
        for name in commands_of(parser_of(program, ["--help"])):
            parsers[f"{program} {name}"] = commands_of(parser_of(program, [name]))[name]
    for command, parser in parsers.items():
        yield command
        for flag, action in parser._option_string_actions.items():
            if action.dest != "help" and action.help != argparse.SUPPRESS:
                yield f"{command} {flag}"


def _keys():
    """Yield the keys of the generated reference pages, which another test holds equal to the code."""
    for page, prefix in (("configuration", ""), ("executor", ""), ("fleet", "fleet: ")):
        generated = (REFERENCE / f"{page}.md").read_text("utf-8").partition("<!-- below:")[2]
        yield from (prefix + key for key in key_rows(generated.splitlines()))


def _variables():
    yield from re.findall(r"^\| `([A-Z][A-Z0-9_]+)`", (REFERENCE / "environment.md").read_text("utf-8"), re.M)
    for package in ("libra", "sim", "executor"):
        for file in (ROOT / package).rglob("*.py"):
            yield from re.findall(r'"(LIBRA_[A-Z0-9_]+)"', file.read_text("utf-8"))


def _programs():
    for package in ("libra", "sim", "executor", "benchmarks"):
        for file in (ROOT / package).rglob("*.py"):
            module = ".".join(file.relative_to(ROOT).with_suffix("").parts)
            yield f"python -m {module.removesuffix('.__main__')}"


def _offered():
    """Return everything but Python names that this tree has, by kind."""
    return {
        "commands": set(_commands()),
        "keys": set(_keys()),
        "variables": set(_variables()),
        "programs": set(_programs()),
        "experiments": set(shipped_experiments()),
    }


def shown():
    """Return what this tree's user docs and `--help` show, by kind."""
    docs, offered = _user_docs(), _offered()
    words = {
        *re.findall(r"[\w/]+", docs.replace("experiments/", "")),
        *re.findall(r"python -m [\w.]*\w", docs),
    }
    for kind in ("variables", "programs", "experiments"):
        offered[kind] &= words
    names = {}
    for name in sorted(set(_python_names(docs))):
        is_key = any(f"{key}.".startswith(f"{name}.") for key in offered["keys"])
        if not is_key and f"python -m {name}" not in offered["programs"]:
            with suppress(LookupError):  # Such as a file's name, or an attribute of a variable called `sim`.
                names[name] = parameters_of(name)
    return {"python": names} | {kind: sorted(each) for kind, each in offered.items()}


def changed_parameters(before, now):
    """Say why a call that suited the parameters `before` may not suit those of `now`, or return ""."""
    old, new = ({word.strip("*="): word for word in words.split()} for words in (before, now))
    optional = {name for name, word in new.items() if word.endswith("=")}
    required = {name for name, word in old.items() if not word.endswith("=")}
    if lost := sorted(old.keys() - new.keys()):
        return f"lost {', '.join(lost)}"
    if added := [name for name in new if name not in optional | required]:
        return f"now requires {', '.join(added)}"
    for place, (name, word) in enumerate(old.items()):
        if not word.startswith("*") and ([*new][place] != name or new[name].startswith("*")):
            return "moved a positional parameter"
    return ""


def breaks(released):
    """Yield a line for each name in a release's `shown()` that this tree lacks or has changed."""
    for name, before in released["python"].items():
        try:
            if change := changed_parameters(before, parameters_of(name)):
                yield f"{name} {change}"
        except LookupError:
            yield f"{name} is gone"
    for kind, offered in _offered().items():
        yield from (f"{name} is gone" for name in released[kind] if name not in offered)


if __name__ == "__main__":
    RECORD.write_text(json.dumps(shown(), indent=0) + "\n", "utf-8")
