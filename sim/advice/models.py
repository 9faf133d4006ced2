"""Identification of a job's model architecture from a hub ID, a checkpoint path or Megatron flags."""

import math
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from libra.config.model_files import locate_model
from libra.core.errors import UserError
from libra.core.findings import Finding
from libra.cost.hardware import Model, catalogue, catalogue_name_of_hub_id, find_model, model_names
from libra.cost.model_config import is_hub_id
from libra.frameworks.files import is_file
from libra.frameworks.job import Job, Scorer
from libra.frameworks.options import MODEL, setting
from sim.advice.readers.source import Source

_NO_SHAPE: Final = {"num_hidden_layers": 0, "hidden_size": 0}


@dataclass(frozen=True, slots=True)
class SimulatedModel:
    """The model architecture used to predict a job's time and memory.

    Attributes:
        config: The value of `model_arch_config`.
        is_guess: Whether the real model is unknown and another stands in for it. The stand-in has a similar size. If
            none does, a critic or reward model uses the policy model.
    """

    config: str | dict[str, Any]
    note: str = ""
    is_guess: bool = False


def named_model(name: str) -> SimulatedModel:
    """Resolve the `--model` option to an architecture, raising `UserError` if it is unknown."""
    try:
        exact = {each.lower(): each for each in model_names()}.get(name.lower(), name)
        config = locate_model(str(Path(name).resolve()) if Path(name).exists() else exact, Path())
        find_model(config)
    except UserError as error:
        raise UserError(error, place=MODEL) from None
    return SimulatedModel(config)


def scorer_of(scorer: Scorer | None, job: Job, policy: SimulatedModel) -> SimulatedModel | None:
    """Return the architecture of a critic or reward model, or None if `scorer` is None.

    An unknown model is replaced by a known model of similar size, or by the policy model if there is none.
    """
    if scorer is None:
        return None
    path = scorer.model
    if path in ("", job.model):
        return SimulatedModel(policy.config)
    if is_file(Path(path) / "config.json"):
        return SimulatedModel(_validated_config(str(Path(path).resolve())))
    if known := _by_name(reversed(path.split("/"))):
        return SimulatedModel(known)
    substitute = _by_size(path, job)
    note = f"{_last_part(path)} is unknown here, and {substitute or 'the policy'} stands in for it"
    return SimulatedModel(substitute or policy.config, note, is_guess=True)


def model_of(job: Job, source: Source, logged: Mapping[str, Any] | None = None) -> SimulatedModel:
    """Identify the job's model architecture, raising `UserError` if that is impossible.

    Args:
        logged: The model's `config.json`, as printed in a training log.
    """
    path = job.model
    if path and is_file(Path(path) / "config.json"):
        return SimulatedModel(_validated_config(str(Path(path).resolve())))
    by_name = _by_name(reversed(path.split("/")))
    known = by_name or _by_name(name.rpartition("/")[2] for name in source.sourced_names)
    if logged and not (
        known and _has_shape(find_model(known), {**_NO_SHAPE, **logged.get("text_config", logged)})
    ):
        with suppress(UserError):
            keys = {**logged, "name": _last_part(path) or "the log's model"}
            return SimulatedModel(_validated_config(keys), f"{keys['name']} has the shape that the log gives")
    if known and _has_shape(find_model(known), job.shape):
        is_exact = known == catalogue_name_of_hub_id(path.rstrip("/"))
        note = Finding.detail("model_shape", f"{_last_part(path) or 'the model'} has the shape of {known}")
        return SimulatedModel(known, "" if is_exact else note)
    if job.shape:
        return _by_shape(job.shape, _last_part(path))
    if is_hub_id(path, Path()):
        with suppress(UserError):
            return SimulatedModel(_validated_config(locate_model(path, Path())))
    if substitute := _by_size(path, job):
        return SimulatedModel(
            substitute,
            f"{_last_part(path)} is unknown here, and {substitute} stands in for it; give its config.json "
            "with --model",
            is_guess=True,
        )
    key = source.framework.MODEL_KEY
    missing = source.settings.entries[key].value if key in source.settings else None
    if missing is not None and missing.missing:
        name = missing.variable or key.lstrip("-")
        raise UserError(
            f"{missing.missing}, and {key} depends on it",
            fix=("give ", MODEL, ", or ", setting(name)),
        )
    if known := _by_name([source.path.stem]):
        return SimulatedModel(known, f"the model is {known}, as the file's name says (--model)")
    raise source.settings.error(
        key, (f"{path[:80]!r} names no known model; give its name or config.json with ", MODEL)
    )


