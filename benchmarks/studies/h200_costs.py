"""Prices every stored step, chunk size and rank of the H200 with the present costs.

`python -m benchmarks.studies.h200_costs` prints the table.
"""

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.gpu.shapes import shape_of, write_model
from benchmarks.gpu.whole_run import chunks as chunks_module
from benchmarks.gpu.whole_run import fleet, policy
from benchmarks.gpu.whole_run.comparison import simulated
from benchmarks.gpu.whole_run.e2e import _predict, write_experiment
from benchmarks.gpu.whole_run.job import Job
from benchmarks.publishing.store import ROOT, Table, markdown
from benchmarks.publishing.wording import signed
from libra.config.document import apply_sets, load_document
from libra.cost.hardware import find_gpu, find_model
from libra.cost.training.groups import effective_length
from libra.cost.training.layout import TrainLayout
from libra.cost.training.step_time import TrainCost, TrainCostConfig

_DATA: Final = ROOT / "benchmarks/data/h200"
_BEFORE_MEMORY_PLAN: Final = (
    "trainer.plan_memory=false",
    "trainer.recompute=none",
    "trainer.share_prompts=false",
)
"""The runs before commit 2731f7b1 had these settings, which their files do not list."""
_STEPS: Final = {
    "Qwen3-4B with the defaults": "at_2731f7b1/e2e.json",
    "Qwen3-4B with shared prompts": "whole_run/e2e_qwen3-4b_shared.json",
    "The same on another machine": "at_88f2e5fa/e2e_shared_prompts.json",
    "Qwen3-4B without shared prompts": "at_88f2e5fa/e2e_unshared.json",
    "The same in smaller micro-batches": "whole_run/e2e_qwen3-4b.json",
    "Qwen3-4B with a long tail": "whole_run/e2e_qwen3-4b_tail.json",
    "Qwen3-0.6B": "whole_run/e2e_qwen3-0.6b.json",
}
_RANKS: Final[dict[str, tuple[str, dict[str, Any]]]] = {
    "rank_tp2": ("Qwen3-8B", {"tp": 2, "dp": 4, "sequence_parallel": True}),
    "rank_14b": ("Qwen3-14B", {"tp": 4, "dp": 2, "sequence_parallel": True, "recompute_layers": 14}),
    "rank_winner": ("Qwen3-8B", {"cp": 4, "dp": 2}),
    "rank_moe": ("Qwen3-30B-A3B", {"ep": 4, "dp": 8}),
}


class Row(NamedTuple):
    """fitted: what of the costs was fitted to this very measurement."""

    name: str
    measured: float
    simulated: float
    fitted: str = ""

    @property
    def error(self) -> float:
        """Simulated over measured, minus 1."""
        return self.simulated / self.measured - 1


def _read(name: str) -> Any:
    return json.loads((_DATA / name).read_bytes())


def _model(folder: Path, shape_name: str) -> tuple[str, str, str]:
    """Return the model, the GPU and the weights' folder, as `write_experiment` takes them."""
    shape = shape_of(shape_name)
    return shape.name, "H200", str(write_model(folder / "model", shape, "bfloat16"))


def step_times(file: str) -> tuple[dict[str, float], dict[str, float]]:
    """Return the times of a stored run of the phase `e2e` as they were measured, and as they are simulated."""
    run = _read(file)
    job = Job(**run["job"])
    sets = run["sets"]
    if "settings" not in run:
        sequences = 1 if job.mean_output_tokens else job.samples
        sets = [*_BEFORE_MEMORY_PLAN, f"trainer.micro_batch_tokens={sequences * job.sequence_tokens}", *sets]
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        document = load_document(write_experiment(folder, job, *_model(folder, run["model_shape"])))
        apply_sets(document, sets)
        return run["measured"], _predict(document, folder, job)


