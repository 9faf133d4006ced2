"""Parsing of the objects that TRL users pass to `GRPOTrainer`. TRL and peft need not be installed."""

import dataclasses
import json
import os
from argparse import Namespace
from collections.abc import Mapping
from enum import Enum
from types import SimpleNamespace
from typing import Any, Final

from executor.system.error_text import first_line
from libra.config.trl import ONLY, SETTINGS, chooses_algorithm
from libra.core.errors import UserError
from libra.system.hub_retries import retried

UNQUANTISED: Final = "an adapter then trains on the unquantised weights, which need more memory"
_UNSUPPORTED_ARGUMENTS: Final = {
    "callbacks": "read run.steps afterwards, or log with report_to",
    "optimizers": "Libra trains with AdamW, by learning_rate and lr_scheduler_type",
    "quantization_config": UNQUANTISED,
    "reward_processing_classes": "call the reward model in a function",
    **dict.fromkeys(("tools", "rollout_func", "environment_factory"), "write an agent or an environment"),
}
"""The unsupported `GRPOTrainer` arguments, each with its alternative."""
_OLD_TRL_DEFAULTS: Final = {"loss_type": "grpo", "use_bias_correction_kl": False}
"""The implied values of fields that older TRL configs lack."""
_AUTO_SET_FIELDS: Final = (
    "accelerator_config",
    "fsdp_config",
    "disable_tqdm",
    "dataloader_pin_memory",
    "local_rank",
    "pad_to_multiple_of",
)
"""The config fields that transformers modifies automatically."""
_GENERATION: Final = {
    "top_p": "top_p",
    "top_k": "top_k",
    "max_new_tokens": "max_completion_length",
    "max_tokens": "max_completion_length",
}
"""The TRL setting that each supported `generation_kwargs` entry overrides."""


class TrlArguments:
    """The parsed TRL-style keyword arguments of `executor.train`. Unsupported ones raise UserError.

    Attributes:
        values: The `GRPOConfig` settings.
        tasks: The `train_dataset`, `reward_funcs` and `eval_dataset` arguments.
        tokenizer: The given tokenizer, or None.
        is_trls: Whether TRL's defaults replace Libra's. They do if `args`, `train_dataset`, `reward_funcs` or
            a TRL algorithm setting is given.
    """

    def __init__(self, keywords: Mapping[str, Any]) -> None:
        given = dict(keywords)
        for name, instead in _UNSUPPORTED_ARGUMENTS.items():
            if plain(given.pop(name, None)) not in (None, [], (), (None, None), [None, None]):
                raise UserError(f"{name}: is not supported, so leave it out; {instead}")
        self.tasks = {
            name: given.pop(name, None) for name in ("train_dataset", "reward_funcs", "eval_dataset")
        }
        self.tokenizer = given.pop("processing_class", None)
        if self.tokenizer is None:
            self.tokenizer = given.pop("tokenizer", None)  # The argument's name before transformers 4.46.
        args = given.pop("args", None)
        self.values = config_values(args) | config_values(given)
        of_trainer = (args, self.tasks["train_dataset"], self.tasks["reward_funcs"])
        self.is_trls = any(each is not None for each in of_trainer) or chooses_algorithm(self.values)
        self._read_generation_kwargs()

    def _read_generation_kwargs(self) -> None:
        """Convert supported `generation_kwargs` to regular TRL settings. The rest stay, to be rejected later."""
        if not isinstance(entries := self.values.get("generation_kwargs"), dict):
            return
        idle = {"do_sample": True, "temperature": self.values.get("temperature", 1.0)}
        idle["eos_token_id"] = getattr(self.tokenizer, "eos_token_id", None)
        others = self.values["generation_kwargs"] = {}
        for name, value in config_values(entries).items():
            if name in _GENERATION:
                self.values[_GENERATION[name]] = value
            elif name not in ("pad_token_id", "use_cache") and value != idle.get(name):
                others[name] = value


def config_values(args: Any) -> dict[str, Any]:
    """Return a `GRPOConfig`, mapping or namespace as a dict.

    `GRPOConfig` fields are omitted if they have their default value and Libra does not read them.
    """
    if isinstance(args, Namespace | SimpleNamespace):
        args = vars(args)
    if args is None or isinstance(args, Mapping):
        return {str(name): plain(value) for name, value in (args or {}).items()}
    base = next((each for each in reversed(type(args).__mro__) if each.__name__ == "GRPOConfig"), None)
    if base is None or not dataclasses.is_dataclass(base):
        raise UserError(f"args: is a {type(args).__name__}; give TRL's GRPOConfig, or a dict of its settings")
    values = dict(_OLD_TRL_DEFAULTS)
    for each in dataclasses.fields(base):  # Skip a subclass's fields, which belong to the user's script.
        value = plain(getattr(args, each.name))
        default = each.default if each.default_factory is dataclasses.MISSING else each.default_factory()
        is_changed = value != default and bool(value or default) and each.name not in _AUTO_SET_FIELDS
        if each.init and (is_changed or each.name in (*SETTINGS, *ONLY, "bf16")):
            values[each.name] = value
    if sampling := getattr(args, "vllm_sampling_params", None):  # Unsloth's subclass uses this for sampling.
        values["vllm_sampling_params"] = sampling
    return values


def lora_values(config: Any) -> dict[str, Any]:
    """Return a `LoraConfig` or mapping as a dict of plain values."""
    if isinstance(config, Mapping):
        return {str(name): plain(value) for name, value in config.items()}
    if type(config).__name__ != "LoraConfig" or not dataclasses.is_dataclass(config):
        raise UserError(
            f"peft_config: is a {type(config).__name__}; give peft's LoraConfig, or a dict of its fields"
        )
    return {each.name: plain(getattr(config, each.name)) for each in dataclasses.fields(config)}


def plain(value: Any) -> Any:
    """Convert an enum member, path, array or array scalar to a built-in value. Others pass through."""
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    return value.tolist() if hasattr(type(value), "tolist") else value


def model_name(model: Any) -> str:
    """Return a model's hub id or folder as a string, or raise UserError if `model` is neither."""
    if isinstance(model, str | os.PathLike) and os.fspath(model):
        return os.fspath(model)
    raise UserError(
        f"model: is {model!r:.40}; give a hub id, a folder, or a loaded model of transformers or peft"
    )


def pretrained(loader: str, model: str, fix: str) -> Any:
    """Load a tokenizer or config from a hub id or folder, using the transformers class named `loader`."""
    import transformers  # pyright: ignore[reportMissingImports]

    name, _, revision = (model, "", "") if os.path.isdir(model) else model.partition("@")
    try:
        load = getattr(transformers, loader).from_pretrained
        return retried(lambda: load(name, revision=revision or None, trust_remote_code=False))
    except Exception as error:
        raise UserError(f"model: {loader} cannot read {model} ({first_line(error):.200}); {fix}") from None


def described(tokenizer: Any) -> str:
    """Serialize a tokenizer's templates, BOS, EOS, vocabulary and a sample encoding. Libra never uses padding."""
    names = ("chat_template", "response_template", "bos_token", "eos_token")
    parts = [getattr(tokenizer, name, None) for name in names]
    return json.dumps([*parts, tokenizer.get_vocab(), tokenizer.encode("A 1.")], sort_keys=True, default=str)
