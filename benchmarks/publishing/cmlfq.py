"""Sums up the comparison with the measurements of C-MLFQ's authors, for the manual."""

from typing import TypeAlias

from benchmarks.publishing.store import ROOT, SIMULATOR, Result, Table, hashes
from benchmarks.publishing.wording import percent, settings_of, signed
from libra.config.document import load_document

Times: TypeAlias = dict[str, tuple[float, float]]
"""The measured and the simulated seconds of each router."""


def summary(routers: Times, loop: Times) -> Result:
    """Return the result for the routing benchmark and the training loop."""
    measured, simulated = (loop["least_connections"][side] / loop["cmlfq"][side] - 1 for side in (0, 1))
    arms = load_document(ROOT / "experiments/cmlfq_authors/loop.yaml").tree["sweep"]["axes"]["policy"]
    return Result(
        "routers",
        command="python -m benchmarks.accuracy.cmlfq_authors",
        hardware="C-MLFQ's authors measured the times on eight H20-3e, and Libra simulates the same layouts.",
        inputs=hashes(["experiments/cmlfq_authors", "benchmarks/accuracy/cmlfq_authors.py", *SIMULATOR]),
        differences=[
            f"In the loop, `{arm}` sets {settings_of(point['heterogeneous_rollout.scheduling'])}."
            for arm, point in arms.items()
        ],
        values={
            "calibrated_error": percent(_worst_error(routers)),
            "loop_error": percent(_worst_error(loop)),
            "measured_gain": f"{100 * measured:.1f} %",
            "simulated_gain": percent(simulated),
        },
        tables={"calibrated": _table(routers), "loop": _table(loop)},
    )


def _worst_error(times: Times) -> float:
    return max(abs(simulated / measured - 1) for measured, simulated in times.values())


def _table(times: Times) -> Table:
    table = [["Router", "Measured, s", "Simulated, s", "Error", "Measured speed-up", "Simulated speed-up"]]
    for arm, own in sorted(times.items(), key=lambda item: -item[1][0]):
        speedups = [f"{base / each:.2f}" for base, each in zip(times["least_connections"], own, strict=True)]
        table.append(
            [f"`{arm}`", *(f"{each:.1f}" for each in own), signed(own[1] / own[0] - 1, 1), *speedups]
        )
    return table