def steps() -> Iterator[Row]:
    """Yield the seconds of each whole step."""
    for name, file in _STEPS.items():
        measured, predicted = step_times(file)
        yield Row(f"Step: {name}", measured["step_s"], predicted["step_s"])
    measured = _read("whole_run/policy.json")["measured"]
    predicted = policy.prediction([*_BEFORE_MEMORY_PLAN, "trainer.micro_batch_tokens=4224"])["predicted"]
    for arm, name in (
        ("baseline", "log-normal lengths"),
        ("over_provision", "the same with `over_provision`"),
    ):
        yield Row(f"Step: {name}", measured[arm]["step_s"], predicted[arm]["step_s"])


def chunks() -> Iterator[Row]:
    """Yield the seconds of a rollout with whole turns, and with each size of chunk."""
    run = _read("whole_run/chunks/chunks.json")
    job, measured = Job(**run["job"]), run["measured"]
    sizes = tuple(map(int, measured["slowdowns"]))
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        arms = chunks_module._arms(job, sizes, [], folder, *_model(folder, run["model_shape"]))
        predicted = chunks_module._figures(sizes, simulated(arms, folder), job)
    real_s, simulated_s = measured["whole_rollout_s"], predicted["whole_rollout_s"]
    yield Row("Rollout: whole turns", real_s, simulated_s)
    for size in sizes:
        yield Row(
            f"Rollout: chunks of {size:,} tokens",
            real_s * measured["slowdowns"][str(size)],
            simulated_s * predicted["slowdowns"][size],
            "`resubmission_wait_s`" if size == min(sizes) else "",
        )


def shared_gpu() -> Iterator[Row]:
    """Yield the step of a pipeline that has the GPU alone, and of two that share it."""
    run = _read("at_88f2e5fa/fleet.json")
    job = fleet.ToolJob(**run["job"])
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        sets = [*_BEFORE_MEMORY_PLAN, f"trainer.micro_batch_tokens={job.samples * job.sequence_tokens}"]
        files = fleet.write_files(folder, job, *_model(folder, run["model_shape"]), sets)
        predicted = fleet.predict(*files, job)
    for key, name in (
        ("alone_step_s", "a pipeline with a tool"),
        ("shared_step_s", "two of them in a fleet"),
    ):
        yield Row(f"Step: {name}", run["measured"][key], predicted[key])


def ranks() -> Iterator[Row]:
    """Yield the seconds of one rank's passes, on one long sequence and on eight ragged ones."""
    config = TrainCostConfig(recompute_logprobs=False, fixed_s=0.0)
    for file, (model, sizes) in _RANKS.items():
        head, *rows = map(json.loads, (_DATA / f"at_88f2e5fa/{file}.jsonl").read_text().splitlines())
        tokens = max(rows[0]["lengths"])
        layout = TrainLayout(micro_batch_tokens=tokens, recompute="full", implementation="libra", **sizes)
        cost = TrainCost(find_gpu("H200"), find_model(model), layout, config)
        for row in rows:
            lengths = row["lengths"]
            time = cost.step(sum(lengths) * layout.dp, effective_length(lengths, config))
            batch = "one sequence" if len(lengths) == 1 else "ragged"
            fitted = "The MoE layers' speed" if layout.ep > 1 else ""
            name = f"Rank: {model}, {head['layout']}, {batch}"
            yield Row(name, row["measured_s"], time.compute_s + time.recompute_s, fitted)


def all_rows() -> list[Row]:
    """Return every stored measurement beside its price."""
    return [*steps(), *shared_gpu(), *chunks(), *ranks()]


def table_of(rows: list[Row]) -> Table:
    """Return the rows as the manual shows them."""
    cells = ([row.name, f"{row.measured:.2f}", signed(row.error), row.fitted] for row in rows)
    return [["Measurement", "Measured, s", "Error", "Fitted to it"], *cells]


if __name__ == "__main__":
    print(*markdown(table_of(all_rows())), sep="\n")
