"""Keeps the simulated model (`model_arch_config`) the same as the trained one (`executor.model_path`)."""

import difflib
import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from libra.config.models.hub_config import locate_model, model_folder
from libra.config.schema import ExperimentConfig
from libra.config.unchecked import origin_at
from libra.core.errors import UserError
from libra.cost.hardware import Model, catalogue, catalogue_name, catalogue_name_of_hub_id, find_model
from libra.cost.model_config import is_hub_id
from libra.job.choices import KEPT_DEFAULT
from libra.job.spec.spec import Spec

SIMULATED_MODEL: Final = "model_arch_config"
_TRAINED: Final = "executor.model_path"


def trained_folder(spec: Spec) -> Path | None:
    """Return the folder that `executor.model_path` names, or None if it is unset or not at hand."""
    name, base = spec.executor.model_path, spec.document.folder_of(("executor", "model_path"))
    return model_folder(name, base) if name else None


def derive_model(spec: Spec) -> None:
    """Simulate the model that the job trains.

    A job for CPUs may name another, because only one tiny model has CPU costs.

    Raises:
        UserError: If the trained model cannot be read, or the job names a different one to simulate.
    """
    given = spec.experiment.model_arch_config
    if given is None:
        spec.experiment.model_arch_config = model = _located_trained_model(spec)
        spec.credit(SIMULATED_MODEL, model, origin_at(spec.document, _TRAINED))
        return
    is_kept = origin_at(spec.document, SIMULATED_MODEL) == KEPT_DEFAULT
    if not (spec.is_on_cpu or is_kept) and (problem := other_model(spec)):
        raise spec.error(SIMULATED_MODEL, problem)


def _located_trained_model(spec: Spec) -> str | dict[str, Any]:
    """Return the value of `model_arch_config` for the trained model, approximating an unknown family."""
    name, base = spec.executor.model_path or "", spec.document.folder_of(("executor", "model_path"))
    reference = name if is_hub_id(name, base) else str(trained_folder(spec))
    try:
        located = locate_model(reference, base)
        return (
            located
            if located == catalogue_name_of_hub_id(name)
            else catalogue_name(find_model(located)) or located
        )
    except UserError as error:
        with suppress(UserError):
            located = locate_model({"base": reference, "approximate": True}, base)
            find_model(located)
            return located
        if "/" not in name and not (base / name).exists() and (hub_id := _closest_hub_id(name)):
            problem = f"{name!r} is neither a folder nor a hub id. Did you mean {hub_id!r}?"
            raise spec.error(_TRAINED, problem) from None
        remark = f" (as {SIMULATED_MODEL}, which names the model to simulate)"
        raise UserError((error, remark), place=origin_at(spec.document, _TRAINED), key=_TRAINED) from None


def _closest_hub_id(name: str) -> str | None:
    """Return the hub id of the catalogue model whose name is most similar to `name`, or None if none is close."""
    hub_ids = {
        model.lower(): found[0]
        for model, entry in catalogue("models").items()
        if (found := re.search(r"[\w.-]+/[\w.-]+", entry["source"]))
        and catalogue_name_of_hub_id(found[0]) == model
    }
    close = difflib.get_close_matches(name.lower(), hub_ids, n=1, cutoff=0.8)
    return hub_ids[close[0]] if close else None


def other_model(spec: Spec) -> str:
    """Return how the simulated model differs from the trained one, or "".

    A model that is not at hand is taken to be the one named, and a real run checks it once it has the files.
    """
    name, simulated = spec.executor.model_path, spec.experiment.model_arch_config
    path = name and str(trained_folder(spec) or catalogue_name_of_hub_id(name) or "")
    with suppress(UserError):
        if path and simulated is not None:
            return model_mismatch(simulated, find_model(path), path)
    return ""


def model_mismatch(simulated: str | Mapping[str, Any], trained: Model, path: str) -> str:
    """Return the problem with `model_arch_config` if its shape is not the trained model's, or else ""."""
    model = find_model(simulated)
    if model.same_shape(replace(trained, weight_dtype=model.weight_dtype, kv_dtype=model.kv_dtype)):
        return ""
    return (
        f"{simulated if isinstance(simulated, str) else model.name}, but {_TRAINED} is another model; "
        f"leave it out, or set it to {catalogue_name(trained) or path}"
    )


def model_warnings(experiment: ExperimentConfig) -> list[str]:
    """Return caveats about the cost model's accuracy for this experiment's model and speculative decoding."""
    model = experiment.model
    found = model.caveats(experiment.heterogeneous_rollout.max_model_len)
    if (speculation := experiment.heterogeneous_rollout.engine.speculation).enabled:
        found.append(speculation.caveat())
    return found
