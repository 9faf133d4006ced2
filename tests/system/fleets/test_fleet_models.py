"""Two models of one pool: rollouts that get on at a rate, and rollouts of turns on simulated engines.

The first is what large pools are simulated with, so it has to agree with the second where both can run. A single
pipeline differs more than the pool does: which one has a rank more for a while hangs on a single trajectory, and the
other then has one less. It knows no routers: where turns are long and a rank wakes in the middle of them, nobody
moves there before they end, and rollouts take up to a fifth longer than it says (`math` of mix48.yaml under
`load_balance`).
"""

from pathlib import Path

import pytest
import yaml

from libra.config.document import apply_overrides, load_document
from libra.config.reading.tree import Document
from libra.job.fleet import resolve_fleet
from libra.record.fleet_runs.metrics import FleetRun, fleet_metrics
from sim.backend.config import SimConfig
from sim.fleet.config import FleetSimConfig
from sim.fleet.simulation import simulate_fleet

FLEET = Path(__file__).parents[3] / "experiments" / "fleet" / "two_pipelines.yaml"
ROUTER = "fleet.pipelines.{}.set.heterogeneous_rollout.scheduling.scheduler_type"


def run_of(rollouts: str, router: str, seed: int, staleness: int, **of_search) -> FleetRun:
    document = load_document(FLEET)
    changes = {"sim.rollouts": rollouts, "seed": seed, "fleet.allocator": {"kind": "gap_ratio"}}
    changes |= {ROUTER.format(name): router for name in ("dialogue", "search")}
    changes |= {
        f"fleet.pipelines.{name}.set.max_head_offpolicyness": staleness for name in ("dialogue", "search")
    }
    changes |= {f"fleet.pipelines.{name}.set.cost.profile": "generic" for name in ("dialogue", "search")}
    changes |= {f"fleet.pipelines.search.set.{key}": value for key, value in of_search.items()}
    apply_overrides(document, changes, "the test")
    run = simulate_fleet(resolve_fleet(document, {"sim": SimConfig}, {"sim": FleetSimConfig}))
    assert not run.problem
    return run


def training_s(runner) -> float:
    """Without the last step, whose weights only the fluid model publishes."""
    return sum(runner.steps[step].ended_s - runner.steps[step].granted_s for step in range(3))


ROUTERS = pytest.mark.parametrize(("router", "seed"), [("load_balance", 0), ("cmlfq_cost", 1)])


@ROUTERS
def test_the_fluid_model_takes_as_long_as_engines_do(router, seed):
    runs = [run_of(rollouts, router, seed, staleness=1) for rollouts in ("fluid", "turns")]
    fluid, turns = map(fleet_metrics, runs)
    assert fluid.end_s == pytest.approx(turns.end_s, rel=0.06)
    step_s = [sum(one.step_s for one in figures.pipelines) for figures in (fluid, turns)]
    assert step_s[0] == pytest.approx(step_s[1], rel=0.08)
    for one, other in zip(fluid.pipelines, turns.pipelines, strict=True):
        assert one.num_steps == other.num_steps == 4
        first, second = (training_s(run.pipelines[one.pipeline_id]) for run in runs)
        assert first == pytest.approx(second, rel=0.05)


@ROUTERS
def test_on_policy_rollouts_take_as_long_in_both(router, seed):
    """Off-policy, only the fluid model has one rollout for each step."""
    fluid, turns = (
        fleet_metrics(run_of(rollouts, router, seed, staleness=0)) for rollouts in ("fluid", "turns")
    )
    assert fluid.end_s == pytest.approx(turns.end_s, rel=0.06)
    rollout_s = [sum(one.rollout_s for one in figures.pipelines) for figures in (fluid, turns)]
    assert rollout_s[0] == pytest.approx(rollout_s[1], rel=0.08)


def test_an_adapter_trains_as_fast_in_both():
    fluid, turns = (
        run_of(rollouts, "load_balance", 0, staleness=0, trainer={"lora": {"rank": 8}}).pipelines["search"]
        for rollouts in ("fluid", "turns")
    )
    assert training_s(fluid) == pytest.approx(training_s(turns))


def test_agents_of_a_job_that_trains_call_the_model_one_after_another(tmp_path):
    lines = ["trajectory_id,prompt_id,turn,agent,prompt_tokens,output_tokens,call_start_s,call_end_s"]
    lines += [f"{n},{n // 8},{turn},{turn},100,2000,0,5" for n in range(64) for turn in range(3)]
    (tmp_path / "turns.csv").write_text("\n".join(lines))
    table = {"kind": "turns", "path": str(tmp_path / "turns.csv")}
    tasks = {"kind": "environment", "environment": {"kind": "agent"}, "simulated": table}

    def rollout_s(workload):
        job = yaml.safe_load(FLEET.with_name("small.yaml").read_text()) | {"workload": workload}
        (tmp_path / "job.yaml").write_text(yaml.safe_dump(job | {"max_head_offpolicyness": 0}))
        pipeline = {"experiment": str(tmp_path / "job.yaml"), "train": "0-7", "rollout": "0-15"}
        pool = {"num_nodes": 2, "gpus_per_node": 8, "pipelines": {"agents": pipeline}}
        fleet = {"name": "one", "fleet": pool, "sim": {"rollouts": "turns"}}
        run = simulate_fleet(resolve_fleet(Document(fleet), {"sim": SimConfig}, {"sim": FleetSimConfig}))
        return fleet_metrics(run).pipelines[0].rollout_s

    assert rollout_s(tasks) > 1.5 * rollout_s(table)
