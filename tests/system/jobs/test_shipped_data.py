"""No shipped cluster job trains on toys, and a search recommends training only a job that has data."""

from pathlib import Path

import pytest

from libra.config.document import load_document, mapping_document
from libra.core.errors import UserError
from libra.job.resolve import resolve, spec_of
from libra.job.runnable.rules import require_new_run
from sim.searches.launching import training_sentence

ROOT = Path(__file__).parents[3]
MATH = {"kind": "environment", "environment": {"kind": "gsm8k", "data_path": "d.jsonl"}}
DATA_PATH = "workload.environment.data_path"


def shipped_tasks():
    """Yield the file and the settings of every shipped task outside `configs/`, whose jobs are the paper's."""
    for file in sorted(
        each for name in ("experiments", "examples") for each in (ROOT / name).rglob("*.yaml")
    ):
        text = file.read_text()
        if "environment" in text or "base_config" in text:
            document = load_document(file)
            if "environment" in str(document.tree.get("workload")):
                spec = spec_of(document, {})
                for each in [spec.source(name) for name in spec.mix.sources] if spec.mix else [spec]:
                    yield file.stem, each


def test_no_shipped_job_for_several_gpus_trains_on_generated_tasks():
    on_clusters = [
        (name, spec)
        for name, spec in shipped_tasks()
        if spec.task and not spec.is_on_cpu and spec.cluster.num_gpus > 1
    ]
    assert {"skyrl_r2e_gym", "coding_agent", "reasoning"} <= dict(on_clusters).keys()
    toys = [
        name for name, spec in on_clusters if not (getattr(spec.task, "data_path", "") or spec.needs_data)
    ]
    assert toys == []


def test_the_quickstart_is_refused_until_it_gets_the_data_that_its_search_names():
    job = resolve(load_document(ROOT / "experiments/skyrl_r2e_gym.yaml"), {})
    with pytest.raises(UserError, match=f"{DATA_PATH}: is required"):
        require_new_run(job)
    assert training_sentence(job, "the winner") == (
        f"To train the winner, {{}} needs data: name R2E-Gym's data set in {DATA_PATH}, with backend: apptainer "
        "or docker."
    )
    job = job.vary({DATA_PATH: "r2e.parquet", "workload.environment.backend": "apptainer"})
    require_new_run(job)
    assert training_sentence(job, "the winner") == "To train the winner, run `libra executor submit {}`."


def test_a_context_that_was_chosen_without_the_data_is_not_to_be_kept():
    document = load_document(ROOT / "experiments/reasoning.yaml")
    assert "max_model_len" not in training_sentence(resolve(document, {}), "it")
    document.remove("heterogeneous_rollout.max_model_len")
    assert "Delete its heterogeneous_rollout.max_model_len" in training_sentence(resolve(document, {}), "it")


def task(**settings):
    return {"kind": "environment", "environment": settings}


@pytest.mark.parametrize(
    ("workload", "num_nodes", "advice"),
    [
        (MATH, 2, "executor submit"),
        (MATH, 1, "executor run"),
        (task(kind="tests.support.talk:Talk"), 2, "executor submit"),
        (task(kind="gsm8k"), 1, DATA_PATH),
        (task(kind="gsm8k", num_tasks=8), 1, "executor run"),
        (task(kind="gsm8k", num_tasks=8), 2, DATA_PATH),
        (task(kind="dataset"), 1, DATA_PATH),
        (task(kind="lookup"), 1, "executor run"),
        (task(kind="lookup"), 2, "a task with data"),
        ({"kind": "preset", "preset": "dapo_math"}, 1, "a task with data"),
        (
            {"kind": "mix", "sources": {"a": {"workload": MATH}, "b": {"workload": task(kind="gsm8k")}}},
            2,
            f"workload.sources.b.{DATA_PATH}",
        ),
    ],
)
def test_a_search_gives_a_command_only_for_a_job_that_has_data(workload, num_nodes, advice):
    given = {
        "executor": {"model_path": "Qwen/Qwen3-0.6B"},
        "hardware_config": "H100",
        "cluster": {"num_nodes": num_nodes, "gpus_per_node": 2},
        "train_gpus": 1,
        "heterogeneous_rollout": {"instances": [{"tp": 1, "count": 1}], "max_model_len": 4096},
        "workload": workload,
    }
    sentence = training_sentence(resolve(mapping_document(given), {}), "the winner")
    assert advice in sentence
    assert ("libra executor" in sentence) == advice.startswith("executor")