def _validated_config(config: str | dict[str, Any]) -> str | dict[str, Any]:
    """Validate a model config, marking it approximate if its architecture is unsupported.

    Predictions for an approximate model carry a warning.
    """
    try:
        find_model(config)
    except UserError:
        keys = {"base": config} if isinstance(config, str) else config
        config = locate_model(keys | {"approximate": True}, Path())
        find_model(config)
    return config


def _last_part(path: str) -> str:
    return path.rstrip("/").rpartition("/")[2][:60]


def _normalized_name(name: str) -> str:
    """Normalize a model name, so that `Qwen2_5-7b` and `qwen2.5-7B-Instruct` share a prefix."""
    name = re.sub(r"(?<=[a-z]\d)_(?=\d[-_])", ".", re.sub(r"(?<=\db)(?=a\d+b)", "-", name.lower()))
    name = re.sub(r"\b(llama|glm|gemma)-(?=\d)", r"\1", re.sub(r"[^a-z\d.]+|\.(?!\d)", "-", name))
    return f"-{name.replace('qwen2-', 'qwen2.5-').replace('qwen3.6-', 'qwen3.5-')}-"


def _by_name(parts: Iterable[str]) -> str:
    """Return the catalogue model named in the first path component that contains one, or "".

    The longest matching name or alias wins.
    """
    names = {
        _normalized_name(alias): name
        for name, entry in catalogue("models").items()
        for alias in (name, *entry.get("aliases", ()))
    }
    for part in parts:
        if found := max((each for each in names if each in _normalized_name(part)), key=len, default=""):
            return _with_precision_suffix(names[found], _normalized_name(part))
    return ""


def _with_precision_suffix(name: str, tokens: str) -> str:
    """Append `-INT4` or `-FP8` to a model's name if the checkpoint's name, `tokens`, implies it."""
    model, released = find_model(name), catalogue("models")[name].get("released_in_int4", ())
    if model.num_experts and (
        "-int4-" in tokens or any(tokens.endswith(_normalized_name(each)) for each in released)
    ):
        return f"{name}-INT4"
    return f"{name}-FP8" if "-fp8-" in tokens and model.weight_dtype == "bf16" else name


def _has_shape(model: Model, shape: Mapping[str, Any]) -> bool:
    return not shape or (model.num_layers, model.hidden) == (shape["num_hidden_layers"], shape["hidden_size"])


def _by_shape(shape: Mapping[str, Any], name: str) -> SimulatedModel:
    keys = {"name": name or "the script's model", "model_type": "llama", **shape}
    if "num_experts" in shape or "kv_lora_rank" in shape:
        keys |= {"model_type": "megatron", "approximate": True}
    find_model(keys)
    return SimulatedModel(keys, f"{keys['name']} has the shape that the script's Megatron flags give")


def _by_size(path: str, job: Job) -> str:
    """Return the catalogue model closest to the size in a name such as `MiMo-7B` or `X-30B-A3B`.

    Only models with uniform layers qualify. Return "" if none is within about a factor of 2.
    """
    path = re.sub(
        r"(/(actor|huggingface|hf|merged|snapshots/\w+|(global_)?step_?\d+|checkpoint-\d+))+/?$", "", path
    )
    match = re.search(
        r"(?:(?<![a-z\d.])e?|(?<=qwen)|(?<=llama))(\d+(?:\.\d+)?)b(?:-?a(\d+(?:\.\d+)?)b)?(?![a-z])",
        _last_part(path).lower(),
    )
    if match is None or not float(match[1]):
        return ""
    trainer, engines = job.deployment.trainer, job.deployment.engines
    is_moe = bool(match[2]) or trainer.ep > 1
    distances = {
        model.name: abs(math.log(model.num_params / 1e9 / float(match[1])))
        for model in map(find_model, model_names())
        if not model.layers
        and bool(model.num_experts) == is_moe
        and model.num_heads % math.lcm(trainer.tp, engines.tp // engines.dp) == 0
    }
    nearest = min(distances, key=distances.__getitem__, default="")
    return nearest if nearest and distances[nearest] <= math.log(2.1) else ""
