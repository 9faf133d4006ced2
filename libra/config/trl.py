"""Translation of TRL `GRPOConfig` and peft `LoraConfig` values into Libra's config, without either library.

The tables of equivalent settings serve `executor.train`, the `advise` command, error hints and the manual. Defaults
are those of TRL 1.20.
"""

import difflib
import math
import re
from collections.abc import Mapping
from typing import Any, Final, NamedTuple, cast

GRPO: Final = "executor.trainer.grpo."
ADAM: Final = "executor.trainer.optimizer."
_ACTOR: Final = "actor."


class Setting(NamedTuple):
    """A TRL or peft setting's default value and its equivalents in Libra and verl.

    Attributes:
        key: Libra's config key.
        verl: The name in verl, without the `actor_rollout_ref` prefix.
        is_copied: Whether the value needs no conversion.
    """

    default: Any
    key: str
    verl: str = ""
    is_copied: bool = True


SETTINGS: Final = {
    "max_steps": Setting(-1, "total_steps", "trainer.total_training_steps", False),
    "num_train_epochs": Setting(3.0, "total_steps", "trainer.total_epochs", False),
    "per_device_train_batch_size": Setting(8, "batch_size", "data.train_batch_size", False),
    "gradient_accumulation_steps": Setting(1, "batch_size", "", False),
    "generation_batch_size": Setting(None, "batch_size", "", False),
    "steps_per_generation": Setting(None, "trainer.mini_batches", f"{_ACTOR}ppo_mini_batch_size", False),
    "num_generations": Setting(8, "n_samples", "rollout.n"),
    "max_completion_length": Setting(512, "executor.sampling.max_new_tokens", "data.max_response_length"),
    "temperature": Setting(1.0, "executor.sampling.temperature", "rollout.temperature"),
    "top_p": Setting(1.0, "executor.sampling.top_p", "rollout.top_p", False),
    "top_k": Setting(0, "executor.sampling.top_k", "rollout.top_k", False),
    "vllm_max_model_length": Setting(
        None, "heterogeneous_rollout.max_model_len", "rollout.max_model_len", False
    ),
    "learning_rate": Setting(1e-6, f"{ADAM}lr", f"{_ACTOR}optim.lr"),
    "lr_scheduler_type": Setting("linear", f"{ADAM}lr_schedule", f"{_ACTOR}optim.lr_scheduler_type", False),
    "warmup_steps": Setting(0, f"{ADAM}lr_warmup_steps", f"{_ACTOR}optim.lr_warmup_steps", False),
    "adam_beta1": Setting(0.9, f"{ADAM}beta1"),
    "adam_beta2": Setting(0.999, f"{ADAM}beta2", f"{_ACTOR}optim.betas"),
    "adam_epsilon": Setting(1e-8, f"{ADAM}eps"),
    "weight_decay": Setting(0.0, f"{ADAM}weight_decay", f"{_ACTOR}optim.weight_decay"),
    "max_grad_norm": Setting(1.0, f"{ADAM}clip_grad", f"{_ACTOR}grad_clip"),
    "beta": Setting(0.0, f"{GRPO}kl_coef", f"{_ACTOR}kl_loss_coef"),
    "use_bias_correction_kl": Setting(True, f"{GRPO}kl_importance_weight"),
    "loss_type": Setting("dapo", f"{GRPO}loss_aggregation", f"{_ACTOR}loss_agg_mode", False),
    "importance_sampling_level": Setting("token", f"{GRPO}loss", f"{_ACTOR}policy_loss.loss_mode", False),
    "epsilon": Setting(0.2, f"{GRPO}clip", f"{_ACTOR}clip_ratio_low", False),
    "epsilon_high": Setting(None, f"{GRPO}clip_high", f"{_ACTOR}clip_ratio_high", False),
    "scale_rewards": Setting(
        "group", f"{GRPO}normalize_advantage_std", "algorithm.norm_adv_by_std_in_grpo", False
    ),
    "vllm_importance_sampling_clip_max": Setting(3.0, f"{GRPO}importance_cap", "", False),
    "mask_truncated_completions": Setting(False, "executor.overlong.mask"),
    "shuffle_dataset": Setting(True, "workload.shuffle", "data.shuffle"),
    "seed": Setting(42, "seed"),
    "chat_template_kwargs": Setting(None, "executor.chat_template_kwargs", "data.apply_chat_template_kwargs"),
    "trust_remote_code": Setting(False, "executor.trainer.trust_remote_code"),
    "eval_steps": Setting(None, "executor.evaluation.interval_steps", "trainer.test_freq", False),
    "num_generations_eval": Setting(None, "executor.evaluation.n_samples", "rollout.val_kwargs.n", False),
    "save_steps": Setting(500, "executor.checkpoint.interval_steps", "trainer.save_freq", False),
    "save_total_limit": Setting(None, "executor.checkpoint.keep", "trainer.max_actor_ckpt_to_keep", False),
    "report_to": Setting("none", "executor.logging", "trainer.logger", False),
}
MODIFIERS: Final[dict[str, Any]] = {
    "output_dir": None,
    "reward_weights": None,
    "model_init_kwargs": None,
    "max_prompt_length": None,
    "lr_scheduler_kwargs": None,
    "warmup_ratio": None,
    "optim": "adamw_torch",
    "bf16": None,
    "fp16": False,
    "use_cpu": False,
    "disable_dropout": False,
    "use_vllm": False,
    "vllm_importance_sampling_correction": True,
    "vllm_importance_sampling_mode": "sequence_mask",
    "vllm_importance_sampling_cap": None,
    "eval_strategy": "no",
    "save_strategy": "steps",
    "logging_steps": 10,
    "run_name": None,
    "project": "huggingface",
    "num_processes": 1,
    **dict.fromkeys(("push_to_hub", "hub_model_id", "hub_private_repo", "hub_token", "hub_revision")),
}
"""The defaults of TRL settings that Libra reads but that have no single equivalent key. `num_processes` comes
from accelerate.
"""

