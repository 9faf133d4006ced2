"""Named presets of config overrides ("methods"), which a user can specify in place of a router.

They are the setups that Libra's benchmark compares and the optional features that its config search tries.
"""

from copy import deepcopy
from functools import cache
from pathlib import Path
from typing import Any, Final

from libra.config.document import load_document
from libra.config.reading.examples import EXAMPLES
from libra.job.cells import points_of
from libra.policies.registry import BUILT_IN

METHODS: Final = EXAMPLES / "benchmark" / "methods.yaml"
LAYOUT_METHODS: Final = EXAMPLES / "benchmark" / "layout_methods.yaml"
_ENGINE: Final = "heterogeneous_rollout.engine"
_MECHANISMS: Final[dict[str, dict[str, Any]]] = {
    "streaming": {"stream_training": True},
    "start_ahead": {"start_ahead.enabled": True},
    "share_prompts": {"trainer.share_prompts": True},
    "speculation": {f"{_ENGINE}.speculation.enabled": True},
    "group_drafts": {f"{_ENGINE}.speculation.enabled": True, f"{_ENGINE}.speculation.group_drafts": True},
    "fp8": {f"{_ENGINE}.quantization": "fp8", f"{_ENGINE}.kv_cache_dtype": "fp8"},
}
"""The optional features that a search may enable, besides policies and the Elastic Hybrid Pool."""


def methods_in(path: Path) -> dict[str, dict[str, Any]]:
    """Return the config overrides of each variant on a sweep file's `method` axis, by name."""
    document = load_document(path)
    return points_of("method", document.tree["sweep"]["axes"]["method"], document)


def method_settings(name: object) -> dict[str, Any] | None:
    """Return the config overrides of the preset called `name`, or None if there is no such preset."""
    return deepcopy(named_methods().get(name)) if isinstance(name, str) else None


@cache
def named_methods() -> dict[str, dict[str, Any]]:
    """Return the config overrides of every preset (benchmark setup or optional feature), by name.

    Presets that share a name with a built-in router are omitted.
    """
    methods = methods_in(METHODS) | methods_in(LAYOUT_METHODS) | _MECHANISMS
    return {name: settings for name, settings in methods.items() if ("routing", name) not in BUILT_IN}
