"""Support for `cost.profile`, a preset of settings that model one RL framework (`catalogue/profiles.yaml`)."""

from dataclasses import asdict
from typing import Any, Final, cast

from libra.config._reading.origin import DEFAULT
from libra.config.document import Document, Tree
from libra.config.unchecked import origin_at, value_at
from libra.core.errors import UserError
from libra.cost.hardware import catalogue, catalogue_twin, find_gpu

PROFILE: Final = "cost.profile"
VERSIONS: Final = {
    "nemo_rl": "fitted to NeMo RL 0.3 to 0.6",
    "nemo_rl_0.8": "checked against NeMo RL 0.8",
    "verl": "fitted to broadcasts of verl's commit 1dda039b, and to logs of other versions",
    "slime": "fitted to no version",
}
"""The framework versions that each profile models. Other versions may be much faster or slower."""
_UNFITTED: Final = {"cost.rollout.estimates": "tables", "cost.train.compute.scales_by_gpu": False}
_COMPUTE: Final = "cost.train.compute"
_RESUBMISSION_WAIT: Final = "cost.rollout.resubmission_wait_s"
_B200: Final = "cost.rollout.full_b200_bandwidth"
_ADDED: Final = (
    (_COMPUTE, "fused_kernels"),
    (_COMPUTE, "bounded"),
    (_COMPUTE, "fitted_to_ranks"),
    ("cost.train", "weighted_attention"),
    ("cost.rollout", "bounded"),
    ("cost.rollout", "slow_kernels"),
    ("cost.rollout", "network_latency"),
    ("cost.rollout", "full_b200_bandwidth"),
)
"""The cost model flags that default to true, but were effectively false in releases that lacked them."""


def with_profile(document: Document, *, runs: bool) -> Document:
    """Return the config with unset keys filled from its `cost.profile` preset.

    Args:
        runs: Whether the config is for the executor, which rejects other frameworks' profiles.
    """
    name = value_at(document, PROFILE)
    if not isinstance(name, str) or name not in catalogue("profiles"):
        return document  # Validation reports an unknown name.
    if runs:
        check_real_profile(document)
    document = document.copy()
    for key, value in catalogue("profiles")[name].items():
        if _is_unset(document.tree, key):
            document.replace(key, value, f"profile {name}")
    return document


def check_real_profile(document: Document) -> None:
    """Raise UserError if `cost.profile` models a framework other than Libra."""
    name = value_at(document, PROFILE)
    if name not in (None, "libra"):
        raise UserError(
            f"{name} is simulated only; leave it out", place=origin_at(document, PROFILE), key=PROFILE
        )


def with_recorded_costs(config: Tree) -> Tree:
    """Return a config saved by an earlier release, with newer cost model options set to their old behavior.

    The result has the cost models that the run's policies saw.
    """
    document = Document(config).copy()
    if value_at(document, "cost.rollout") is not None and _is_unset(config, "cost.rollout.estimates"):
        for key, value in _UNFITTED.items():
            document.replace(key, value, DEFAULT)
    for section, name in _ADDED:
        if value_at(document, section) is not None and _is_unset(config, f"{section}.{name}"):
            document.replace(f"{section}.{name}", False, DEFAULT)
    if value_at(document, "cost.rollout") is not None and _is_unset(config, _RESUBMISSION_WAIT):
        document.replace(_RESUBMISSION_WAIT, 0.0, DEFAULT)
    hardware = value_at(document, "hardware_config")
    has_own_factor = isinstance(hardware, dict) and "engine_bandwidth_factor" in hardware
    if has_own_factor and value_at(document, "cost.rollout") is not None and _is_unset(config, _B200):
        # Earlier releases also applied the stored `engine_bandwidth_factor`.
        document.replace(_B200, True, DEFAULT)
    if isinstance(hardware, dict) and _is_unset(config, "cost.rollout.bounded"):
        document.tree["hardware_config"] = _exact_match_gpu_spec(cast(Tree, hardware))
    for key in ("workload", "workload.simulated"):
        _keep_recorded_workload(document, key)
    return document.tree


def _keep_recorded_workload(document: Document, key: str) -> None:
    """Set the workload options that an earlier release's saved config lacks to their old behavior.

    For example, a trace's prompt groups are not resized to `n_samples`, and gradual changes in the workload
    (`drift`) span all prompts.
    """
    workload = value_at(document, key)
    if not isinstance(workload, dict):
        return
    stored = cast(Tree, workload)
    if stored.get("kind") in ("turns", "run") and "regroup" not in stored:
        document.replace(f"{key}.regroup", False, DEFAULT)
    for name in ("tidy", "details", "recorded_usage"):
        if stored.get("kind") == "turns" and name not in stored:
            document.replace(f"{key}.{name}", False, DEFAULT)
    if stored.get("drift") and "over_groups" not in stored["drift"]:
        document.replace(f"{key}.drift.over_groups", stored["num_prompts"] * stored["num_epochs"], DEFAULT)


def _exact_match_gpu_spec(hardware: Tree) -> Tree:
    """Return a custom GPU's spec as earlier releases interpreted it.

    They reused a built-in GPU's measurements and constants only if its speed matched exactly.
    """
    gpu = find_gpu(hardware)
    twin = catalogue_twin(gpu)
    figures = {key: value for key, value in asdict(gpu).items() if key not in ("base", "architecture")}
    return figures | ({"base": twin.name} if twin else {"architecture": "other"})


def _is_unset(tree: Tree, key: str) -> bool:
    """Return whether a dotted key is absent. Return False if one of its parents is not a mapping."""
    node: Any = tree
    for name in key.split("."):
        if not isinstance(node, dict):
            return False
        if name not in node:
            return True
        node = cast(Tree, node)[name]
    return False
