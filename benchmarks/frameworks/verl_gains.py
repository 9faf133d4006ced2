"""What each kind of change gains in a verl job, simulated: `python -m benchmarks.frameworks.verl_gains [--publish]`.

The jobs have the lengths of three runs that PolyTrace recorded, verl's default settings, and H100. Each figure is the
change in trained tokens a second over four steps of one seed, for the best of the values that are tried.
"""

import argparse
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import sim
from benchmarks.frameworks.verl_calls import VERL_SETTINGS
from benchmarks.publishing.store import SIMULATOR, Result, hashes, publish
from benchmarks.publishing.wording import settings_of, signed
from libra.core.errors import UserError
from libra.frameworks.hosted import HostedJob, by_key_path

_ROLLOUT: Final = "actor_rollout_ref.rollout"
_TP: Final = f"{_ROLLOUT}.tensor_model_parallel_size"
JOBS: Final = (
    ("polytrace_code", "Qwen3-14B", 2, 16, 32_768),
    ("polytrace_code", "Qwen3-14B", 2, 80, 32_768),
    ("polytrace_math", "Qwen3-32B", 4, 96, 20_480),
    ("polytrace_search", "Qwen3-8B", 1, 128, 8_192),
)
"""The preset, the model, the nodes, the groups of a step, and the limit of a response."""
ROUTERS: Final = ("least_connections", "srpt", "cmlfq_cost")
_WITH_QUEUES: Final = ("least_connections", "load_balance", "srpt")
CHANGES: Final[dict[str, list[dict[str, Any]]]] = {
    "TP size": [{_TP: tp} for tp in (1, 2, 8)],
    "engine memory": [{f"{_ROLLOUT}.gpu_memory_utilization": 0.8}],
    "staleness 1": [{"trainer.v1.trainer_mode": "colocate_async"}],
}
_TITLES: Final = ("Best other TP size", "Engine memory of 0.8 for 0.5", "Staleness 1")


def throughput(preset: str, model: str, config: dict[str, Any], router: str = "verl") -> float:
    """Return the trained tokens a second of the job that verl's reader makes of `config`, or 0 if it cannot run."""
    hosted = HostedJob("0.9.1", config, "H100", model)
    job = hosted.job()
    workload = {"kind": "preset", "preset": preset, "max_new_tokens": job.max_new_tokens}
    with suppress(UserError), tempfile.TemporaryDirectory() as folder:
        settings = by_key_path(hosted.cost_model(job, job.max_new_tokens / 4).experiment(job))
        settings |= {"sim.host": "verl", "sim.metrics_period_s": 1.0, "total_steps": 4}
        limit = {"max_queue_length": job.batch_size} if router in _WITH_QUEUES else {}
        result = sim.run({"workload": workload}, (router, limit), set=settings, out=Path(folder) / "run")
        summary: Any = result.summary
        return float(summary["trained_tokens_per_s"])
    return 0.0


def _result() -> Result:
    table = [["Preset, model and trajectories a step", "Best router", *_TITLES]]
    for preset, model, nodes, groups, limit in JOBS:
        config = VERL_SETTINGS | {_TP: 4, "trainer.nnodes": nodes, "data.train_batch_size": groups}
        config |= {"data.max_response_length": limit, "actor_rollout_ref.actor.use_dynamic_bsz": True}
        given = throughput(preset, model, config)
        tried = [[throughput(preset, model, config, router) for router in ROUTERS]]
        tried += [[throughput(preset, model, config | each) for each in own] for own in CHANGES.values()]
        gains = [signed(max(each) / given - 1) if any(each) else "cannot run" for each in tried]
        table.append([f"`{preset}`, {model}, {8 * groups:,}", *gains])
    changes = [" or ".join(map(settings_of, own)) for own in CHANGES.values()]
    return Result(
        "verl_gains",
        command="python -m benchmarks.frameworks.verl_gains",
        hardware="Each job is simulated on H100, for one seed of four steps, from verl's routing at TP 4.",
        inputs=hashes(["benchmarks/frameworks/verl_gains.py", "libra/frameworks", *SIMULATOR]),
        differences=[
            f"The routers are {', '.join(f'`{each}`' for each in ROUTERS)}.",
            *(f"{title}: {change}." for title, change in zip(_TITLES, changes, strict=True)),
        ],
        tables={"gains": table},
    )


def main() -> None:
    """Print a row for each job."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--publish", action="store_true", help="also replace the study's result file")
    args = parser.parse_args()
    print(result := _result())
    if args.publish:
        publish(result)


if __name__ == "__main__":
    main()
