"""The self-test's results table and the diagnostic archive that users send to the maintainers.

User-supplied values are redacted from the archive, unless they are known to be harmless. Secrets cannot be
recognized by their appearance. So every word of the free-form cluster settings, and every environment variable's
value, is removed wherever it appears, unless a rule here allows it. The Slurm prologue and its output are omitted
entirely.
"""

import io
import json
import os
import re
import shlex
import shutil
import tarfile
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

import yaml

from executor.selftest.site import Site
from executor.storage.run_folder import SOURCES
from libra.config.reading.tree import Document
from libra.config.unchecked import value_at
from libra.record.host import git_state
from libra.record.manifest import package_versions
from libra.system import atomic
from libra.system.secrets import REMOVED, SHORTEST_SECRET, is_distinctive, secrets_in, without_secrets
from libra.system.version import __version__

ARCHIVE: Final = "selftest.tar.gz"
COSTS: Final = "costs.yaml"
LINKS: Final = "links.json"
LOGS: Final = "checks"
CACHES: Final = "caches"
_ROWS: Final = "results.json"
_TEXT: Final = frozenset({".log", ".json", ".jsonl", ".yaml", ".sbatch"})
_NETWORK_VARIABLES: Final = ("NCCL_", "GLOO_", "UCX_", "FI_")
WHAT_REMAINS: Final = (
    "It has versions, logs, host names, addresses, paths, your user name, and your Slurm account and partition. It "
    "leaves out the prologue and its output. Of variables, options, arguments and URLs, it keeps only what is "
    "known to be harmless."
)

JOB_BEGINS: Final = "the checks begin"
"""The self-test's first line in the Slurm job's log. Everything before it is prologue output."""

_VARIABLES: Final = re.compile(
    r"(SLURM|SLURMD|SBATCH|NCCL|GLOO|UCX|FI|CUDA|NVIDIA|OMP|MKL|TORCH|PYTORCH|LC|XDG|LMOD|CONDA)_\w+"
    r"|HF_HUB_OFFLINE|HOSTNAME|USER|LOGNAME|SHELL|TERM|LANG|TZ|LOADEDMODULES|\w*PATH"
)
_COMMANDS: Final = re.compile(
    r"(module|ml|ulimit|umask|unset|(conda|mamba|micromamba) activate)\b[\w ./+-]*|set [+-][a-z]+( pipefail)?"
)
_OPTIONS: Final = re.compile(
    r"--(gres|gpus[\w-]*|mem[\w-]*|cpus[\w-]*|ntasks[\w-]*|nodes|nodelist|exclude|partition|account|qos|time"
    r"|constraint|reservation|network|clusters|exclusive|hint|switches|distributed-executor-backend"
    r"|moe-backend)"
)
"""The sbatch and vLLM options whose values are not redacted."""
_FLAG: Final = re.compile(r"--[a-z][a-z_-]*|-[a-zA-Z]")
_NAME: Final = re.compile(r"[A-Za-z_]\w*")
_PROGRAMS: Final = (
    "export",
    "source",
    ".",
    "cd",
    "env",
    "apptainer",
    "singularity",
    "enroot",
    "docker",
    "podman",
)
_URL: Final = re.compile(r"(\b[a-z][a-z\d+.-]*://)(?:[^/\s\"']*@)?([\w.\[\]:-]*)([^\s\"'\\]*)", re.I)
_SECRET_PART: Final = re.compile(
    r"KEY|TOKEN|JWT|SECRET|PASS|CREDENTIAL|COOKIE|BEARER|(^|_)(PWD|AUTH\w*|SIG)($|_)", re.I
)
_LEFT_OUT: Final = "(the prologue is left out)"
_SCRIPT: Final = re.compile(r"(?ms)^(set -eo pipefail\n).*\n(?=exec )")
"""Matches a batch script's prologue, which precedes the final `exec` line."""


class Row(NamedTuple):
    """The result of one check. `word` is its status: ok, warning, skipped or failed."""

    check: str
    word: str
    found: str
    seconds: float = 0.0

    def __str__(self) -> str:
        return f"{self.check:13}  {self.word:7}  {self.seconds:4.0f} s  {self.found}"


def table(rows: Sequence[Row]) -> str:
    """Format the results with one line per check, followed by the totals."""
    counts = ", ".join(f"{count} {word}" for word, count in Counter(row.word for row in rows).items())
    return "\n".join([*map(str, rows), "", f"{counts}, in {sum(row.seconds for row in rows):.0f} s"])


def store_rows(folder: Path, rows: Sequence[Row]) -> None:
    """Save the results so far, ignoring write errors so that a full disk does not stop the checks."""
    with suppress(OSError):
        atomic.write_file(folder / _ROWS, json.dumps([row._asdict() for row in rows], indent=1))


def stored_rows(folder: Path) -> list[Row]:
    """Load the results saved by `store_rows`, or return an empty list."""
    with suppress(OSError):
        return [Row(**each) for each in json.loads((folder / _ROWS).read_bytes())]
    return []


def write_archive(folder: Path, rows: Sequence[Row], site: Site) -> None:
    """Write a redacted archive of the results, versions, settings and logs. Raises OSError on failure."""
    shutil.rmtree(folder / CACHES, ignore_errors=True)
    texts = {"table.txt": table(rows) + "\n", "versions.json": json.dumps(_versions(), indent=1)}
    for path in sorted(folder.rglob("*")):
        if path.suffix in _TEXT and path.is_file() and not path.name.startswith("tokenizer"):
            texts[str(path.relative_to(folder))] = path.read_text(encoding="utf-8", errors="replace")
    redactor, packed = Redactor(site.document), io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        for name, text in texts.items():
            content = redactor.file(name, text).encode()
            member = tarfile.TarInfo(f"selftest/{name}")
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    atomic.write_file(folder / ARCHIVE, packed.getvalue())


