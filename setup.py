"""Adds `libra/_build/` to a wheel: the examples, the manual and the commit. All metadata is in pyproject.toml.

With `LIBRA_COMPILED_WHEEL=1` it adds the build of `make compiled` too, and the wheel is for this platform only.
"""

import json
import os
import runpy
import shutil
import subprocess
from pathlib import Path

from setuptools import Distribution, setup
from setuptools.command.build_py import build_py

ROOT = Path(__file__).resolve().parent
IS_COMPILED = os.environ.get("LIBRA_COMPILED_WHEEL") == "1"  # noqa: TID251


def git(*arguments: str) -> str:
    """Return git's output, or an empty string outside a checkout."""
    if not (ROOT / ".git").exists() or shutil.which("git") is None:
        return ""
    return subprocess.run(["git", "-C", ROOT, *arguments], capture_output=True, text=True).stdout.strip()


def add_compiled(folder: Path) -> None:
    """Copy the compiled modules, whose record then names only files that the wheel has."""
    compiled = runpy.run_path(str(ROOT / "libra" / "system" / "compiled.py"))
    if not compiled["in_use"]:
        raise SystemExit(compiled["notice"]() or "nothing is compiled; run `make compiled` first")
    shutil.copytree(compiled["BUILD"], folder)
    record = json.loads((folder / compiled["RECORD"]).read_bytes())
    record["sources"].pop("tools/compiling.py", None)
    (folder / compiled["RECORD"]).write_text(json.dumps(record) + "\n", encoding="utf-8")


class MaybeCompiled(Distribution):
    """A wheel with compiled modules gets the tags of its Python and platform."""

    def has_ext_modules(self) -> bool:
        return IS_COMPILED


class BuildWithExamples(build_py):
    """An editable install needs neither, since it reads the checkout."""

    def run(self) -> None:
        super().run()
        if self.editable_mode:
            return
        folder = Path(self.build_lib) / "libra" / "_build"
        shutil.rmtree(folder, ignore_errors=True)
        for name in ("experiments", "examples", "configs", "requirements", "docs"):
            shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__", "*.png"))
        changes = git("status", "--porcelain", "--", "libra", "sim", "executor")
        state = {"commit": git("rev-parse", "HEAD"), "dirty": bool(changes)}
        (folder / "commit.json").write_text(json.dumps(state) + "\n", encoding="utf-8")
        if IS_COMPILED:
            add_compiled(folder / "compiled")


setup(cmdclass={"build_py": BuildWithExamples}, distclass=MaybeCompiled)