NEUTRAL: Final = (
    "seed", "temperature", "top_p", "top_k", "weight_decay", "chat_template_kwargs", "trust_remote_code",
    "save_steps", "save_total_limit", "eval_steps", "num_generations_eval", "report_to", "run_name", "project",
    "logging_steps", "output_dir", "use_cpu", "resume_from_checkpoint", "reward_weights", "model_init_kwargs",
    "push_to_hub", "hub_model_id", "hub_private_repo", "hub_token", "hub_revision",
)  # fmt: skip
"""The settings that do not switch a job to TRL's algorithm defaults, because Libra has a key of the same name
or they do not affect the algorithm.
"""

_OFF: Final = (
    "min_p", "generation_kwargs", "vllm_structured_outputs_regex", "vllm_guided_decoding_regex", "sync_ref_model",
    "entropy_coef", "use_adaptive_entropy", "router_aux_loss_coef", "cast_lm_head_to_fp32",
    "vllm_importance_sampling_clip_min", "max_tool_calling_iterations", "neftune_noise_alpha",
    "label_smoothing_factor", "optim_args", "optim_target_modules", "full_determinism", "auto_find_batch_size",
    "ignore_data_skip", "eval_delay", "load_best_model_at_end", "log_completions_hub_repo",
    "enable_jit_checkpoint",
)  # fmt: skip
ONLY: Final[dict[str, tuple[Any, ...]]] = {
    **dict.fromkeys(("repetition_penalty", "num_iterations", "top_entropy_quantile"), (1,)),
    "multi_objective_aggregation": ("sum_then_normalize",),
    "train_sampling_strategy": ("random",),
    "resume_from_checkpoint": (None, False, True),
    "delta": (None,),
    "off_policy_mask_threshold": (None,),
    **dict.fromkeys(_OFF, (False, None, {}, "")),
}
"""The TRL features that Libra lacks, each with the values that disable it. Any other value is rejected."""

