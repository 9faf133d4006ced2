"""What each variable and option of sections 3 and 4 of the cluster manual changes in a run of the executor.

A row names a base run, one setting, and a fact that this setting alone changes from one value to another.
"""

import os
import re
from functools import cache
from itertools import groupby, pairwise

import pytest

from libra.core import actions as act
from libra.core import events as ev
from libra.record.reader import Run
from tests.support import manual
from tests.support.swapping import Swaps, actions_of, events_of

ELASTIC_POOL = {"GRP_DECOUPLE_COMMUNICATION_DOMAINS"}
"""Changes loans only, whose tests are their own."""

ONLINE = manual.blocks("3.")[1].exports
FORCED = {"GRP_FORCE_RUNTIME_RECONFIGURE": "1", "GRP_FORCE_TRAIN_GPUS": "4", "GRP_FORCE_ROLLOUT_TP_LIST": "4"}
SWAP = ONLINE | manual.blocks("4.")[0].exports | FORCED | {"GRP_INITIAL_ROLLOUT_TP_LIST": "2:1:1"}
BASES = {
    "swap": SWAP,
    "target": SWAP | {"GRP_FORCE_TRAIN_GPUS": "", "GRP_TRAINING_POOL_TARGET_GPUS": "4"},
    "spare": SWAP
    | {"GRP_FORCE_TRAIN_GPUS": "2", "GRP_FORCE_ROLLOUT_TP_LIST": "2:2", "GRP_CLUSTER_SWAP_ENABLED": "0"}
    | {"GRP_ROLLOUT_RECONFIGURE_STRATEGY": "diff", "GRP_DRAIN_BEFORE_RECONFIGURE": "1"},
    "tight": SWAP
    | {"GRP_FORCE_TRAIN_GPUS": "2", "GRP_FORCE_ROLLOUT_TP_LIST": "2:2:2", "GRP_CLUSTER_SWAP_ENABLED": "0"}
    | {"GRP_ROLLOUT_RECONFIGURE_STRATEGY": "diff"},
    "free": ONLINE
    | {"GRP_INITIAL_ROLLOUT_TP_LIST": "2:2:1:1", "reconfiguration_cost_s": "0", "min_gain_ratio": "0"},
    "dry": ONLINE | {"GRP_DYNAMIC_RECONFIG_ENABLED": "0", "GRP_INITIAL_ROLLOUT_TP_LIST": "2:2:1:1"},
}
# A plan from a run's history follows the times that the stand-ins happened to take. The first plan does not.
BASES["planned"] = BASES["dry"] | {"initial_allocation_strategy": "grp"}
BASES["pinned"] = BASES["free"] | {"fixed_train_gpus": "4"}  # the first plan ignores this key
KEPT, SWAPPED = "2 + 2:1:1", "4 + 4"

ROWS = [
    ("swap", "GRP_DYNAMIC_RECONFIG_ENABLED", "0", "last", SWAPPED, KEPT),
    ("swap", "GRP_FORCE_RUNTIME_RECONFIGURE", "0", "last", SWAPPED, KEPT),
    ("swap", "GRP_FORCE_TRAIN_GPUS", "3", "last", SWAPPED, "3 + 4"),
    ("swap", "GRP_FORCE_ROLLOUT_TP_LIST", "2:2", "last", SWAPPED, "4 + 2:2"),
    ("swap", "GRP_INITIAL_ROLLOUT_TP_LIST", "2:2", "first", KEPT, "2 + 2:2"),
    ("swap", "GRP_MANAGE_ROLLOUT_PROCESSES", "0", "declined", "", "runtime_manage_rollout_processes"),
    ("swap", "GRP_TRAINING_POOL_PLAN_ONLY", "1", "declined", "", "runtime_training_pool_plan_only"),
    ("swap", "GRP_DRAIN_BEFORE_RECONFIGURE", "1", "order", "Stop Start Resize", "Drain Stop Start Resize"),
    ("swap", "enabled", "false", "last", SWAPPED, KEPT),
    ("swap", "allowed_train_tp", "[4]", "train tp", 1, 4),
    ("target", "GRP_TRAINING_POOL_TARGET_GPUS", "3", "last", SWAPPED, "3 + 4"),
    ("spare", "GRP_CLUSTER_SWAP_ENABLED", "1", "order", "Start Drain Stop", "Drain Stop Start"),
    (
        "spare",
        "GRP_ROLLOUT_RECONFIGURE_STRATEGY",
        "cluster_swap",
        "order",
        "Start Drain Stop",
        "Drain Stop Start",
    ),
    ("spare", "GRP_ROLLOUT_RECONFIGURE_STRATEGY", "blue_green", "drains at once", False, True),
    ("spare", "GRP_ROLLOUT_RECONFIGURE_STRATEGY", "restart_all", "stopped", [1, 2], [0, 1, 2]),
    ("tight", "GRP_ROLLOUT_RECONFIGURE_STRATEGY", "prewarm", "stopped", [1, 2], [0, 1, 2]),
    ("free", "GRP_RECONFIGURE_TRAINING", "0", "proposes another trainer", True, False),
    ("free", "min_gain_ratio", "0.99", "declined", "", "least gain"),
    ("free", "reconfiguration_cost_s", "1000000", "declined", "", "costs 1000000.0 s"),
    ("planned", "allowed_rollout_tp", "[1]", "last tps", {4}, {1}),
    ("planned", "allocation_granularity_gpus", "3", "train gpus", 4, 3),
    ("pinned", "fixed_train_gpus", "3", "proposed train gpus", {4}, {3}),
    ("dry", "initial_allocation_strategy", "grp", "first", "2 + 2:2:1:1", "4 + 4"),
    ("dry", "GRP_INTERVAL", "2", "steps between searches", {1}, {2}),
    ("dry", "plan_interval", "3", "steps between searches", {1}, {3}),
    ("dry", "GRP_WARMUP_STEPS", "4", "searches before step 3", True, False),
    ("dry", "warmup_steps", "3", "searches before step 3", True, False),
    ("dry", "GRP_MIN_HISTORY", "44", "searches before step 3", True, False),
    ("dry", "min_history_size", "48", "searches before step 3", True, False),
]


