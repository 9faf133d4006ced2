"""The studies of one mechanism each, which are sweeps of shipped experiments."""

from pathlib import Path
from typing import Final

import sim
from benchmarks.publishing.store import ROOT, SIMULATOR, Result, Table, hashes
from benchmarks.publishing.wording import arm_differences, percent, simulated_job, span, with_interval
from libra.core.errors import UserError
from sim.results.stats import PairedDifference
from sim.results.sweep import SweepResult

_ROUTERS: Final = ("cmlfq_published", "cmlfq", "cmlfq_cost", "constant_guess", "equal_tp4", "equal_tp8")


def streaming(folder: Path, jobs: int) -> Result:
    """Compare both placements, with and without streaming."""
    sweep = _swept("streaming", folder, jobs)
    by_arm = _by_arm(sweep)
    table = [["Setup", "Staleness 0", "Staleness 1"]]
    table += [[f"`{arm}`", *map(_ratio_with_interval, rows)] for arm, rows in by_arm.items()]
    values = {"colocated": span(map(_ratio, by_arm["colocated_streamed"]))}
    return _result("streaming", ["streaming"], sweep, values, table)


def routing(folder: Path, jobs: int) -> Result:
    """Compare routers on replicas of two sizes with load balancing on equal ones."""
    sweep = _swept("routing_controls", folder, jobs)
    by_arm = _by_arm(sweep)
    workloads = [row.others["workload"] for row in by_arm[_ROUTERS[0]]]
    table = [["Arm", *(f"`{each}`" for each in workloads)]]
    table += [[f"`{arm}`", *map(_change, by_arm[arm])] for arm in _ROUTERS]
    values = {arm: span(map(_ratio, by_arm[arm])) for arm in ("cmlfq_published", "cmlfq_cost", "equal_tp8")}
    return _result("routing", ["routing_controls", "routing_rollout"], sweep, values, table)


def equal_replicas(folder: Path, jobs: int) -> Result:
    """Compare `cmlfq_cost` with load balancing on replicas of one size."""
    sweep = _swept("routing_equal", folder, jobs)
    rows = {row.others["replicas"]: row for row in sweep.differences()}
    table = [["Replicas", "Throughput over that of `least_connections`, with its 95 % interval"]]
    table += [[f"`{replicas}`", _ratio_with_interval(row)] for replicas, row in rows.items()]
    values = {"cmlfq_cost": span(map(_ratio, rows.values()))}
    return _result("equal_replicas", ["routing_equal", "reasoning"], sweep, values, table)


def kv_pressure(folder: Path, jobs: int) -> Result:
    """Compare `kv_aware` with fixed limits on concurrency."""
    sweep = _swept("kv_pressure", folder, jobs)
    rows = {row.point: row for row in sweep.differences()}
    best_limit = min(_ratio(row) for arm, row in rows.items() if arm != "kv_aware")
    values = {"saved": percent(_ratio(rows["kv_aware"]) - 1), "saved_by_limit": percent(best_limit - 1)}
    return _result("kv_pressure", ["kv_pressure"], sweep, values, _one_column(sweep, "Admission", "Makespan"))


def elastic_pool(folder: Path, jobs: int) -> Result:
    """Compare the two rules of the pool, for a trainer that is too small."""
    sweep = _swept("elastic_pool", folder, jobs)
    values = {row.point: f"{_ratio(row):.2f}" for row in sweep.differences()}
    return _result("elastic_pool", ["elastic_pool"], sweep, values, _one_column(sweep, "Rule", "Makespan"))


def rollout_speedups(folder: Path, jobs: int) -> Result:
    """Compare FP8 and speculative decoding with plain decoding in bfloat16."""
    sweep = _swept("rollout_speedups", folder, jobs)
    values = {row.point: f"{_ratio(row):.2f}" for row in sweep.differences()}
    table = _one_column(sweep, "Setup", "Throughput")
    return _result("rollout_speedups", ["rollout_speedups"], sweep, values, table)


def _swept(experiment: str, folder: Path, jobs: int) -> SweepResult:
    sweep = sim.sweep(ROOT / f"experiments/{experiment}.yaml", record="summary", jobs=jobs, out=folder)
    if (sweep.frame["status"] != "finished").any():
        raise UserError(f"{folder}: some cells did not finish; see its folder `failed`")
    return sweep


def _result(
    name: str, experiments: list[str], sweep: SweepResult, values: dict[str, str], table: Table
) -> Result:
    files = [f"experiments/{each}.yaml" for each in experiments]
    return Result(
        name,
        command=f"python -m benchmarks.studies {name}",
        hardware=simulated_job(sweep),
        inputs=hashes([*files, "experiments/base", "benchmarks/studies/sweeps.py", *SIMULATOR]),
        differences=arm_differences(sweep),
        values=values,
        tables={"arms": table},
    )


def _by_arm(sweep: SweepResult) -> dict[str, list[PairedDifference]]:
    found: dict[str, list[PairedDifference]] = {}
    for row in sweep.differences():
        found.setdefault(row.point, []).append(row)
    return found


def _one_column(sweep: SweepResult, arms: str, metric: str) -> Table:
    rows = sweep.differences()
    head = [arms, f"{metric} over that of `{rows[0].baseline_point}`, with its 95 % interval"]
    return [head, *([f"`{row.point}`", _ratio_with_interval(row)] for row in rows)]


def _ratio(row: PairedDifference) -> float:
    return 1 + row.relative_percent / 100


def _ratio_with_interval(row: PairedDifference) -> str:
    return with_interval(_ratio(row), 1 + row.low_percent / 100, 1 + row.high_percent / 100)


def _change(row: PairedDifference) -> str:
    return f"{row.relative_percent:+z.0f} ±{(row.high_percent - row.low_percent) / 2:.0f}"