_OWN_WAY: Final = {
    "Libra runs its own vLLM": (
        r"use_vllm|vllm_(mode|model_impl|server_\w+|group_port|device|dtype|gpu_memory_utilization|max_model_len|"
        r"tensor_parallel_size|enable_sleep_mode|enable_prefix_caching)|cache_implementation|use_transformers_\w+|"
        r"transformers_continuous_batching_config|ds3_gather_for_generation"
    ),
    "Libra chooses kernels and memory": (
        r"(gradient|activation)_checkpointing(_kwargs)?|activation_offloading|use_liger_\w+|liger_kernel_config|"
        r"torch_compile\w*|torch_empty_cache_steps|tf32|deepspeed|fsdp\w*|ddp_\w+|(accelerator|parallelism)_config|"
        r"dataloader_\w+|pad_to_multiple_of|per_device_eval_batch_size|use_cache|local_rank|(bf|fp)16_full_eval|"
        r"eval_(accumulation_steps|do_concat_batches|use_gather_object)|average_tokens_across_devices|label_names|"
        r"half_precision_backend"
    ),
    "every step is logged": (
        r"logging_\w+|log_(level\w*|on_each_node|completions|multimodal|unique_prompts)|wandb_log_unique_prompts|"
        r"num_completions_to_print|disable_tqdm|skip_memory_metrics|debug|"
        r"include_(num_input_tokens_seen|tokens_per_second|for_metrics)"
    ),
    "checkpoints are whole, and both ends are evaluated": (
        r"save_(only_model|on_each_node|safetensors)|overwrite_output_dir|restore_callback_states_from_checkpoint|"
        r"eval_on_start|do_(train|eval|predict)|prediction_loss_only|batch_eval_metrics"
    ),
    "Libra orders the data by seed": r"data_seed",
    "rewards get every column": r"remove_unused_columns",
    "only the final model is pushed": r"hub_(strategy|always_push)",
    "their features are off": (
        r"trackio_\w+|sapo_\w+|vespo_\w+|ref_model_\w+|entropy_(coef_\w+|target)|metric_for_best_model|"
        r"greater_is_better|length_column_name"
    ),
}
"""Regexes for TRL infrastructure settings that do not affect gradients, keyed by the reason Libra ignores them."""

LORA: Final = {
    "r": Setting(8, "trainer.lora.rank", "model.lora_rank"),
    "lora_alpha": Setting(8, "trainer.lora.alpha", "model.lora_alpha"),
    "lora_dropout": Setting(0.0, "trainer.lora.dropout"),
    "target_modules": Setting(None, "trainer.lora.target_modules", "model.target_modules", False),
}
LORA_ONLY: Final[dict[str, tuple[Any, ...]]] = {
    "task_type": ("CAUSAL_LM", None),
    "peft_type": ("LORA", None),
    "bias": ("none",),
    "init_lora_weights": (True,),
    "megatron_core": ("megatron.core",),
    "qalora_group_size": (16,),
}
"""The only accepted values of these `LoraConfig` fields. Other unsupported fields must be empty or off,
unless they are a saved adapter's metadata.
"""
_LORA_DESCRIBES: Final = (
    "peft_version",
    "auto_mapping",
    "base_model_name_or_path",
    "revision",
    "runtime_config",
)


def key_for(name: str) -> str:
    """Return Libra's config key for a TRL, peft or verl setting, or "" if there is none.

    Args:
        name: The setting's name, without any dotted prefix.
    """
    rows = SETTINGS | LORA
    in_verl = (each.key for each in rows.values() if each.verl.rpartition(".")[2] == name)
    return rows[name].key if name in rows else next(in_verl, "")


