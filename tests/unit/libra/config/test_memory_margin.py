"""Every placement leaves a margin of GPU memory, unless the job's own settings rule that out."""

import json
import random
import re
from dataclasses import replace

import pytest
import yaml

from executor.cli.main import main as executor_main
from libra.cost.hardware import GIB
from libra.cost.training.memory import feasibility, fit_recompute
from sim.api.job_check import given_job
from sim.backend.cluster import build_backend
from sim.cli.main import main
from sim.searches.space import FAMILIES, Space
from tests.support.examples import soak_except

pytestmark = pytest.mark.filterwarnings("ignore::libra.core.errors.ResultWarning")

OFFLOAD = "trainer.optimizer.optimizer_cpu_offload"
TIGHT = {
    "name": "tight",
    "hardware_config": "H100",
    "cluster": {"num_nodes": 5, "gpus_per_node": 8},
    "train_gpus": 8,
    "batch_size": 256,
    "n_samples": 4,
    "heterogeneous_rollout": {"instances": [{"tp": 8, "count": 4}], "max_model_len": 32768},
    "workload": {"kind": "environment", "environment": {"kind": "r2e_gym", "max_turns": 25}},
    "executor": {
        "model_path": "Qwen/Qwen3-32B",
        "sampling": {"max_new_tokens": 2048},
        "weight_sync": {"mode": "direct"},
    },
}


def job_of(job, settings=None):
    return given_job(job, None, None, settings, None, None, None, None)


def filled_share(experiment, **leaner):
    """Return the share of a GPU that the trainer and an engine beside it hold during a train step."""
    plan, gpu, model = experiment.memory_plan(), experiment.trainer_pool.gpu, experiment.model
    layout = replace(fit_recompute(gpu, model, plan.layout), **leaner)
    rollout = experiment.heterogeneous_rollout
    shared = [tp for i, tp in enumerate(rollout.tp_list()) if i not in experiment.dedicated_replicas]
    engine_gib = plan.engine_gib or experiment.colocate * (7 if max(shared) > 1 else 2)
    trainer = feasibility(gpu, model, layout, longest_sequence_tokens=rollout.max_model_len).memory
    return (trainer.total_gib + engine_gib) / gpu.memory_gib


@pytest.mark.parametrize("offload", [None, False])
def test_the_executor_offloads_a_split_trainer_that_would_fill_its_gpus(tmp_path, capsys, offload):
    path = tmp_path / "job.yaml"
    path.write_text(yaml.safe_dump(TIGHT))
    sets = [] if offload is None else ["--set", f"{OFFLOAD}=false"]
    assert executor_main(["check", str(path), "--plan-only", *sets]) == 0
    said = "".join(capsys.readouterr())
    needed, present = re.search(r"needs about ([\d.]+) GiB of a GPU's ([\d.]+\d)", said).groups()
    assert ("100% in host memory" in said) == (offload is None)
    assert (float(needed) / float(present) <= 0.9) == (offload is None)


def test_logits_are_chunked_where_offloading_is_not_enough():
    job = TIGHT | {"cluster": {"num_nodes": 1, "gpus_per_node": 2}, "train_gpus": 1}
    settings = {"executor.model_path": "Qwen/Qwen3-8B", "heterogeneous_rollout.instances": [{"tp": 1}]}
    experiment = job_of(job, settings).experiment
    assert filled_share(experiment) <= 0.9 < filled_share(experiment, logits_chunk_tokens=0)


def test_a_simulated_trainer_that_shrinks_plans_its_memory_anew():
    larger = job_of(TIGHT, {"train_gpus": 32, "heterogeneous_rollout.instances": [{"tp": 8}]})
    assert not larger.experiment.train_layout().optimizer_offload_fraction
    assert build_backend(larger).cluster.trainers.plan((4, 1, 1, 1, 1, 1, 32768)).step_s(4096, 1) > 0


def test_a_plan_states_the_host_memory_of_its_offloaded_optimizer(tmp_path, capsys):
    path, out = tmp_path / "job.yaml", tmp_path / "plan.json"
    path.write_text(
        yaml.safe_dump(TIGHT | {"colocate": False, "global_resource_planner": {"force_train_gpus": 4}})
    )
    assert main(["plan", str(path), "--simulate", "0", "--json", str(out)]) == 0
    total, offloaded = re.search(
        r"about (\d+) GiB of host memory: (\d+) for", capsys.readouterr().out
    ).groups()
    assert int(offloaded) == pytest.approx(
        32.8e9 * 12 / GIB, rel=0.02
    )  # Adam's state has 12 bytes a parameter.
    assert json.loads(out.read_text())["host_memory_gib"] == pytest.approx(int(total), abs=0.5)


def drawn_job(rng):
    num_gpus = rng.choice([2, 4, 4, 4, 8, 8, 8, 8, 16])
    models = ["4B", "8B", *["14B"] * (num_gpus > 2), *["32B", "30B-A3B"] * (num_gpus > 4)]
    context = rng.choice([8192, 16384, 32768, 40960])
    return {
        "hardware_config": rng.choice(["H100", "H100", "A800", "H200", "H20"]),
        "model_arch_config": f"Qwen3-{rng.choice(models)}",
        "cluster": {"num_nodes": -(-num_gpus // 8), "gpus_per_node": min(num_gpus, 8)},
        "cost": {"profile": "libra"},
        "batch_size": rng.choice([32, 64]),
        "n_samples": 8,
        "total_steps": 2,
        "max_head_offpolicyness": rng.choice([0, 1, 4]),
        "heterogeneous_rollout": {"max_model_len": context},
        "workload": {"kind": "preset", "preset": "single_turn", "max_context_tokens": context},
        "global_resource_planner": {"allowed_train_cp": [1] if num_gpus > 4 else []},  # Planning is faster.
        **rng.choice([{}, {"colocate": False}, {"colocate": True}]),
    }


def setups_of(space):
    """Yield the placements among which a search finds its winner."""
    for is_colocated, mechanisms in FAMILIES:
        for plan in space.colocations if is_colocated else space.splits:
            if space.allows(setup := space.setup(plan, colocated=is_colocated, mechanisms=mechanisms)):
                yield setup


@pytest.mark.parametrize("seeds", soak_except([range(first, first + 5) for first in range(0, 200, 5)], 0))
def test_no_plan_and_no_possible_winner_fills_over_95_percent_of_a_gpu(seeds):
    shares = {}
    for seed in seeds:
        planned = job_of(drawn_job(random.Random(seed)))
        shares[seed, "the plan"] = filled_share(planned.experiment)
        space = Space(planned.document)
        shares |= {
            (seed, str(each)): filled_share(space.resolved(each).experiment) for each in setups_of(space)
        }
    print(f"{len(shares)} placements, the fullest at {max(shares.values()):.1%}")
    assert len(shares) > 2 * len(seeds)
    assert {key: share for key, share in shares.items() if share > 0.95} == {}
