"""Plant the one-line faults of tests/planted_faults.yaml in a copy of the tree, and say which tier catches each.

    python -m tools.planted_faults [--nearest-only] [NAME...]

In each tier, a fault's nearest tests run first, and stop at the first failure. The faults that they miss then share
one run of the whole tier. A failure counts only if the same test passes without the fault.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import yaml

ROOT: Final = Path(__file__).resolve().parents[1]
FAULTS: Final = ROOT / "tests/planted_faults.yaml"
TIERS: Final = {"quick": "make test", "rest": "make test-all"}
_NO_TESTS: Final = 5
"""pytest's exit status when a tier has no test in the given files."""
_CRASHED: Final = 3
"""pytest's exit status when a test file exits as it is imported."""
_MOST_FAILURES: Final = 30


@dataclass(frozen=True)
class Fault:
    """A text of a source file, and what replaces it. tests: those to try first, in place of the nearest files."""

    name: str
    file: str
    old: str
    new: str
    tests: Sequence[str] = ()


def read_faults() -> list[Fault]:
    """Return the faults of tests/planted_faults.yaml."""
    return [Fault(name, **fields) for name, fields in yaml.safe_load(FAULTS.read_text()).items()]


@contextmanager
def planted(fault: Fault, tree: Path) -> Iterator[None]:
    """Put the fault into its file, and take it out afterwards."""
    path = tree / fault.file
    source = path.read_text()
    if source.count(fault.old) != 1:
        sys.exit(
            f"error: {FAULTS}: {fault.name}: {fault.file} must have {fault.old!r} once; update the entry"
        )
    _rewrite(path, source.replace(fault.old, fault.new))
    try:
        yield
    finally:
        _rewrite(path, source)


def _rewrite(path: Path, source: str) -> None:
    path.write_text(source)
    # Python would take the old bytecode of a file whose size and second of change are the same.
    for cached in path.parent.glob(f"__pycache__/{path.stem}.*.pyc"):
        cached.unlink()


def nearest_tests(fault: Fault, tree: Path) -> list[str]:
    """Return the fault's own list of tests, or else the files that import its module and those of its folder."""
    if fault.tests:
        return list(fault.tests)
    package, _, name = fault.file.removesuffix(".py").replace("/", ".").rpartition(".")
    imports = re.compile(rf"{package}\.{name}\b|from {package} import .*\b{name}\b")
    files = [path for path in (tree / "tests").rglob("test_*.py") if imports.search(path.read_text())]
    files.sort(key=lambda path: path.stat().st_size)
    # The unit tests mirror the packages, but for the innermost folders.
    mirrors = (tree / "tests/unit" / each for each in Path(fault.file).parents[:-2])
    if folder := next(filter(Path.is_dir, mirrors), None):
        files += sorted(folder.glob("test_*.py"))
    names = dict.fromkeys(path.relative_to(tree).as_posix() for path in files)
    return [each for each in names if not each.startswith(("tests/emulated", "tests/in_verl"))]


def failures(tree: Path, *arguments: str) -> list[str]:
    """Run pytest in the tree, and return the tests that fail."""
    command = [sys.executable, "-m", "pytest", "-p", "no:nbmake", "--tb=no", "-rfE", *arguments]
    variables = os.environ | {"PYTHONPATH": str(tree), "PYTHONDONTWRITEBYTECODE": ""}  # noqa: TID251
    done = subprocess.run(command, cwd=tree, env=variables, capture_output=True, text=True, check=False)
    # A case's name may have any character, so the whole function is named.
    failed = re.findall(r"^(?:FAILED|ERROR) (tests/[^\s\[]+)", done.stdout, re.MULTILINE)
    if done.returncode == _CRASHED and not failed:
        return [each for each in arguments if each.startswith("tests")]
    if done.returncode not in (0, _NO_TESTS) and not failed:
        sys.exit(
            f"error: pytest ended with status {done.returncode}:\n{done.stdout[-2000:]}{done.stderr[-2000:]}"
        )
    return list(dict.fromkeys(failed))


def first_failure(fault: Fault, tree: Path, tier: str, tests: Sequence[str]) -> str | None:
    """Return the first of these tests that the fault makes fail."""
    if tier == "quick":  # A real file that is named would be imported, which `make test` does not do.
        tests = [each for each in tests if "tests/real/" not in each or "::" in each]
    if not tests:
        return None
    with planted(fault, tree):
        failed = failures(tree, "--tier", tier, "-x", *tests)
    if failed and failures(tree, "--tier", tier, "-x", *failed):
        sys.exit(f"error: {failed[0]} fails without a planted fault; mend that first")
    return failed[0] if failed else None


def failures_of_tier(faults: Sequence[Fault], tree: Path, tier: str) -> list[str]:
    """Return the first tests of the whole tier that fail with all these faults at once."""
    common = ["--tier", tier, "-n", "2", f"--maxfail={_MOST_FAILURES}"]
    with ExitStack() as stack:
        for fault in faults:
            stack.enter_context(planted(fault, tree))
        without_engines = failures(tree, *common, "--dist=worksteal", "-m", "not real", "tests")
        return without_engines or failures(tree, *common, "--dist=loadfile", "-m", "real", "tests/real")


def missed_by(tier: str, faults: Sequence[Fault], tree: Path, *, whole: bool) -> list[Fault]:
    """Print each fault that the tier catches, and return the others."""

    def is_caught(fault: Fault, tests: Sequence[str]) -> bool:
        failed = first_failure(fault, tree, tier, tests)
        if failed:
            print(f"{fault.name}: caught by {TIERS[tier]}, in {failed}", flush=True)
        return failed is not None

    missed = [fault for fault in faults if not is_caught(fault, nearest_tests(fault, tree))]
    while whole and missed:
        failed = failures_of_tier(missed, tree, tier)
        still_missed = [fault for fault in missed if not is_caught(fault, failed)]
        if still_missed == missed:
            break
        missed = still_missed
    return missed


def copy_tree(target: Path) -> None:
    """Copy the working tree, as a repository of its own, since some tests ask git."""
    subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, target], check=True)
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    names = subprocess.run(listing, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    for name in names.split("\0"):
        if (ROOT / name).is_file():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, target / name)
    subprocess.run(["git", "add", "--all"], cwd=target, check=True)


def main() -> int:
    """Command line. The exit status is 1 if no tier catches some fault."""
    parser = argparse.ArgumentParser(prog="python -m tools.planted_faults", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="only these faults (default: all)")
    parser.add_argument("--nearest-only", action="store_true", help="do not run a whole tier")
    args = parser.parse_args()
    known = {fault.name: fault for fault in read_faults()}
    if unknown := [name for name in args.names if name not in known]:
        parser.error(f"no fault {unknown[0]}; choose among {', '.join(known)}")
    faults = [known[name] for name in args.names or known]
    missed, totals = faults, []
    with tempfile.TemporaryDirectory(prefix="faults-") as folder:
        tree = Path(folder, "libra")
        copy_tree(tree)
        for tier, command in TIERS.items():
            missed = missed_by(tier, missed, tree, whole=not args.nearest_only)
            totals.append(f"{command} catches {len(faults) - len(missed)} of {len(faults)}")
    print(*(f"{fault.name}: MISSED" for fault in missed), *totals, sep="\n")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
