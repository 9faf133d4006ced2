"""The jobs, files and calls that `benchmarks.speed.commands` times."""

import json
import random
from pathlib import Path
from typing import Any, Final

_PINNED: Final[dict[str, Any]] = {
    "max_concurrent_rollouts": 64,
    "cost": {"profile": "generic"},
    "policies": {"admission": {"beyond_last_step": True}},
}
"""Settings whose defaults differ between releases, so that both sides do the same work."""
_ROLLOUT: Final[dict[str, Any]] = {"max_model_len": 40_960, "scheduling": {"max_queue_length": 100}}


def _job(
    gpu: str, num_gpus: int, model: str, preset: str, num_prompts: int, **settings: Any
) -> dict[str, Any]:
    return _PINNED | {
        "name": f"j{num_gpus}",
        "hardware_config": gpu,
        "cluster": {"num_nodes": num_gpus // 8, "gpus_per_node": 8},
        "model_arch_config": model,
        "workload": {"kind": "preset", "preset": preset, "num_prompts": num_prompts},
        "n_samples": 8,
        "total_steps": 20,
        "max_head_offpolicyness": 1,
        "heterogeneous_rollout": _ROLLOUT,
        **settings,
    }


def _placed(job: dict[str, Any], replicas: dict[int, int], **settings: Any) -> dict[str, Any]:
    """Return the job with its layout written down. `replicas` has their number by TP size."""
    instances = [{"tp": tp, "count": count} for tp, count in replicas.items()]
    return job | {"heterogeneous_rollout": _ROLLOUT | {"instances": instances}, **settings}


_SMALL: Final = _job(
    "H100", 8, "Qwen3-4B", "tau_dialogue", 256, batch_size=128, total_steps=4, max_head_offpolicyness=0
)
AGENT: Final = _job("H100", 32, "Qwen3-30B-A3B", "terminal_agent_prebuilt", 2048, batch_size=512)
_LARGE: Final = _job("H200", 256, "Qwen3-235B-A22B", "dapo_math", 16_384, batch_size=4096)
_JOBS: Final = {
    "j8": _SMALL,
    "j32": AGENT,
    "j256": _LARGE,
    "j8_named": _placed(_SMALL, {1: 8}, train_gpus=8, colocate=True),
    "j32_named": _placed(AGENT, {8: 2, 4: 1}, train_gpus=12),
    "j256_named": _placed(
        _LARGE,
        {4: 56},
        train_gpus=32,
        trainer={f"train_{name}_size": size for name, size in (("tp", 4), ("pp", 2), ("cp", 4), ("ep", 16))},
    ),
    "j256_streaming": _placed(
        _LARGE,
        {8: 32},
        train_gpus=256,
        colocate=True,
        stream_training=True,
        max_concurrent_rollouts=8192,
        total_steps=4,
    ),
    "requests": _placed(
        _SMALL,
        {1: 8},
        train_gpus=0,
        n_samples=1,
        max_concurrent_rollouts=1024,
        workload={"kind": "requests", "path": "requests.csv"},
    ),
}
_ROUTER: Final = """from dataclasses import dataclass

from libra.api import Placement


@dataclass(frozen=True)
class Config:
    pass


class Fewest:
    def __init__(self, config: Config, rng):
        self.placement = Placement(self.choose)

    def on_event(self, now, event, view):
        return self.placement.on_event(event, view)

    def choose(self, trajectory, view):
        least = view.least_turns()
        return None if least is None else (least[0], "fewest requests")

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass
"""
_NOTEBOOK: Final = """import io, time
last_s = time.process_time()
def cell(name):
    global last_s
    now_s = time.process_time(); print(f"CELL {name} {now_s - last_s}", flush=True); last_s = now_s
def draw(figure):
    figure.savefig(io.BytesIO(), format="png")
import sim
"""
_SMALL_CELLS: Final = """
r = sim.run("j8.yaml"); cell("first sim.run")
str(r); cell("print(run)")
r = sim.run("j8.yaml"); cell("second sim.run")
s = sim.sweep("j8.yaml", policies=["least_connections", "cmlfq_cost"], seeds=3, jobs=1); cell("sim.sweep 2 x 3")
str(s); cell("print(sweep)")
draw(s.plot_differences()); cell("plot_differences")
"""
_LARGE_CELLS: Final = """
from sim.results.run import RunResult
r = RunResult("run32"); cell("open the run")
str(r); cell("print(run)")
r.turns; cell("turns")
r.trajectories; cell("trajectories")
r.decisions; cell("decisions")
r.stragglers; cell("stragglers")
for name in ("steps", "gantt", "utilisation", "gpu_time", "latency_cdf"):
    draw(getattr(r, "plot_" + name)()); cell("plot_" + name)
"""
_SWEEP: Final = "sweep j8.yaml --policy least_connections --policy cmlfq_cost --seeds 3 --jobs 1 --out sweep8"
ROWS: Final[dict[str, str | list[str]]] = {
    "help": "-m libra --help",
    "import": ["-c", "import sim"],
    "import_run": ["-c", "import sim; sim.run"],
    "list": "-m libra list",
    "check8": "-m libra check j8.yaml",
    "check32": "-m libra check j32.yaml",
    "check256": "-m libra check j256.yaml",
    "run8_named": "-m libra run j8_named.yaml --out run8_named --fresh",
    "run8": "-m libra run j8.yaml --out run8 --fresh",
    "run32": "-m libra run j32_named.yaml --out run32 --fresh",
    "run256": "-m libra run j256_named.yaml --out run256 --fresh",
    "run256_streaming": "-m libra run j256_streaming.yaml --out streaming --fresh",
    "run_requests": "-m libra run requests.yaml --record summary --out requests --fresh",
    "plan8": "-m libra plan j8.yaml",
    "plan32": "-m libra plan j32.yaml",
    "plan256": "-m libra plan j256.yaml",
    "sweep8": f"-m libra {_SWEEP} --fresh",
    "sweep8_again": f"-m libra {_SWEEP}",
    "report8": "-m libra report run8",
    "report32": "-m libra report run32",
    "compare8": "-m libra compare run8 run8_named",
    "replay8": "-m libra replay run8",
    "replay32": "-m libra replay run32",
    "benchmark": "-m libra benchmark --policy fewest.py:Fewest --suite v2 --scenario code --jobs 1 --out cache/b",
    "advise": "-m libra advise verl_qwen3_8b --mean-response-tokens 2500 --out advice",
    "fleet": "-m libra fleet two_pipelines --out fleet --fresh",
    "check_csv": "-m libra check turns.csv",
    "check_jsonl": "-m libra check messages.jsonl",
    "executor_check": "-m executor check coding_agent --plan-only",
    "executor_submit": "-m executor submit coding_agent --dry-run",
    "notebook8": ["-c", _NOTEBOOK + _SMALL_CELLS],
    "notebook32": ["-c", _NOTEBOOK + _LARGE_CELLS],
    "search32": "-m libra search j32.yaml --jobs 1 --out search32 --fresh",
    "search256": "-m libra search j256.yaml --jobs 1 --out search256 --fresh",
}
"""The arguments of `python` by row. A row that reads a result comes after the row that writes it. The folder
`cache` is emptied before each call.
"""


def write_inputs(folder: Path) -> None:
    """Write the jobs, 10,000 requests, a table of a million turns and a log of 10,000 conversations."""
    for name, job in _JOBS.items():
        (folder / f"{name}.yaml").write_text(json.dumps(job, indent=1))
    (folder / "fewest.py").write_text(_ROUTER)
    (folder / "slurm.conf").write_text("ClusterName=none\nSlurmctldHost=localhost(127.0.0.1)\n")
    if (folder / "messages.jsonl").exists():
        return
    rng = random.Random(0)
    with (folder / "requests.csv").open("w") as file:
        file.write("t,prompt_tokens,output_tokens\n")
        for number in range(10_000):
            file.write(f"{number / 100},{rng.randint(256, 768)},{rng.randint(128, 384)}\n")
    with (folder / "turns.csv").open("w") as file:
        file.write("trajectory_id,prompt_id,turn,prompt_tokens,output_tokens,tool_name,tool_latency_s\n")
        for number in range(50_000):
            context = 900
            for turn in range(20):
                output = 20 + int(400 * rng.random())
                file.write(f"{number},{number // 8},{turn},{context},{output},bash,{rng.random():.2f}\n")
                context += output + 150
    with (folder / "messages.jsonl").open("w") as file:
        for number in range(10_000):
            messages = [{"role": "user", "content": f"Task {number // 8}. " + "Fix the bug. " * 60}]
            for _ in range(10):
                messages.append({"role": "assistant", "content": "let me look " * rng.randint(5, 80)})
                messages.append({"role": "tool", "content": "x = f(y)\n" * rng.randint(5, 80)})
            file.write(json.dumps({"messages": messages[:-1]}) + "\n")
