"""Two models of one pool: rollouts that get on at a rate, and rollouts of turns on simulated engines.

The first is what large pools are simulated with, so it has to agree with the second where both can run. A single
pipeline differs more than the pool does: which one has a rank more for a while hangs on a single trajectory, and the
other then has one less. It knows no routers: where turns are long and a rank wakes in the middle of them, nobody
moves there before they end, and rollouts take up to a fifth longer than it says (`math` of mix48.yaml under
`load_balance`).
"""

from pathlib import Path

import pytest

from libra.config.document import apply_overrides, load_document
from libra.job.fleet import resolve_fleet
from libra.record.fleet_runs.metrics import FleetRun, fleet_metrics
from sim.backend.config import SimConfig
from sim.fleet.config import FleetSimConfig
from sim.fleet.simulation import simulate_fleet

FLEET = Path(__file__).parents[3] / "experiments" / "fleet" / "two_pipelines.yaml"
ROUTER = "fleet.pipelines.{}.set.heterogeneous_rollout.scheduling.scheduler_type"


def run_of(rollouts: str, router: str, seed: int, staleness: int) -> FleetRun:
    document = load_document(FLEET)
    changes = {"sim.rollouts": rollouts, "seed": seed, "fleet.allocator": {"kind": "gap_ratio"}}
    changes |= {ROUTER.format(name): router for name in ("dialogue", "search")}
    changes |= {
        f"fleet.pipelines.{name}.set.max_head_offpolicyness": staleness for name in ("dialogue", "search")
    }
    changes |= {f"fleet.pipelines.{name}.set.cost.profile": "generic" for name in ("dialogue", "search")}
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
