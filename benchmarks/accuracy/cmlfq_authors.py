"""Compare the simulator with the routing measurements that C-MLFQ's authors made on eight H20-3e.

    python -m benchmarks.accuracy.cmlfq_authors [--write] [--publish]

The measurements and workloads are those of `repro/tier2_four_gpu_closed_loop` in NetX-lab/Libra (MIT): six routers at
22d4b879, and a training loop at fd98e1da. `--write` makes the inputs in `experiments/cmlfq_authors` again, and
calibrates on the timings of single engines alone.
"""

import argparse
import json
import random
import tempfile
import warnings
from collections.abc import Iterable
from pathlib import Path
from statistics import fmean
from typing import Any, Final, NamedTuple

import pandas as pd

import sim
from benchmarks.publishing.cmlfq import summary
from benchmarks.publishing.store import publish
from libra.config.document import apply_sets, load_document
from libra.job.resolve import resolve
from sim.backend.config import SimConfig
from sim.cli.main import main as libra

FOLDER: Final = Path(__file__).resolve().parents[2] / "experiments/cmlfq_authors"


class Measured(NamedTuple):
    """seconds: the makespan, or rollout and training without the final sync. calls: by TP size, the smallest first.

    moves: as the authors count them, in warm-up and timed batch together, and only for their two causal routers.
    """

    seconds: float
    calls: tuple[int, ...]
    moves: int | None = None


ROUTERS: Final = {
    "round_robin": Measured(77.88, (72, 18)),
    "least_connections": Measured(73.79, (63, 27)),
    "length_aware": Measured(52.61, (74, 16)),
    "la_mlfq": Measured(81.14, (90, 0)),
    "cmlfq": Measured(58.42, (66, 24), 14),
    "residual_cost": Measured(45.08, (60, 30), 15),
}
LOOP: Final = {
    "round_robin": Measured(122.45 + 29.94, (51, 51, 50)),
    "least_connections": Measured(76.02 + 29.40, (45, 52, 55)),
    "cmlfq": Measured(73.57 + 30.24, (113, 16, 23)),
    "residual_cost": Measured(69.98 + 29.35, (100, 17, 35)),
}
PREFILL_S: Final = {
    1: {2048: 0.4304, 4096: 0.8642, 8192: 1.7903, 16384: 3.9708},
    4: {2048: 0.1289, 4096: 0.2515, 8192: 0.5139, 16384: 1.1286},
}
BATCH_S: Final = {
    1: {(1, 2048): 10.81, (8, 2048): 15.94, (1, 6144): 12.07, (8, 6144): 26.38},
    4: {(1, 2048): 5.95, (8, 2048): 7.49, (1, 6144): 6.28, (8, 6144): 11.19},
}
"""By TP size, requests and prompt tokens, the time until each request has 1,024 tokens."""
NUM_ORDERS: Final = 10
"""The order of a step's prompts in the training loop is not published, so its times are means over this many."""


class Episode(NamedTuple):
    """The output tokens of each turn, and the tool and outcome of every call between them."""

    outputs: tuple[int, ...]
    tool: str = ""
    status: str = "failure"


SHORT, QUICK = Episode((256,)), Episode((96, 192), "tests")
FAILS, TIMES_OUT = (Episode((96, *[640] * 10), "tests", status) for status in ("failure", "timeout"))
RECOVERS, MEDIUM = Episode((32, 160, 160), "small", "timeout"), Episode((32, 1120), "medium")
LONG, CASCADES = (Episode((32, 1792, 1792), tool) for tool in ("large", "small"))
"""The training loop's data names each result's size class outright, so the tool's name stands for it here."""
LOOP_HISTORY: Final = (
    *[LONG] * 4,
    *[MEDIUM] * 4,
    *[RECOVERS] * 6,
    *[Episode((32, 96), "small")] * 18,
    *[CASCADES] * 3,
)


def batch(counts: tuple[int, ...], seed: int) -> list[Episode]:
    """Return the routing benchmark's episodes, in the order that its own shuffle gives."""
    kinds = zip((SHORT, QUICK, FAILS, TIMES_OUT), counts, strict=True)
    episodes = [kind for kind, count in kinds for _ in range(count)]
    random.Random(seed).shuffle(episodes)
    return episodes


def loop_groups(seed: int) -> list[list[Episode]]:
    """Return four steps of eight prompts. This mix gives the published 152 calls, and their tokens within 1.5 %."""
    rng, groups = random.Random(seed), list[list[Episode]]()
    for step in range(4):
        long = [[kind, Episode((32,))] for kind in (LONG, LONG, LONG if step else CASCADES)]
        groups += rng.sample([*[[RECOVERS] * 2] * 3, *[[MEDIUM] * 2] * 2, *long], 8)
    return groups


