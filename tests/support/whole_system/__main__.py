"""Plays the jobs of a range of seeds, and prints each that breaks a property. Exits with 1 if any does."""

import argparse
import shutil
import sys
import tempfile
import time
from collections import Counter, defaultdict
from pathlib import Path

from tests.support.whole_system.draw import draw, draw_mix
from tests.support.whole_system.play import play


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.support.whole_system", description=__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("count", type=int, nargs="?", default=1, help="the number of seeds")
    parser.add_argument("--step", type=int, default=1, help="the distance between seeds")
    parser.add_argument(
        "--keep", type=Path, help="keep the folders of failing jobs, or of a single job, here"
    )
    parser.add_argument("--mix", action="store_true", help="make each job a mix of two sources")
    given, counts, failures = parser.parse_args(), Counter(), defaultdict(list)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as temporary:
        for seed in range(given.first, given.first + given.count * given.step, given.step):
            folder = (given.keep or Path(temporary)).absolute() / f"seed-{seed}"
            shutil.rmtree(folder, ignore_errors=True)
            played = play((draw_mix if given.mix else draw)(seed), folder)
            counts.update(
                jobs=1, refused=bool(played.refusal), compared=played.job.must_agree and not played.refusal
            )
            counts.update(needed_jitter=played.needed_jitter, failed=bool(played.broken))
            for what in played.broken:
                failures[what].append(seed)
            if played.broken:
                print(played, end="\n\n", flush=True)
            if not (given.keep and (played.broken or given.count == 1)):
                shutil.rmtree(folder, ignore_errors=True)
            if counts["jobs"] % 100 == 0 or counts["jobs"] == given.count:
                print(f"up to seed {seed}: {dict(counts)} in {time.process_time():.0f} CPU s", flush=True)
    for what, seeds in failures.items():
        print(f"{len(seeds):4} x {what}; seeds {seeds[:10]}")
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
