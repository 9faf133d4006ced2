"""The archives in tests/fixtures, which earlier versions of Libra wrote."""

import tarfile
from pathlib import Path

from executor.storage.run_folder import stored_config
from libra.config.document import apply_sets, load_document
from libra.job.resolve import REAL_RUN, resolve
from libra.job.resolved import Resolved

FIXTURES = Path(__file__).resolve().parents[1] / "fixtures"
FIRST_RELEASE = "8777ddf"


def versions_with(archive: str) -> list[str]:
    """Name the versions that have this archive."""
    return sorted(path.parent.name for path in FIXTURES.glob(f"*/{archive}.tar.xz"))


def unpack(version: str, archive: str, folder: Path) -> None:
    """Extract a fixture into an existing folder."""
    with tarfile.open(FIXTURES / version / f"{archive}.tar.xz") as tar:
        tar.extractall(folder, filter="data")


def resumed_job(file: str, folder: str, *sets: str) -> Resolved:
    """Return the job with which the executor would resume the run in `folder`."""
    document = load_document(Path(file))
    apply_sets(document, sets)
    return resolve(document, REAL_RUN, stored=stored_config(Path(folder)))
