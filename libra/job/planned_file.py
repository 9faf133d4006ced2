"""Exports a plan as a self-contained experiment file, with absolute paths so that it can be moved."""

from collections.abc import Mapping
from typing import Any, Final, cast

import yaml

from libra.config.document import apply_overrides, locate_files
from libra.config.launchers import abilities_of
from libra.config.reading.tree import Document, KeyPath, Tree
from libra.config.unchecked import value_at
from libra.cost.model_config import is_hub_id
from libra.job.loading.aliases import ready_for_plan
from libra.job.planning import plan_settings
from libra.job.router_files import WARM_START
from libra.planner.problem import Plan

_PLANNER: Final = "global_resource_planner"
_RUN_RELATIVE_KEY: Final = "cmlfq_tree_path"
PLAN_HEADER: Final = "# Written by `python -m sim plan`"


def planned_experiment(document: Document, plan: Plan, settings: Mapping[str, Any]) -> str:
    """Return the config as YAML, with the plan's GPU allocation and then `settings` applied.

    Raises UserError if they cannot be applied.
    """
    document = standing_alone(with_own_engines(ready_for_plan(document)))
    apply_overrides(document, {**plan_settings(plan), **settings}, "the plan")
    if document.section((_PLANNER,)).tree.get("initial_allocation_strategy") == "grp":
        document.remove(f"{_PLANNER}.fixed_train_gpus")  # It would take effect under `configured`.
        document.replace(f"{_PLANNER}.initial_allocation_strategy", "configured", "the plan")
    return f"{PLAN_HEADER}: {plan}.\n{dumped(document)}"


def with_own_engines(document: Document) -> Document:
    """Switch a config from external engines to engines that Libra launches, in place.

    A new plan needs different engines from those that are already running.
    """
    if not abilities_of(value_at(document, "executor.launcher")).starts_engines:
        del document.tree["executor"]["launcher"]
        document.replace("executor.engines.endpoints", [], "the plan")
    return document


def standing_alone(document: Document) -> Document:
    """Remove the config's `sweep:` block and make its file paths absolute, in place."""
    document.tree.pop("sweep", None)
    locate_files(document.tree, document)
    document.tree = _with_absolute_paths(document.tree, (), document)
    return document


def dumped(document: Document) -> str:
    return yaml.dump(document.tree, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=120)


def absolute_yaml(document: Document, settings: Mapping[str, Any]) -> str:
    """Return the config as YAML with absolute file paths, and with `settings` applied verbatim."""
    document = Document(_with_absolute_paths(document.tree, (), document))
    apply_overrides(document, settings, "the job")
    return dumped(document)


class _Dumper(yaml.SafeDumper):
    """A YAML dumper that quotes strings such as `1e6`, which would otherwise be read back as numbers."""

    def represent_text(self, text: str) -> yaml.ScalarNode:
        try:
            float(text)
        except ValueError:
            return yaml.ScalarNode("tag:yaml.org,2002:str", text)
        return yaml.ScalarNode("tag:yaml.org,2002:str", text, style="'")


_Dumper.add_representer(str, _Dumper.represent_text)


def _with_absolute_paths(value: Any, place: KeyPath, document: Document) -> Any:
    if isinstance(value, dict):
        items = cast(Tree, value).items()
        return {key: _with_absolute_paths(item, (*place, key), document) for key, item in items}
    if isinstance(value, list):
        return [
            _with_absolute_paths(item, (*place, i), document) for i, item in enumerate(cast(list[Any], value))
        ]
    if not (isinstance(value, str) and value):
        return value
    key, folder = str(place[-1]), document.folder_of(place)
    if key == _RUN_RELATIVE_KEY or (key == "model_path" and is_hub_id(value, folder)):
        return value
    is_function = ".py:" in value and (folder / value.rpartition(":")[0]).is_file()
    names_a_file = key in ("path", WARM_START) or key.endswith("_path")
    return str((folder / value).resolve()) if names_a_file or is_function else value
