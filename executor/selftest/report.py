"""The self-test's results table and the diagnostic archive that users send to the maintainers."""

import io
import json
import os
import shutil
import tarfile
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from executor.selftest.redacting import Redactor
from executor.selftest.site import Site
from executor.storage.run_folder import SOURCES
from libra.record.host import git_state
from libra.record.manifest import package_versions
from libra.system import atomic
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


def write_archive(folder: Path, rows: Sequence[Row], site: Site | None = None) -> None:
    """Write a redacted archive of the results, versions, settings and logs.

    `site` defaults to the one stored in `folder`. Raises OSError on failure.
    """
    site = site or Site.stored_in(folder)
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
