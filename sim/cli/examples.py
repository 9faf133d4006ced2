"""The `copy` command, which copies an example job, and the listing of example jobs."""

import argparse
import re
import sys
from pathlib import Path
from typing import Final

import yaml

from libra.config.document import load_document
from libra.config.install_paths import ROOT
from libra.config.reading import locating
from libra.core.errors import UserError
from libra.system import atomic
from sim.cli.commands import FIRST_JOB

_IN_A_COMMAND = re.compile(r"(?<= )(?:examples|requirements)/\S+")
_INTRODUCTORY_EXAMPLES = {
    "tutorial": "The job of the tutorial, on a table of synthetic lengths; Qwen3-8B on 8 H100.",
    "coding_agent": "On-policy GRPO of a coding agent, with fitted lengths and tool times; Qwen3-8B on 8 H100.",
    "reasoning": "On-policy GRPO with long-tailed answers, to try a policy on; Qwen3-8B on 8 H100.",
    "quickstart_methods": "",
    "train/lookup_cpu": "",
    "train/lookup_gpu": "",
    "own_reward": "",
}
"""The examples to list first for new users, with fallback descriptions.

Adding a description to an example's file would make its config differ from that of its stored sweeps and
runs.
"""

MAIN_EXAMPLES: Final = {
    FIRST_JOB: "How much faster could a published recipe on 40 H100 be? (search)",
    "coding_agent": "What is the fastest setup for a small coding agent on 8 H100? (search)",
    "agent_tutorial": "How do I simulate my agent from a table of its turns? (copy, run)",
    "reasoning": "Does my policy speed up long-tailed answers? (sweep)",
    "quickstart_methods": "What do the planner, the router and the elastic pool each add? (sweep)",
    "train/lookup_cpu": "Does real training work here? (executor run; train/lookup_gpu on a GPU)",
    "own_reward": "How do I train on my own data and reward? (copy, executor run)",
}
"""The question that each example answers, and the command to use it with."""


def copy(args: argparse.Namespace) -> int:
    """Copy an example job and the files it references, keeping relative paths and never overwriting."""
    known = locating.shipped_experiments()
    example = locating.select(args.example.removesuffix(".yaml"), known)
    if example.is_relative_to(locating.EXAMPLES):
        root, folder = locating.EXAMPLES, args.out or locating.LOCAL
    else:
        root, folder = ROOT, args.out or Path()
    files = _files_of(example, root)
    if example == known["quickstart"]:  # Also copy the file that `sweep quickstart` runs.
        files.append(known["quickstart_methods"])
    targets = {source: folder / source.relative_to(root) for source in files}
    for source, target in targets.items():
        if target.exists() and target.read_bytes() != source.read_bytes():
            raise UserError(f"{target}: exists and differs from the example's file; give another --out")
    for source, target in targets.items():
        if not target.exists():
            target.parent.mkdir(parents=True, exist_ok=True)
            atomic.write_file(target, source.read_bytes())
        if source != example:
            print(f"also copied: {target}", file=sys.stderr)
    print(targets[example])
    return 0


def _files_of(example: Path, root: Path) -> list[Path]:
    """Return the example's file and all bundled files that it references, directly or indirectly.

    For an `experiment.yaml`, the other files in its folder are included too.
    """
    files = [example]
    if example.name == "experiment.yaml":
        own = sorted(example.parent.rglob("*"))
        files += [
            file for file in own if file.is_file() and file != example and "__pycache__" not in file.parts
        ]
    folders = [ROOT / name for name in ("experiments", "examples", "configs", "requirements")]
    for file in files:
        text = file.read_text(encoding="utf-8") if file.suffix == ".yaml" else ""
        values = [token.value for token in yaml.scan(text) if isinstance(token, yaml.ScalarToken)]
        paths = [(file.parent / value).resolve() for value in values if not any(map(str.isspace, value))]
        for named in [*paths, *(ROOT / path for path in _IN_A_COMMAND.findall(text))]:
            is_shipped = named.is_relative_to(root) and any(map(named.is_relative_to, folders))
            if named not in files and is_shipped and named.is_file():
                files.append(named)
    return files


def described_experiments() -> list[tuple[str, str]]:
    """Return each example job's name and one-line description, with the introductory ones first."""
    rows: list[tuple[str, str]] = []
    named = locating.named_experiments()
    for name, path in ({name: named[name] for name in _INTRODUCTORY_EXAMPLES} | named).items():
        try:
            description = str(
                load_document(path).tree.get("description") or _INTRODUCTORY_EXAMPLES.get(name, "")
            )
        except UserError as error:
            description = f"cannot be read: {error}"
        rows.append((name, description.strip().partition("\n")[0]))
    return rows


def own_experiments() -> list[tuple[str, str]]:
    """Return (name, description with its path) for each job in `experiments/` that is not a shipped example."""
    shipped = locating.shipped_experiments()
    local = locating.experiments_in(locating.LOCAL)
    return [(name, f"Your own, in {path}") for name, path in local.items() if name not in shipped]
