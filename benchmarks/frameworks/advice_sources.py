"""Extracts the settings of the runs in `benchmarks/data/advice_runs.yaml` with the readers of `libra advise`.

    python -m benchmarks.frameworks.advice_sources DIR [--write]

DIR/OWNER/NAME are clones of the sources' repositories. Each file is read at its commit, among its neighbours, and its
digest and settings are compared with the stored ones, or with --write replace them. Every run must then be the same
job whether it is read from the clone or from what is stored.
"""

import argparse
import hashlib
import io
import re
import shlex
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final

import yaml

from libra.frameworks.job import Job
from libra.frameworks.settings import ENTRY, Settings
from sim.advice.readers.source import Source
from sim.advice.request import Request, read_inputs

DATA: Final = Path(__file__).parents[1] / "data" / "advice_runs.yaml"
STAGES: Final = ("step", "generation", "log-probs", "reference", "update", "critic")
_INHERITED: Final = ("file", "program", "version", "gpu", "tokens", "turns")
_PROGRAMS: Final = {"verl": "verl.trainer.main_ppo", "nemo_rl": "run_grpo.py"}
_NOT_TIMED: Final = ("model", "learning", "objective", "assumptions", "switches", "fixed", "total_steps")
"""Fields of a job that no prediction of its step depends on. The model is compared by its folder's name."""
_NEIGHBOURS: Final = (".sh", ".yaml", ".py", "version")
_UNKNOWN: Final = re.compile(r"\$\{?\w+\}?|\$\([^()]*\)")


@dataclass(frozen=True, slots=True)
class Run:
    """One published run. file: its key in the source's `files`; empty if the settings are typed.

    overrides: published values that differ from the file's. tokens: mean prompt and response.
    """

    name: str
    source: str
    file: str
    program: str
    settings: dict[str, str]
    overrides: dict[str, str]
    version: str | None
    gpu: str | dict[str, Any]
    tokens: tuple[float | None, float]
    turns: float | None
    measured_s: dict[str, float]
    fits: bool

    def request(self, folder: Path) -> Request:
        """Write the run as a script, and return the request for advice on it."""
        script, gpu = folder / "run.sh", self.gpu
        words = [
            shlex.quote(f"{key}={value}" if value or key[0] != "-" else key)
            for key, value in (self.settings | self.overrides).items()
        ]
        script.write_text(
            f"python3 {'' if self.program.endswith('.py') else '-m '}{self.program} {' '.join(words)}\n"
        )
        if not isinstance(gpu, str):
            (folder / "gpu.yaml").write_text(yaml.safe_dump(gpu))
            gpu = str(folder / "gpu.yaml")
        return Request(
            script,
            gpu,
            mean_prompt_tokens=self.tokens[0],
            mean_response_tokens=self.tokens[1],
            mean_turns=self.turns,
            framework_version=self.version,
        )


def _expanded(words: list[str], names: dict[str, str]) -> Iterator[tuple[str, str]]:
    for name, _, value in (word.partition("=") for word in words):
        keys = names.get(name, name).split()
        for key, each in zip(keys, value.split(",") if len(keys) > 1 else [value], strict=False):
            yield re.sub(r"^[ARM](?=[.])", lambda match: names[match[0]], key), each


def runs_of(source: dict[str, Any], data: dict[str, Any]) -> Iterator[Run]:
    """Yield the runs of one of the data's sources."""
    for name, run in source["runs"].items():
        line = [run]
        while "like" in line[0]:
            line.insert(0, source["runs"][line[0]["like"]])
        facts = {key: each[key] for each in (source, *line) for key in _INHERITED if key in each}
        read = source["files"][facts["file"]].get("read", {}) if "file" in facts else {}
        yield Run(
            name,
            source["name"],
            facts.get("file", ""),
            read.get("program") or facts.get("program", ""),
            dict(_expanded(shlex.split(read.get("settings", "")), data["names"])),
            dict(_expanded([word for each in line for word in each.get("set", "").split()], data["names"])),
            read.get("version") or facts.get("version"),
            data["gpus"].get(facts["gpu"], facts["gpu"]),
            tuple(facts["tokens"]),
            facts.get("turns"),
            {stage: seconds for stage, seconds in zip(STAGES, run.get("s", ()), strict=False) if seconds},
            run.get("fits", True),
        )


def _checked_out(clones: Path, file: dict[str, Any], folder: Path) -> tuple[Path, str]:
    """Unpack a file with the scripts and configurations of its commit, and return its path and digest."""

    def git(*words: str) -> bytes:
        command = ["git", "-C", str(clones / file["repository"]), *words]
        return subprocess.run(command, capture_output=True, check=True).stdout

    root = folder / file["repository"] / file["commit"]
    if not root.exists():
        names = git("ls-tree", "-r", "-z", "--name-only", file["commit"]).decode().split("\0")
        kinds = [f"*{end}" for end in _NEIGHBOURS if any(name.endswith(end) for name in names)]
        (root / ".git").mkdir(parents=True)
        if kinds:
            with tarfile.open(fileobj=io.BytesIO(git("archive", file["commit"], *kinds))) as archive:
                archive.extractall(root, [each for each in archive if each.isfile()], filter="data")
    content, path = git("show", f"{file['commit']}:{file['path']}"), root / file["path"]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)
    if "lines" in file:  # a command inside another file
        first, last = file["lines"]
        (path := path.with_name("excerpt.sh")).write_bytes(
            b"".join(content.splitlines(True)[first - 1 : last])
        )
    return path, hashlib.sha256(content).hexdigest()