def _versions() -> dict[str, object]:
    commit, is_dirty = git_state(SOURCES)
    network = {name: value for name, value in os.environ.items() if name.startswith(_NETWORK_VARIABLES)}
    return {
        "libra": __version__,
        "commit": commit,
        "has_changes": is_dirty,
        "packages": package_versions(),
        "network_variables": network,
    }


class Redactor:
    """Removes potential secrets in the cluster settings and environment from self-test files."""

    def __init__(self, site: Document) -> None:
        self._whole: dict[str, str] = {}
        self._words = set(filter(is_distinctive, secrets_in(site.tree)))
        slurm = site.section(("slurm",)).tree
        for line in slurm.get("prologue") or ():
            if not _COMMANDS.fullmatch(line.strip()):  # Other logs may repeat the words of this line.
                list(self._arguments(_split(line)))
        for option in slurm.get("options") or ():
            self._whole[option] = " ".join(self._arguments(_split(option)))
        for key in ("slurm.container", "executor.engines.extra_args"):
            words: list[str] = [str(each) for each in value_at(site, key) or ()]
            self._whole |= dict(zip(words, self._arguments(words), strict=True))
        for name, value in os.environ.items():
            if len(value) >= SHORTEST_SECRET and not _is_harmless_variable(name):
                self._add_secret(value, shortest=SHORTEST_SECRET)
        self._whole = {text: shown for text, shown in self._whole.items() if text != shown}

    def file(self, name: str, text: str) -> str:
        """Return a file's text with secrets redacted.

        JSON and YAML are parsed first, because they may escape a secret or wrap it across lines.
        """
        with suppress(ValueError, yaml.YAMLError):
            if name.endswith(".json"):
                return json.dumps(self._tree(json.loads(text)), indent=1)
            if name.endswith(".yaml"):
                return yaml.safe_dump(self._tree(yaml.safe_load(text)), allow_unicode=True)
        if re.fullmatch(r"logs/slurm-.*\.log", name):
            text = _without_prologue_output(text)
        elif name.endswith(".sbatch"):
            text = _SCRIPT.sub(rf"\1# {_LEFT_OUT}\n", text)
        return self._text(text)

    def _tree(self, value: Any) -> Any:
        if isinstance(value, dict):
            items = cast(Mapping[Any, Any], value).items()
            return {
                key: [_LEFT_OUT] if key == "prologue" and each else self._tree(each) for key, each in items
            }
        if isinstance(value, list):
            return [self._tree(each) for each in cast(list[Any], value)]
        return self._text(self._whole.get(value, value)) if isinstance(value, str) else value

    def _text(self, text: str) -> str:
        for whole, shown in self._whole.items():
            if len(whole) >= SHORTEST_SECRET:
                text = text.replace(whole, shown)
        text = _URL.sub(lambda url: url[1] + url[2] + f"/{REMOVED}" * bool(url[3].strip("/,.;)")), text)
        return without_secrets(text, also=self._words)

    def _arguments(self, words: Sequence[str]) -> Iterator[str]:
        """Yield each command-line word, redacted if necessary, and record the secrets found."""
        for before, word in zip(["", *words], words, strict=False):
            name, equals, value = word.partition("=")
            is_named = bool(equals and (_FLAG.fullmatch(name) or _NAME.fullmatch(name)) and value.strip("="))
            is_cleared = _OPTIONS.fullmatch(name if is_named else before) or (
                is_named and _is_harmless_variable(name)
            )
            if (
                is_cleared
                or word in _PROGRAMS
                or _FLAG.fullmatch(word)
                or _is_path(value if is_named else word)
            ):
                yield word
            else:
                self._add_secret(value if is_named else word, shortest=4)
                yield f"{name}={REMOVED}" if is_named else REMOVED

    def _add_secret(self, value: str, shortest: int) -> None:
        """Record a value as secret, and also each word in it, which a program may print separately.

        Existing paths, short lowercase words and values shorter than `shortest` are skipped.
        """
        if _is_path(value):
            return
        parts = [] if "://" in value else re.split(r"""[\s:=,;@&"'{}()\[\]]+""", value)
        for word in (
            value,
            *parts,
            *(each for url in _URL.findall(value) for each in re.split(r"\W", url[2])),
        ):
            is_plain = word.isalpha() and word.islower() and len(word) < SHORTEST_SECRET
            if len(word) >= (shortest if word == value else SHORTEST_SECRET) and not (
                is_plain or _is_path(word)
            ):
                self._words.add(word)


def _is_harmless_variable(name: str) -> bool:
    return bool(_VARIABLES.fullmatch(name)) and not _SECRET_PART.search(name)


def _is_path(value: str) -> bool:
    """Return whether the value is an existing absolute path, or a list of such paths or mounts."""
    return all(os.path.isabs(each) and os.path.exists(each) for each in re.split("[:,]", value))


def _split(line: str) -> list[str]:
    try:
        return shlex.split(line)
    except ValueError:  # The quote is closed on a later line.
        return line.split()


def _without_prologue_output(log: str) -> str:
    """Remove the Slurm prologue's output from a job log, because it may contain secrets."""
    before, mark, after = log.rpartition(JOB_BEGINS) if JOB_BEGINS in log else (log, "", "")
    return f"({len(before.splitlines())} lines of the prologue's output are left out)\n{mark}{after}"
