"""Runs the examples of the manual as a reader does, for the tests and for the manual's plots.

A block with a `title` is saved as that file. Other `bash` and `python` blocks are run.
"""

import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[1]
_BLOCK: Final = re.compile(r'^```(\w+)(?: title="(.*?)")?\n(.*?)^```', re.MULTILINE | re.DOTALL)


class Block(NamedTuple):
    """A fenced block of a page."""

    language: str
    title: str
    text: str


def section(page: str, heading: str | None = None) -> list[Block]:
    """Return the blocks of the section whose heading begins so, or those before the page's first section."""
    opening, *others = re.split(r"^## ", (ROOT / page).read_text(encoding="utf-8"), flags=re.MULTILINE)
    (text,) = [opening] if heading is None else [each for each in others if each.startswith(heading)]
    return [Block(*each) for each in _BLOCK.findall(text)]


def follow(blocks: list[Block], folder: Path) -> str:
    """Save and run the blocks in `folder`, and return what they printed. Raises RuntimeError if one fails."""
    printed: list[str] = []
    for language, title, text in blocks:
        if title:
            (folder / title).write_text(text, encoding="utf-8")
        elif language == "bash":
            printed.append(_run(text, folder))
        elif language == "python":
            (folder / "example.py").write_text(text, encoding="utf-8")
            printed.append(_run("python example.py", folder))
    return "".join(printed)


def missing_output(blocks: list[Block], printed: str) -> list[str]:
    """Return the `text` blocks, which show output, that are not in `printed`. Line breaks and spacing may differ."""
    squeezed = " ".join(printed.split())
    return [
        each.text
        for each in blocks
        if each.language == "text" and " ".join(each.text.split()) not in squeezed
    ]


def _run(commands: str, folder: Path) -> str:
    """Run shell commands with this interpreter's `python` and `libra`, on this checkout's code."""
    programs, code = shlex.quote(str(Path(sys.executable).parent)), shlex.quote(str(ROOT))
    script = f'export PATH={programs}:"$PATH" PYTHONPATH={code}${{PYTHONPATH:+:$PYTHONPATH}}\n{commands}'
    done = subprocess.run(["bash", "-ec", script], cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{commands}\n{done.stdout}{done.stderr}")
    return done.stdout + done.stderr