def table(groups: Iterable[list[Episode]], prompt_tokens: int, payload_tokens: int) -> pd.DataFrame:
    """Return the groups as a table of turns."""
    rows: list[dict[str, Any]] = []
    for prompt_id, group in enumerate(groups):
        for sample, episode in enumerate(group):
            for turn, output in enumerate(episode.outputs):
                calls = turn < len(episode.outputs) - 1
                rows.append(
                    {
                        "trajectory_id": f"{prompt_id}_{sample}",
                        "prompt_id": prompt_id,
                        "turn": turn,
                        "prompt_tokens": prompt_tokens + sum(episode.outputs[:turn]) + turn * payload_tokens,
                        "output_tokens": output,
                        "tool_name": episode.tool * calls,
                        "tool_ok": int(not calls),
                        "timeout": int(calls and episode.status == "timeout"),
                        "tool_latency_s": 0,
                        "payload_tokens": payload_tokens * calls,
                    }
                )
    return pd.DataFrame(rows)


def history(episodes: Iterable[Episode], payload_tokens: int) -> str:
    """Return a trajectory history of these episodes, whose prompts no trace has."""
    rows = [
        {
            "prompt_id": 1000 + number,
            "prompt_tokens": 1024,
            "output_tokens": sum(outputs),
            "returns": [
                [tool, status, payload_tokens, sum(outputs[:turn])] for turn in range(1, len(outputs))
            ],
        }
        for number, (outputs, tool, status) in enumerate(episodes)
    ]
    return (
        json.dumps({"format": "libra evidence snapshot", "version": 1, "folded": {}, "trajectories": rows})
        + "\n"
    )


def grid(tp: int) -> pd.DataFrame:
    """Return the timings of one engine as a calibration grid. A decode step is what remains after the prefills."""
    prefill_s = PREFILL_S[tp] | {6144: (PREFILL_S[tp][4096] + PREFILL_S[tp][8192]) / 2}
    rows = [("prefill", 1, tokens, 1, seconds, seconds) for tokens, seconds in PREFILL_S[tp].items()]
    for (size, tokens), seconds in BATCH_S[tp].items():
        token_s = round((seconds - size * prefill_s[tokens]) / 1023, 6)
        rows.append(("decode", size, tokens, 1024, token_s, token_s))
    return pd.DataFrame(rows, columns=["kind", "batch", "prompt_tokens", "output_tokens", "value_s", "aux1"])


def write_inputs() -> None:
    """Write the traces and histories, and calibrate both engines."""
    warm_up = batch((6, 4, 2, 1), 42)
    for name, episodes in (("warm_up", warm_up), ("timed", batch((48, 10, 1, 1), 43))):
        table(([each] for each in episodes), 1024, 1000).to_csv(FOLDER / f"{name}.csv", index=False)
    table(loop_groups(0), 100, 32).to_csv(FOLDER / "loop.csv", index=False)
    (FOLDER / "warm_up.json").write_text(history(warm_up, 1000))
    (FOLDER / "loop.json").write_text(history(LOOP_HISTORY, 0))
    engine = "--gpu H20-3e --model Qwen3-14B --engine-version 0.9.2 --no-async-scheduling --max-num-seqs 32"
    engine += " --max-num-batched-tokens 8192 --max-model-len 24576"
    for tp in PREFILL_S:
        grid(tp).to_csv(path := FOLDER / f"grid_tp{tp}.csv", index=False)
        (out := FOLDER / f"calibration_tp{tp}.yaml").unlink(missing_ok=True)
        if status := libra(["calibrate", str(path), "--tp", str(tp), *engine.split(), "--out", str(out)]):
            raise SystemExit(status)


def simulated(file: str, arm: str, settings: dict[str, Any] | None = None) -> Measured:
    """Simulate one router of an experiment."""
    point = load_document(FOLDER / file).tree["sweep"]["axes"]["policy"][arm]
    router = dict(point["heterogeneous_rollout.scheduling"])
    if start := router.get("cmlfq_warm_start_tree"):
        router["cmlfq_warm_start_tree"] = str(FOLDER / start)
    if settings and settings.get("workload.path") == str(FOLDER / "warm_up.csv"):
        router.pop("cmlfq_warm_start_tree")
    with warnings.catch_warnings(action="ignore"):
        run = sim.run(
            FOLDER / file, set={"sweep": None, "heterogeneous_rollout.scheduling": router, **(settings or {})}
        )
    turns: Any = run.turns.sort_values(["trajectory_id", "turn"])
    moves = (turns.groupby("trajectory_id").replica_id.diff().fillna(0) != 0).sum()
    calls = turns.replica_id.map(run.replicas.groupby("replica_id").tp.first()).value_counts()
    sizes = sorted(run.replicas.tp.unique())
    seconds = float(run.record.summary["makespan_s"]) - _syncing_s(run)
    return Measured(seconds, tuple(int(calls.get(tp, 0)) for tp in sizes), int(moves))