DEFAULTS: Final = {name: each.default for name, each in SETTINGS.items()} | MODIFIERS
_SCHEDULES: Final = (
    "linear", "cosine", "cosine_with_min_lr", "cosine_with_restarts", "constant", "constant_with_warmup",
)  # fmt: skip
"""The supported learning rate schedules. Without extra arguments, `cosine_with_restarts` has a single cycle."""
_OTHER_TRACKERS: Final = (
    "all", "azure_ml", "clearml", "codecarbon", "comet_ml", "dagshub", "dvclive", "flyte", "mlflow", "neptune",
    "swanlab", "trackio",
)  # fmt: skip
_AGGREGATIONS: Final = {"dapo": "token_mean", "bnpo": "token_mean", "cispo": "token_mean"}
_ADAMS: Final = re.compile(r"(paged_)?adamw(_(torch|torch_fused|hf|apex_fused|32bit|(bnb_|torch_)?8bit))?")
_LOADING: Final = ("attn_implementation", "device_map", "use_cache", "low_cpu_mem_usage", "use_kernels")
_ARGUMENTS: Final = (
    "reward_funcs",
    "train_dataset",
    "eval_dataset",
    "peft_config",
    "processing_class",
    "args",
)
_PROMPT_TOKENS: Final = 2048
_NUMBERS: Final = (
    "num_train_epochs", "epsilon", "epsilon_high", "warmup_steps", "warmup_ratio", "eval_steps", "save_steps",
    "logging_steps", "learning_rate", "top_p", "vllm_importance_sampling_clip_max", "vllm_importance_sampling_cap",
    "temperature", "beta", "adam_beta1", "adam_beta2", "adam_epsilon", "weight_decay", "max_grad_norm",
)  # fmt: skip
_COUNTS: Final = (
    "per_device_train_batch_size", "gradient_accumulation_steps", "generation_batch_size", "steps_per_generation",
    "num_generations", "num_generations_eval", "max_completion_length", "max_prompt_length", "save_total_limit",
    "num_processes", "vllm_max_model_length",
)  # fmt: skip
_SWITCHES: Final = (
    *(name for name, default in DEFAULTS.items() if isinstance(default, bool)),
    *("bf16", "push_to_hub", "hub_private_repo"),
)
_TEXTS: Final = (
    *(name for name, default in DEFAULTS.items() if isinstance(default, str)),
    *("run_name", "hub_model_id", "hub_revision", "hub_token"),
)
_MAPPINGS: Final = ("chat_template_kwargs", "model_init_kwargs", "lr_scheduler_kwargs")


def chooses_algorithm(given: Mapping[str, Any]) -> bool:
    """Return whether any of the given TRL settings configures the training algorithm.

    If so, the job uses TRL's defaults instead of Libra's.
    """
    return any(
        value is not None and name not in NEUTRAL and not _ignored_reason(name)
        for name, value in given.items()
    )


