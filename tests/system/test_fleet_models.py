"""Two models of one pool: rollouts that get on at a rate, and rollouts of turns on simulated engines.

The first is what large pools are simulated with, so it has to agree with the second where both can run. Here, over
three seeds and two routers, with rollouts that overlap, it was off by -1 to +4 % in the time to the end, and by +2
to +7 % in the mean time of a rollout. Of a single pipeline it was up to 15 %: which one has a rank more for a while
hangs on a single trajectory, and the other then has one less. It knows no routers: where turns are long and a rank
wakes in the middle of them, nobody moves there before they end, and rollouts take up to a fifth longer than it says
(`math` of mix48.yaml under `load_balance`).
"""

from pathlib import Path

import pytest

from libra.config.document import apply_overrides, load_document
from libra.config.fleet import resolve_fleet
from libra.fleet_runs.figures import FleetFigures, fleet_figures
from sim.config import SimConfig
from sim.fleet.config import FleetSimConfig
from sim.fleet.simulation import simulate_fleet

FLEET = Path(__file__).parents[2] / "experiments" / "fleet" / "two_pipelines.yaml"
ROUTER = "fleet.pipelines.{}.set.heterogeneous_rollout.scheduling.scheduler_type"


def figures_of(rollouts: str, router: str, seed: int) -> FleetFigures:
    document = load_document(FLEET)
    changes = {"sim.rollouts": rollouts, "seed": seed, "fleet.allocator": {"kind": "gap_ratio"}}
    changes |= {ROUTER.format(name): router for name in ("dialogue", "search")}
    apply_overrides(document, changes, "the test")
    run = simulate_fleet(resolve_fleet(document, {"sim": SimConfig}, {"sim": FleetSimConfig}))
    assert not run.problem
    return fleet_figures(run)


@pytest.mark.slow
@pytest.mark.parametrize(("router", "seed"), [("load_balance", 0), ("cmlfq_cost", 1)])
def test_the_fluid_model_takes_as_long_as_engines_do(router, seed):
    fluid, turns = figures_of("fluid", router, seed), figures_of("turns", router, seed)
    assert fluid.end_s == pytest.approx(turns.end_s, rel=0.06)
    rollout_s = [sum(one.rollout_s for one in figures.pipelines) for figures in (fluid, turns)]
    assert rollout_s[0] == pytest.approx(rollout_s[1], rel=0.08)
    for one, other in zip(fluid.pipelines, turns.pipelines, strict=True):
        assert one.num_steps == other.num_steps == 4
        assert one.train_s == pytest.approx(other.train_s, rel=0.05)