def _source_of(request: Request) -> Source:
    source = read_inputs(request).source
    assert source is not None
    return source


def _shortened(key: str, text: str) -> str:
    """Return a setting without the author's folders, and with the shortest name of its key."""
    if not re.fullmatch(r"[\w.-]+/[\w.-]+", text):  # a hub's name stays
        text = _UNKNOWN.sub("", text.partition("/snapshots/")[0].rstrip("/").rpartition("/")[2])
    for short, long in (("R", "actor_rollout_ref.rollout"), ("M", "actor_rollout_ref.actor.megatron")):
        key = key.replace(f"{long}.", f"{short}.")
    return shlex.quote(f"{key.replace('actor_rollout_ref.', 'A.')}={text}")


def _extracted(source: Source, runs: list[Run]) -> dict[str, str]:
    """Return the settings that the reader asks for in these runs, and those that it lists as not modelled."""
    framework, own = source.framework, source.settings.changed({})
    keys: set[str] = set()
    for run in runs:
        framework.read(read := own.changed(run.overrides))
        keys |= read.asked
    patterns = "|".join(framework.NOT_MODELLED.values())
    keys |= {key for key in own.entries if own.is_on(key) and re.search(patterns, f"{key}={own.peek(key)}")}
    following = {
        key for key, entry in own.release.base.items() if key not in own and "${" in entry.value.text
    }
    values = {key: own.setting(key) for key in sorted(keys - following - {ENTRY, "defaults"})}
    kept = {key: text for key, text in values.items() if text or (key in own and key.startswith("--"))}
    words = [_shortened(key, text) for key, text in kept.items() if not _is_untimed(key)]
    program = own.peek(ENTRY).rpartition("/")[2] or _PROGRAMS[framework.NAME]
    found = {"program": program, "settings": " ".join(words)}
    if framework.NAME == "verl":
        found["version"] = "{}.{}".format(*own.release.version)
    return found


def _is_untimed(key: str) -> bool:
    return bool(re.search(r"_files$|data_path$|prompt-data$|[.-]lr$|clip|temperature$|--config-", key))


def _timed(source: Source, settings: Settings) -> dict[str, object]:
    job = source.framework.read(settings)
    return {each.name: getattr(job, each.name) for each in fields(Job) if each.name not in _NOT_TIMED}


def _differences(source: dict[str, Any], data: dict[str, Any], clones: Path, folder: Path) -> Iterator[str]:
    """Read a source's files into `source`, and name the runs that are then stored as other jobs than they are."""
    for key, file in source.get("files", {}).items():
        path, digest = _checked_out(clones, source | file, folder)
        own = _source_of(
            Request(
                path,
                mean_response_tokens=1,
                sets=file.get("variables", {}),
                framework_version=source.get("version"),
            )
        )
        runs = [run for run in runs_of(source, data) if run.file == key]
        file["read"] = {"sha256": digest, **_extracted(own, runs)}
        for run in (run for run in runs_of(source, data) if run.file == key):
            stored = _source_of(run.request(folder))
            real, kept = _timed(own, own.settings.changed(run.overrides)), _timed(stored, stored.settings)
            yield from (
                f"{run.name}: {name} is {real[name]}, not {kept[name]}"
                for name in real
                if real[name] != kept[name]
            )


class _Dumper(yaml.SafeDumper):
    """Folds long texts."""

    def represent_str(self, data: str) -> yaml.ScalarNode:
        return self.represent_scalar(
            "tag:yaml.org,2002:str", data, style=">" if len(data) > 110 and " " in data else None
        )


_Dumper.add_representer(str, _Dumper.represent_str)


def main() -> int:
    """Return 1 if a file differs from what is stored of it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("clones", type=Path, metavar="DIR")
    parser.add_argument("--write", action="store_true")
    args, text = parser.parse_args(), DATA.read_text()
    stored, data, problems = yaml.safe_load(text), yaml.safe_load(text), list[str]()
    with tempfile.TemporaryDirectory() as folder:
        for source, before in zip(data["sources"], stored["sources"], strict=True):
            problems += _differences(source, data, args.clones, Path(folder))
            changed = [key for key, file in source.get("files", {}).items() if file != before["files"][key]]
            problems += [f"{source['name']}: {key} reads otherwise" for key in changed if not args.write]
    if args.write:
        header = "".join(line for line in text.splitlines(True) if line.startswith("#"))
        body = yaml.dump(data, Dumper=_Dumper, sort_keys=False, default_flow_style=None, width=120)
        DATA.write_text(header + body)
    print(
        "\n".join(problems)
        or f"{sum(len(each.get('files', ())) for each in data['sources'])} files read as stored"
    )
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