class Translation:
    """A builder that translates TRL settings into Libra config keys and collects the problems.

    Args:
        given: TRL's settings, either all or only the non-default ones.
        own: Libra keys that will override the result. Derived values and notes take them into account.

    Attributes:
        keys: The translated values, by dotted key.
        refused: The error message for each rejected TRL setting.
        notes: Messages on where Libra behaves differently.
        unused: The ignored TRL infrastructure settings.
    """

    def __init__(self, given: Mapping[str, Any], own: Mapping[str, Any] | None = None) -> None:
        self._own = own or {}
        self.keys: dict[str, Any] = {}
        self.refused: dict[str, str] = {}
        self.notes: list[str] = []
        self.unused: list[str] = []
        self._given = given
        self._values = DEFAULTS | {name: each for name, each in given.items() if each is not None}
        for name, value in given.items():
            if name in ONLY and value not in ONLY[name]:
                self._reject(name, "is not supported; leave it out")
            elif value is not None and (wanted := _expected_type(name, value)):
                self._reject(name, f"must be {wanted}")
                self._values[name] = DEFAULTS[name]
        if given.get("max_completion_length", 1) is None:
            self._reject("max_completion_length", "sets no limit; give one")
        if given.get("max_grad_norm", 1) is None:
            self._values["max_grad_norm"] = 0
        for name, each in SETTINGS.items():
            value = self._own.get(each.key)
            is_same = each.is_copied or name in ("top_p", "top_k")
            if is_same and value is not None and not _expected_type(name, value):
                self._values[name] = value

    def _override_count(self, key: str) -> int:
        """Return the user's override of a Libra config key if it is a positive integer, or else 0.

        Later config validation reports bad values.
        """
        value = self._own.get(key)
        return value if type(value) is int and value > 0 else 0

    def _note(self, key: str, text: str) -> None:
        if key not in self._own:
            self.notes.append(text)

    def _reject(self, name: str, why: str) -> None:
        shown = f"={self._given.get(name, DEFAULTS.get(name))!r}"
        self.refused.setdefault(name, f"{name}{shown if len(shown) < 60 else ''} {why}")

    def _copy(self, *prefixes: str) -> None:
        for name, each in SETTINGS.items():
            if each.is_copied and each.key.startswith(prefixes) and self._values[name] is not None:
                self.keys[each.key] = self._values[name]

    def add_loss(self) -> None:
        """Translate TRL's advantage and loss settings into `keys`."""
        values = self._values
        kind = values["loss_type"]
        level = values["importance_sampling_level"]
        scaling = values["scale_rewards"]
        self._copy(GRPO, "executor.overlong")
        if kind not in ("grpo", "dr_grpo", *_AGGREGATIONS):
            self._reject(
                "loss_type",
                "is not supported; use dapo, grpo, dr_grpo or cispo, or a function as loss= in its place",
            )
        if kind == "bnpo" and values["gradient_accumulation_steps"] > 1:
            self._reject(
                "loss_type", "averages each micro-batch by itself; use dapo, which averages the batch"
            )
        if level not in ("token", "sequence") or (level, kind) == ("sequence", "cispo"):
            self._reject("importance_sampling_level", f"is not supported with {kind}; use token")
        if scaling not in ("group", "none", True, False):
            self._reject(
                "scale_rewards",
                "is not supported; use group or none, or a function as advantage= in its place",
            )
        low, high = values["epsilon"], values["epsilon_high"]
        self.keys |= {
            f"{GRPO}convention": "trl",
            f"{GRPO}advantage": "grpo",
            f"{GRPO}normalize_advantage_std": scaling in ("group", True),
            f"{GRPO}loss": "cispo" if kind == "cispo" else "gspo" if level == "sequence" else "clipped",
            f"{GRPO}loss_aggregation": _AGGREGATIONS.get(str(kind), "sequence_mean"),
            f"{GRPO}clip": 1.0 if kind == "cispo" else low,
            f"{GRPO}clip_high": (high or 5.0) - 1 if kind == "cispo" else low if high is None else high,
        }
        if kind == "dr_grpo":
            self.keys[f"{GRPO}fixed_length_tokens"] = values["max_completion_length"]
        self._add_correction()

    def _add_correction(self) -> None:
        values, key = self._values, f"{GRPO}importance_cap"
        mode = values["vllm_importance_sampling_mode"]
        if values["top_p"] != 1 or values["top_k"] > 0:
            self.keys |= {key: None, "executor.sampling.top_p": values["top_p"]}
            self.keys["executor.sampling.top_k"] = max(0, values["top_k"])
            if values["use_vllm"] and values["vllm_importance_sampling_correction"]:
                self._note(key, "with top_p or top_k there are no importance weights")
        elif not values["vllm_importance_sampling_correction"]:
            self.keys[key] = None
        elif mode == "token_truncate":
            self.keys[key] = (
                values["vllm_importance_sampling_cap"] or values["vllm_importance_sampling_clip_max"]
            )
        elif mode != "sequence_mask":
            self._reject("vllm_importance_sampling_mode", "is not supported; use token_truncate")
        else:
            if values["vllm_importance_sampling_cap"] or values["vllm_importance_sampling_clip_max"] != 3:
                self._reject(
                    "vllm_importance_sampling_mode", "takes no other bound in Libra; use token_truncate"
                )
            self._note(key, "importance weights against the engine are per token, and at most 2")

    def add_optimizer(self, num_updates: int) -> None:
        """Translate the AdamW and learning rate schedule settings for a run of `num_updates` optimizer steps."""
        values = self._values
        self._copy(ADAM)
        if not _ADAMS.fullmatch(optimizer := str(values["optim"])):
            self._reject("optim", "is not supported; use adamw_torch")
        elif "8bit" in optimizer:
            self.notes.append(f"AdamW keeps its state in float32, where {optimizer} has 8 bits")
        if (kind := values["lr_scheduler_type"]) not in _SCHEDULES:
            self._reject("lr_scheduler_type", f"is not supported; use {', '.join(_SCHEDULES)}")
        warmup = 0 if kind == "constant" else values["warmup_steps"] or values["warmup_ratio"] or 0
        self.keys[f"{ADAM}lr_warmup_steps"] = _steps(warmup, num_updates)
        self.keys[f"{ADAM}lr_schedule"] = str(kind).partition("_")[0]
        options: Any = values["lr_scheduler_kwargs"] or {}
        floors = [{"min_lr"}, {"min_lr_rate"}] if kind == "cosine_with_min_lr" else [set[str]()]
        if not isinstance(options, dict) or set(cast(Any, options)) not in floors:
            wanted = "give min_lr or min_lr_rate alone" if kind == "cosine_with_min_lr" else "leave it out"
            self._reject("lr_scheduler_kwargs", f"is not supported with {kind}; {wanted}")
        elif any(_expected_type("learning_rate", each) for each in cast(Any, options).values()):
            self._reject("lr_scheduler_kwargs", "must have a number from 0 on")
        elif options:
            floor = cast(dict[str, float], options)
            self.keys[f"{ADAM}min_lr"] = (
                floor.get("min_lr") or floor.get("min_lr_rate", 0) * values["learning_rate"]
            )

    def add_only_given(self) -> None:
        """Translate only the given TRL settings that are unrelated to the algorithm, and add no TRL defaults."""
        for name in NEUTRAL:
            if name in SETTINGS and name != "report_to" and self._given.get(name) is not None:
                self.keys[SETTINGS[name].key] = self._values[name]
        if "top_k" in self._given and self._values["top_k"] < 0:
            self.keys[SETTINGS["top_k"].key] = 0
        self._add_loading()
        self._add_dashboards()
        self._check_remaining_settings()

    def add_run(self, num_rows: int, evaluates: bool, total_steps: int = 0) -> None:
        """Translate all TRL settings for a dataset of `num_rows` prompts, and reject unknown names.

        Args:
            total_steps: If nonzero, overrides `max_steps`.
        """
        values = self._values
        updates, prompts = self._add_batch()
        per_epoch = num_rows // prompts * updates
        num_updates = (
            values["max_steps"]
            if values["max_steps"] > 0
            else math.ceil(values["num_train_epochs"] * per_epoch)
        )
        if not (num_updates := total_steps * updates or num_updates):
            self._reject(
                "num_train_epochs", f"makes no step of {prompts} prompts from {num_rows} rows; give max_steps"
            )
        steps = self.keys["total_steps"] = math.ceil(num_updates / updates)
        self._copy("")
        self.add_loss()
        self.add_optimizer(num_updates)
        # TRL keeps training through empty batches, and a constant reward already triggers a warning.
        self.keys[f"{GRPO}max_empty_batches"] = steps + 1
        if num_updates % updates:
            self.notes.append(
                f"the last batch is completed, so there are {steps * updates} updates, not {num_updates}"
            )
            if self.keys[f"{ADAM}lr_schedule"] != "constant":
                self.keys[f"{ADAM}lr_decay_steps"] = num_updates

        def interval(strategy: str, count: float) -> int:
            if values[strategy] not in ("no", "steps", "epoch"):
                self._reject(strategy, "is not supported; use no, steps or epoch")
            every = {"steps": _steps(count, num_updates), "epoch": per_epoch}.get(str(values[strategy]), 0)
            return math.ceil(every / updates)

        saves = self.keys["executor.checkpoint.interval_steps"] = interval(
            "save_strategy", values["save_steps"]
        )
        self.keys["executor.checkpoint.keep"] = values["save_total_limit"] or math.ceil(
            steps / (saves or steps or 1)
        )
        if evaluates:
            self.keys["executor.evaluation.interval_steps"] = interval(
                "eval_strategy", values["eval_steps"] or values["logging_steps"]
            )
            self.keys["executor.evaluation.n_samples"] = (
                values["num_generations_eval"] or values["num_generations"]
            )
            self.keys["executor.evaluation.temperature"] = values["temperature"]
            self.keys["executor.evaluation.top_p"] = values["top_p"]
        elif values["eval_strategy"] != "no":
            self._reject("eval_strategy", "has nothing to evaluate; pass eval_dataset")
        self._add_model()
        self._add_dashboards()
        self._check_remaining_settings()

    def _add_batch(self) -> tuple[int, int]:
        """Translate the batch settings, and return (optimizer steps per train step, prompts per train step)."""
        values = self._values
        micro = values["per_device_train_batch_size"] * values["num_processes"]
        accumulation, steps = values["gradient_accumulation_steps"], values["steps_per_generation"]
        generated = micro * steps if steps else values["generation_batch_size"] or micro * accumulation
        size, update = max(generated, micro * accumulation), micro * accumulation
        name = "steps_per_generation" if values["steps_per_generation"] else "generation_batch_size"
        group = values["num_generations"]
        if size % update or size % generated:
            self._reject(
                name,
                f"makes batches of {generated}, which do not divide into updates of {update}; leave it out",
            )
        elif update % group and not self._override_count("batch_size"):
            factor = group // math.gcd(group, update)
            fix = f"give per_device_train_batch_size={values['per_device_train_batch_size'] * factor}"
            if size != update:
                fix += f", and leave out {name}"
            self._reject("num_generations", f"does not divide an update's {update} completions; {fix}")
        updates = self._override_count("trainer.mini_batches") or size // update
        size = self._override_count("batch_size") or size
        self.keys |= {"batch_size": size, "trainer.mini_batches": updates, "max_head_offpolicyness": 0}
        return updates, max(1, size // group)

    def _add_model(self) -> None:
        values = self._values
        tasks = "workload.environment."
        self.keys |= {f"{tasks}chat": None, f"{tasks}columns": {"prompt": "prompt", "tools": None}}
        context = values["vllm_max_model_length"]
        if longest := values["max_prompt_length"]:
            context = context or max(longest, _PROMPT_TOKENS) + values["max_completion_length"]
            self.notes.append(f"prompts are not cut at max_prompt_length={longest}")
        if context:
            self.keys["heterogeneous_rollout.max_model_len"] = context
        dtype = self._add_loading()
        if values["bf16"] is False and not values["fp16"] and dtype == "float32":
            self.keys |= {"trainer.dtype": "float32", "executor.engines.dtype": "float32"}
        else:
            self._note("trainer.dtype", "GPUs compute in bfloat16 and CPUs in float32")

    def _add_loading(self) -> str:
        """Translate the device and model loading settings, and return the name of the model's dtype."""
        if self._values["use_cpu"]:
            self.keys["hardware_config"] = "CPU"
        options: dict[str, Any] = self._values["model_init_kwargs"] or {}
        loading = {name: each for name, each in options.items() if each is not None}
        dtypes = [loading.pop(name) for name in ("dtype", "torch_dtype") if name in loading]
        if loading.pop("trust_remote_code", False):
            self.keys["executor.trainer.trust_remote_code"] = True
        if other := [str(name) for name in loading if name not in _LOADING]:
            self._reject("model_init_kwargs", f"has {', '.join(other)}, which is not supported; leave it out")
        return str(dtypes[0]).removeprefix("torch.") if dtypes else "float32"

    def _add_dashboards(self) -> None:
        named: Any = self._values["report_to"]
        for name in [named] if isinstance(named, str) else named:
            if name == "tensorboard":
                self.keys["executor.logging.tensorboard"] = True
            elif name == "wandb":
                self.keys["executor.logging.wandb.project"] = self._values["project"]
                self.keys["executor.logging.wandb.name"] = self._values["run_name"] or ""
            elif name in _OTHER_TRACKERS:
                self.unused.append(f"report_to={name!r} (Libra logs to steps.jsonl, wandb and tensorboard)")
            elif name != "none":
                self._reject("report_to", "is not supported; use wandb, tensorboard or none")

    def _check_remaining_settings(self) -> None:
        replaced: dict[str, list[str]] = {}
        for name in self._given:
            if way := _ignored_reason(name):
                if self._given[name] is not None:
                    replaced.setdefault(way, []).append(name)
            elif name not in DEFAULTS and name not in ONLY:
                self.refused[name] = (
                    f"{name} is no setting of GRPOConfig that Libra knows; {_suggest_fix(name)}"
                )
        self.unused += [f"{', '.join(names)} ({way})" for way, names in replaced.items()]

    def add_lora(self, given: Mapping[str, Any]) -> None:
        """Translate the fields of a peft `LoraConfig` into `trainer.lora` keys."""
        for name, value in given.items():
            if problem := _lora_problem(name, value):
                self.refused[name] = f"peft_config: {name}={value!r:.60} {problem}"
        values = {name: each.default for name, each in LORA.items()}
        values |= {name: each for name, each in given.items() if name not in self.refused}
        if values.get("use_rslora"):
            values["lora_alpha"] *= math.sqrt(values["r"])
        if self._values["disable_dropout"]:
            values["lora_dropout"] = 0.0
        self.keys |= {each.key: values[name] for name, each in LORA.items() if each.is_copied}
        targets = values["target_modules"] or ["q_proj", "v_proj"]
        self.keys["trainer.lora.target_modules"] = [] if targets == "all-linear" else sorted(targets)


def _ignored_reason(name: str) -> str:
    return next((way for way, names in _OWN_WAY.items() if re.fullmatch(names, name)), "")


def _suggest_fix(name: str) -> str:
    keys = (each.key for each in SETTINGS.values() if name in (each.key, each.key.rpartition(".")[2]))
    if key := next(keys, ""):
        return f"give Libra's key in set={{{key!r}: ...}}"
    close = difflib.get_close_matches(name, [*DEFAULTS, *ONLY, *_ARGUMENTS], n=1, cutoff=0.7)
    return f"did you mean {close[0]}?" if close else "leave it out; Libra's own keys go into set="


def _lora_problem(name: str, value: Any) -> str:
    """Return an error message and fix for a `LoraConfig` field, or "" if it is supported."""
    if name == "target_modules":
        if isinstance(value, str):
            return "" if value == "all-linear" else "is a pattern; list the layers"
        return "" if value is None or _are_names(value) else "must be a list of names"
    if name in LORA:
        wanted = _expected_type("num_generations" if name == "r" else "learning_rate", value)
        return wanted and f"must be {wanted}"
    if name in _LORA_DESCRIBES or name == "use_rslora":
        return ""
    if value in LORA_ONLY[name] if name in LORA_ONLY else not value and type(value) is not int:
        return ""
    if name == "init_lora_weights":
        return "is not supported here; pass get_peft_model(model, config) as the model, and no peft_config"
    return "is not supported; leave it out"


def _are_names(value: Any) -> bool:
    return isinstance(value, list | tuple | set) and all(isinstance(each, str) for each in cast(Any, value))


def _steps(count: float, total: int) -> int:
    """Convert `count` to a number of steps, treating a value below 1 as a fraction of `total`."""
    return int(count) if count >= 1 else math.ceil(count * total)


def _expected_type(name: str, value: Any) -> str:
    """Return a description of the setting's expected type if `value` does not match it, or else ""."""
    if name == "report_to":
        return (
            ""
            if isinstance(value, str) or _are_names(value)
            else "a name such as 'wandb', or a list of names"
        )
    if name in ("scale_rewards", "hub_token") and isinstance(value, bool):
        return ""
    rules = (
        (_COUNTS, type(value) is int and value > 0, "a whole number above 0"),
        (("max_steps", "top_k", "seed"), type(value) is int, "a whole number"),
        (_NUMBERS, type(value) in (int, float) and 0 <= value < 1e18, "a number from 0 on"),
        (_SWITCHES, value in (True, False), "True or False"),
        (_TEXTS, isinstance(value, str), "text"),
        (_MAPPINGS, isinstance(value, dict), "a dict"),
    )
    return next((wanted for names, is_right, wanted in rules if name in names and not is_right), "")
