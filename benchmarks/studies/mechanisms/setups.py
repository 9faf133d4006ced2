"""The jobs of the comparison, and the settings of each of its rows."""

from pathlib import Path
from typing import Any, Final, TypeAlias

Settings: TypeAlias = dict[str, Any]

ROOT: Final = Path(__file__).resolve().parents[3]
SEARCH_R1: Final = "Search-R1"
GROWING: Final = "Growing lengths"
JOBS: Final = {
    SEARCH_R1: ROOT / "configs/search_r1_cmlfq_qwen3_14b.yaml",
    "DAPO-Math": ROOT / "configs/dapo_math_cmlfq_qwen3_4b.yaml",
    "R2E-Gym": ROOT / "configs/r2e_gym_cmlfq_qwen3_30b_a3b.yaml",
    GROWING: ROOT / "experiments/growing_lengths.yaml",
}
BASELINE: Final = "Best static split"
ALL: Final = "All, planner's start"
ALL_FROM_GUESS: Final = "All, wrong guess"

_PLANNER: Final = "global_resource_planner."
_ROUTER: Final = "heterogeneous_rollout.scheduling.scheduler_type"
_INSTANCES: Final = "heterogeneous_rollout.instances"

_STATIC: Final[Settings] = {_ROUTER: "load_balance", _PLANNER + "enabled": False}
SEARCHED: Final[Settings] = _STATIC | {_PLANNER + "allowed_rollout_tp": []}
"""The job as the search gets it, which may then try every TP size."""
OWN_ENGINES: Final[Settings] = {"executor.launcher": "local", "executor.engines.endpoints": []}
"""Search-R1's file names engines that were started by hand, which no plan could change."""
WHOLE_LENGTHS: Final[Settings] = {"executor.sampling.max_new_tokens": 40960}
"""The study plays the presets' whole lengths, which the limits of the three real jobs would cut."""
WRONG_GUESS: Final[Settings] = {"train_gpus": 16, _INSTANCES: [{"tp": 4}, {"tp": 2, "count": 2}]}

_CMLFQ: Final[Settings] = {_ROUTER: "cmlfq"}
_REPLAN: Final[Settings] = {
    _PLANNER + "enabled": True,
    _PLANNER + "initial_allocation_strategy": "configured",
    _PLANNER + "runtime_dynamic_reconfiguration_enabled": True,
    _PLANNER + "runtime_reconfigure_training": False,
}
_RESIZES: Final[Settings] = {_PLANNER + "runtime_reconfigure_training": True}
_SWAP: Final[Settings] = _REPLAN | _RESIZES | {_PLANNER + "runtime_cluster_swap_enabled": True}
_POOL: Final[Settings] = _RESIZES | {
    _PLANNER + "elastic_hybrid_planning_enabled": True,
    _PLANNER + "runtime_dynamic_reconfiguration_enabled": True,
}
_ALL: Final[Settings] = _CMLFQ | _SWAP | _POOL
_PLANNED_START: Final[Settings] = {
    _PLANNER + "enabled": True,
    _PLANNER + "initial_allocation_strategy": "grp",
}
_ADDED: Final = {"Planner": _REPLAN, "Swap": _SWAP, "Elastic pool": _POOL}


def from_best_split(job: str, split: Settings) -> dict[str, Settings]:
    """Return the baseline, each mechanism added to it, and all of them together. split: the search's winner."""
    best = _STATIC | split
    rows = {BASELINE: best, "C-MLFQ": _STATIC | _CMLFQ | _mixed_replicas(split["train_gpus"])}
    rows |= {name: best | settings for name, settings in _ADDED.items()}
    rows[ALL] = _ALL | _PLANNED_START
    if job != GROWING:
        rows[ALL_FROM_GUESS] = _ALL | WRONG_GUESS
    return rows


def from_wrong_guess(split: Settings) -> dict[str, Settings]:
    """Return the same baseline, and each mechanism added to a trainer that is far too large."""
    guess = _STATIC | WRONG_GUESS
    rows = {BASELINE: _STATIC | split, "The guess": guess, "C-MLFQ": guess | _CMLFQ}
    rows |= {name: guess | settings for name, settings in _ADDED.items()}
    rows[ALL_FROM_GUESS] = _ALL | WRONG_GUESS
    return rows


def _mixed_replicas(train_gpus: int) -> Settings:
    """On equal replicas C-MLFQ only balances load, so it gets the planner's best layout with two TP sizes."""
    return _PLANNED_START | {
        "train_gpus": train_gpus,
        _INSTANCES: WRONG_GUESS[_INSTANCES],
        _PLANNER + "force_train_gpus": train_gpus,
        _PLANNER + "require_heterogeneous_rollout_tp": True,
        _PLANNER + "runtime_dynamic_reconfiguration_enabled": False,
    }