def facts_of(run) -> dict:
    attempt, view = run.outcome.attempt, run.driver.controller.view
    record = Run.open(attempt)
    plans, sizes = record.plans, sorted((r.tp for r in view.replicas.values() if r.wanted), reverse=True)
    names = [re.match("[A-Z][a-z]+", type(action).__name__)[0] for action in actions_of(attempt)]
    steps = list(record.steps())
    solving = [s.event for s in steps if any(isinstance(a, act.SolvePlan) for a in s.actions)]
    searches = [event.version for event in solving if not isinstance(event, ev.PlanReady)]  # That is a check.
    declined = re.search(r"runtime_\w+|least gain|costs [\d.]+ s|$", "".join(plans.declined.dropna()[:1]))
    return {
        "first": f"{plans.train_gpus[0]} + {plans.rollout_tp[0]}",
        "last": f"{sum(view.trainer.node_gpus)} + {':'.join(map(str, sizes))}",
        "last tps": set(sizes),
        "train gpus": sum(view.trainer.node_gpus),
        "proposed train gpus": set(plans.train_gpus[1:].dropna()),
        "train tp": run.backend.restarts.config.train_tp_size,
        "proposes another trainer": plans.train_gpus.nunique() > 1,
        "declined": declined[0],
        "order": " ".join(name for name, _ in groupby(names)),
        "drains at once": any(
            {act.StartReplica, act.DrainReplica} <= set(map(type, step.actions)) for step in steps
        ),
        "stopped": sorted(event.replica_id for event in events_of(attempt, ev.ReplicaStopped)),
        "steps between searches": {after - before for before, after in pairwise(searches)},
        "searches before step 3": any(step < 3 for step in searches),
    }


@pytest.fixture(scope="module")
def facts(tmp_path_factory):
    @cache
    def of(base, name="", value=""):
        settings = BASES[base] | ({name: value} if name else {})
        sets = [f"global_resource_planner.{key}={each}" for key, each in settings.items() if key.islower()]
        sets.append("workload.simulated={kind: preset, preset: dapo_math, max_context_tokens: 4096}")
        sets += ["heterogeneous_rollout.max_model_len=4096", "executor.weight_sync.mode=disk"]
        with pytest.MonkeyPatch.context() as patch:
            for key, each in settings.items():
                if key.isupper():
                    patch.setitem(os.environ, key, each)
            swaps = Swaps(tmp_path_factory.mktemp("run"), patch)
            if base in ("dry", "planned") or name == "enabled":
                run = swaps.run(*sets, "total_steps=8")
            else:
                run = swaps.run(*sets, until=lambda swaps: swaps.kinds())
        assert run.outcome.error is None
        return facts_of(run)

    return of


@pytest.mark.parametrize(
    ("base", "name", "value", "fact", "before", "after"), ROWS, ids=[f"{row[1]}={row[2]}" for row in ROWS]
)
def test_a_setting_changes_the_run(facts, base, name, value, fact, before, after):
    assert before != after
    assert (facts(base)[fact], facts(base, name, value)[fact]) == (before, after)


def test_every_setting_of_the_two_sections_has_a_row():
    text = manual.MANUAL.read_text(encoding="utf-8").partition("## 3. ")[2].partition("## 5. ")[0]
    variables = set(re.findall(r"export (GRP_\w+)", text))
    options = {
        name for cell in re.findall(r"^\| (`.*?) \|", text, re.MULTILINE) for name in re.findall(r"\w+", cell)
    }
    of_loans = {name for name in variables | options if "elastic_hybrid" in name.lower()} | ELASTIC_POOL
    assert len(options) >= 11
    assert (variables | options) - of_loans == {row[1] for row in ROWS}
