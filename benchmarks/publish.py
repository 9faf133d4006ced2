"""Run every study whose inputs have changed, and list the figures that moved.

    python -m benchmarks.publish [NAME...] [--jobs N] [--out runs/publish]

All studies together take hours, and `make compiled` shortens that. After an interruption, the same command continues,
and still compares with the results from before its first start. Each study's output goes to a log in the folder.
The exit status is 1 if a study failed or lacks its data.
"""

import argparse
import shutil
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from benchmarks.publishing.command import add_jobs, status_of
from benchmarks.publishing.commands import STUDIES, Study
from benchmarks.publishing.moved import moved_figures
from benchmarks.publishing.store import FOLDER, ROOT, SIMULATOR, changed_inputs, hashes, read_results
from libra.core.errors import UserError
from libra.core.names import alternatives, listed


def publish_changed(studies: Mapping[str, Study], out: Path, jobs: int, root: Path = ROOT) -> int:
    """Bring these studies' results in the checkout `root` up to date, and return the exit status."""
    results = root / FOLDER.relative_to(ROOT)
    # Simulations of other code are of no use, so each version of the simulator has a folder.
    folder = out.resolve() / "_".join(hashes(SIMULATOR, root).values())
    before = folder / "before"
    _keep_first_copy(results, before)

    num_problems = 0
    for name, study in studies.items():
        if not _is_current(name, results, root):
            problem = _run(name, study, folder, jobs, root)
            if not problem and not _is_current(name, results, root):
                problem = f"wrote no current result; see {folder / name}.log"
            if problem:
                print(f"{name}: {problem}", file=sys.stderr, flush=True)
                num_problems += 1

    _print_moved(studies, before, results)
    return int(num_problems > 0)


def _keep_first_copy(results: Path, copy: Path) -> None:
    if not copy.exists():
        partial = copy.with_suffix(".partial")
        shutil.copytree(results, partial, dirs_exist_ok=True)
        partial.rename(copy)


def _is_current(name: str, results: Path, root: Path) -> bool:
    result = read_results(results).get(name)
    return result is not None and not changed_inputs(result, root)


def _run(name: str, study: Study, folder: Path, jobs: int, root: Path) -> str:
    """Run a study's commands, and return what kept it from starting, if anything."""
    if missing := [each for each in study.needs if not (root / each).exists()]:
        return f"is left out, since it needs {listed(missing)}, which the repository does not ship"
    print(f"{name}: running", flush=True)
    start_s = time.monotonic()
    (folder / name).mkdir(exist_ok=True)
    with (folder / f"{name}.log").open("a", encoding="utf-8") as log:
        for words in study.arguments(folder / name, jobs):
            # The status says nothing here, since a study that misses a goal publishes and then exits with 1.
            subprocess.run([sys.executable, "-m", *words], cwd=root, stdout=log, stderr=log, check=False)
    print(f"{name}: took {time.monotonic() - start_s:,.0f} s", flush=True)
    return ""


def _print_moved(names: Iterable[str], before: Path, after: Path) -> None:
    old, new = read_results(before), read_results(after)
    lines = [line for name in names if name in new for line in moved_figures(old.get(name), new[name])]
    if not lines:
        print("No figure moved.")
        return
    print(*lines, sep="\n")
    print("`python -m tools.references` puts these into the manual. Then read the sentences around them.")


def _main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.publish", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"only these of: {', '.join(STUDIES)}")
    add_jobs(parser)
    parser.add_argument("--out", type=Path, default=Path("runs/publish"), help="folder of the simulations")
    args = parser.parse_args()
    for name in args.names:
        if name not in STUDIES:
            raise UserError(f"there is no study {name}; {alternatives(name, STUDIES)}")
    try:
        return publish_changed({name: STUDIES[name] for name in args.names or STUDIES}, args.out, args.jobs)
    except KeyboardInterrupt:
        print("interrupted; the same command continues", file=sys.stderr)
        return 130


if __name__ == "__main__":
    sys.exit(status_of(_main))