def _syncing_s(run: Any) -> float:
    """Return the time from each train step to the next batch's first turn. The authors' loop has no sync there."""
    if run.train_steps.empty:
        return 0.0
    steps = run.turns.trajectory_id.map(run.trajectories.set_index("trajectory_id").train_step)
    starts_s = run.turns.groupby(steps).submitted_s.min().to_numpy()
    return float((starts_s[1:] - run.train_steps.finished_s.to_numpy()[:-1]).sum())


def routers() -> dict[str, Measured]:
    """Simulate the six routers."""
    found = {arm: simulated("routers.yaml", arm) for arm in ROUTERS}
    for arm in ("cmlfq", "residual_cost"):
        warm_up = simulated("routers.yaml", arm, {"workload.path": str(FOLDER / "warm_up.csv")})
        found[arm] = found[arm]._replace(moves=(found[arm].moves or 0) + (warm_up.moves or 0))
    return found


def loop(num_orders: int = NUM_ORDERS, factors: dict[int, float] | None = None) -> dict[str, Measured]:
    """Simulate the training loop under its four routers. factors: on the engines' step times, by TP size."""
    costs = {"cost.rollout.step_time_factors": factors} if factors else {}
    runs: dict[str, list[Measured]] = {arm: [] for arm in LOOP}
    with tempfile.TemporaryDirectory() as folder:
        for seed in range(num_orders):
            table(loop_groups(seed), 100, 32).to_csv(path := Path(folder, f"{seed}.csv"), index=False)
            for arm, found in runs.items():
                found.append(simulated("loop.yaml", arm, {"workload.path": str(path), **costs}))
    return {
        arm: Measured(
            fmean(each.seconds for each in found),
            tuple(round(fmean(calls)) for calls in zip(*(each.calls for each in found), strict=True)),
        )
        for arm, found in runs.items()
    }


def with_measured_overhead() -> dict[int, float]:
    """Return factors that add to a step of Qwen3-4B what their Qwen3-14B engines take beyond the analytic cost."""

    def step_s(file: str, tp: int, *sets: str) -> float:
        document = load_document(FOLDER / file)
        apply_sets(document, ["sweep=null", *sets])
        return resolve(document, {"sim": SimConfig}).experiment.rollout_costs()[tp].decode_s(1, 2048)

    analytic = "cost.rollout={async_scheduling: false}"
    extra_s = {tp: step_s("routers.yaml", tp) - step_s("routers.yaml", tp, analytic) for tp in (1, 4)}
    extra_s[2] = fmean(extra_s.values())
    return {tp: 1 + seconds / step_s("loop.yaml", tp) for tp, seconds in extra_s.items()}


def compared(measured: dict[str, Measured], found: dict[str, Measured]) -> pd.DataFrame:
    """Return a row for each router. A speed-up is over round robin."""
    rows: dict[str, dict[str, str]] = {}
    for arm, real in measured.items():
        ours = found[arm]
        speedups = [side["round_robin"].seconds / side[arm].seconds for side in (measured, found)]
        rows[arm] = {
            "measured s": f"{real.seconds:.1f}",
            "simulated s": f"{ours.seconds:.1f}",
            "error": f"{ours.seconds / real.seconds - 1:+.1%}",
            "speed-up": "{:.2f} | {:.2f}".format(*speedups),
            "its error": f"{speedups[1] / speedups[0] - 1:+.1%}",
            "calls by TP": f"{real.calls} | {ours.calls}",
            "moves": "" if real.moves is None else f"{real.moves} | {ours.moves}",
        }
    return pd.DataFrame.from_dict(rows, orient="index")


def _paired(measured: dict[str, Measured], found: dict[str, Measured]) -> dict[str, tuple[float, float]]:
    return {arm: (real.seconds, found[arm].seconds) for arm, real in measured.items()}


def main() -> None:
    """Print both comparisons."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--write", action="store_true", help="write the inputs and calibrate first")
    parser.add_argument("--publish", action="store_true", help="also replace the study's result file")
    args = parser.parse_args()
    if args.write:
        write_inputs()
    of_routers, of_loop = routers(), loop()
    print("Six routers (measured | simulated)", compared(ROUTERS, of_routers).to_string(), sep="\n")
    print("\nThe training loop", compared(LOOP, of_loop).to_string(), sep="\n")
    if args.publish:
        publish(summary(_paired(ROUTERS, of_routers), _paired(LOOP, of_loop)))
    again = compared(LOOP, loop(factors=with_measured_overhead()))
    print("\nThe same with their engines' overhead, chosen after that result", again.to_string(), sep="\n")


if __name__ == "__main__":
    main()
