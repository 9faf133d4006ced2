"""Parsing and editing of TRL GRPO arguments from a command line, YAML file or Python program.

Defaults follow `trl/trainer/grpo_config.py` from v0.14 on, and the asynchronous trainer follows v1.20. Libra
counts one generation batch and all its optimizer updates as one step.
"""

import json
import math
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from libra.config.trl import ADAM, GRPO, ONLY, SETTINGS
from libra.core.errors import UserError, option
from libra.core.findings import Finding
from libra.frameworks import dialect
from libra.frameworks import job as jobs
from libra.frameworks.files import is_file, locate, program_file, read_text, roots_of
from libra.frameworks.job import Algorithm, Deployment, Engines, Job, Mode, Trainer, Turns
from libra.frameworks.options import SET, VERSION, setting
from libra.frameworks.settings import ENTRY, Changes, Entry, Release, Settings, holding, read_yaml
from libra.frameworks.shell_expansion import Word
from libra.frameworks.unmodelled import Topic
from sim.advice.readers.dialects.trl_program import SIZES, TRAINER_KEY, TRAINERS
from sim.advice.readers.forks import trainer_files

NAME: str = "trl"
MODEL_KEY: str = "--model_name_or_path"
_PROCESSES: Final = "--num_processes"
_PER_NODE: Final = ("--nproc_per_node", "--num_gpus")
_ACCUMULATION: Final = "--gradient_accumulation_steps"
_SERVER_GPUS: Final = "--vllm_server_gpus"
"""A Libra-only `--set` key for the vLLM server's GPU count, since TRL starts the server separately."""
CLUSTER_KEYS: tuple[str, str] = ("--nnodes", "--nproc_per_node")
NOT_MODELLED: dict[Topic, str] = {
    Topic.REWARD_MODEL: r"^--reward_model_name_or_path=",
    Topic.EVALUATION: r"^--eval_strategy=(?!no)",
    Topic.CHECKPOINTS: r"^--save_(steps|strategy)=(?!no)",
    Topic.FUSED_KERNELS: r"^--use_liger",
    Topic.IMAGES: r"^--(max_pixels|image_folders?|image_root)=|^--model_name_or_path=.*[-_]vl",
    Topic.QUANTISED_WEIGHTS: r"^--(load_in_[48]bit|quantization_config)=",
    Topic.FROZEN_LAYERS: r"^--(requires_grad|num_hidden_layers)=",
    Topic.OTHER_LIMIT: r"^--generation_kwargs=?.*(_tokens|ignore_eos)",
    Topic.PASS_OFFLOADING: r"^--(activation_offloading|ds3_gather_for_generation)=",
    Topic.OPTIMIZER_OPTIONS: r"^--(attn_implementation|optim|torch_compile|tf32|cache_implementation|"
    r"use_transformers_\w+|vllm_model_impl)=",
}
DIALECT: dialect.Dialect = dialect.Dialect(
    title="TRL",
    profile="generic",
    program=r"grpo|(.*/)?(?!run_)[\w-]*grpo[\w-]*\.py|[\w.]*\.\w*grpo",
    mark=r"--(num[_-]generations|max[_-]completion[_-]length)(=.*)?",
    needs_mark=r"--(model[_-]name[_-]or[_-]path|config)(=.*)?",
    yaml_mark=r"num_generations|max_completion_length|use_vllm|reward_funcs",
    flags=True,
    underscores=True,
    batch_per_gpu=True,
    launcher_flags=(_PROCESSES, *_PER_NODE, "--nnodes", "--num_machines", "--config_file"),
    config_keys=("--config",),
    harmless=r"^--(output_dir|overwrite|run_name|report_to|wandb|log|hub_|push_to|save_|resume|(data_)?seed|dataset|"
    r"data_file|dataloader|system_prompt|chat_template|model_revision|trust_remote|(torch_)?dtype|bf16|fp16|do_|"
    r"eval|per_device_eval|num_generations_eval|learning_rate|lr_|warmup|weight_decay|adam_|max_grad|num_train_epochs|"
    r"reward_(funcs|weights|method)|cosine_|repetition_|top_[pk]|min_p|epsilon|delta|loss_type|mask_trunc|"
    r"importance_|vllm_(importance|server|group|dtype|max_model|device|mode)|sync_ref|ref_model_|lora_|shuffle|"
    r"remove_unused|disable_|ddp_|num_completions|gradient_checkpointing_kwargs|callbacks|benchmarks|config_file|"
    r"deepspeed|num_machines|nnodes|nproc|vllm_(tensor|gpu_mem|enable_sleep|enforce))",
    sizes={
        "--per_device_train_batch_size": dialect.BATCH,
        "--num_generations": dialect.SAMPLES,
        "--max_completion_length": dialect.RESPONSE,
        MODEL_KEY: dialect.MODEL,
    },
    metrics=dialect.Metrics(
        {
            "step_s": ("step_time",),
            "response_tokens": ("completions/mean_length", "completion_length"),
            "longest_tokens": ("completions/max_length",),
            "truncated_share": ("completions/clipped_ratio",),
            "seen_tokens": ("num_tokens",),
        },
        signs=("{'loss':",),
        line=r"\{'loss'():",
        prefixes=("train/",),
        per_update=True,
    ),
)
_FIXED: Final = frozenset({"tp", "pp", "cp", "ep", "max_num_seqs", "eager", "split"})
_LEARNING: Final = {"lr": "--learning_rate", "temperature": "--temperature"}
_TRANSLATED: Final = (
    *(name for name, each in SETTINGS.items() if each.key.startswith((ADAM, GRPO, "executor.overlong"))),
    *("max_completion_length", "top_p", "top_k", "warmup_ratio", "lr_scheduler_kwargs"),
    *(f"vllm_importance_sampling_{name}" for name in ("mode", "correction", "cap")),
    *(
        name
        for name in ONLY
        if name.startswith(("top_", "min_p", "repetition_", "delta", "entropy", "sync_ref"))
    ),
)
_VLLM: Final[Changes] = {"--use_vllm": "true", "--vllm_mode": "colocate"}
_NEWEST: Final = (1, 0)
_PIN: Final = re.compile(r"\btrl(?:\[\w+\])? ?==? ?(\d+)\.(\d+)")
_ENGINE_KEYS: Final = {"tp": "--vllm_tensor_parallel_size", "memory_share": "--vllm_gpu_memory_utilization"}


def release(settings: Settings, folders: Sequence[Path], version: tuple[int, int] | None) -> Release:
    """Return the job's TRL release, with any defaults from the launcher's config files.

    Without `version`, infer it from a vendored trainer, a dependency pin or the arguments. If nothing
    specifies the GPU count, mark it as unknown in `settings`.
    """
    if version is not None and version < (0, 14):
        raise UserError("TRL has GRPO from 0.14 on; give that or a later one", place=VERSION)
    base, program = _launcher_defaults(settings, folders), program_file(settings.peek(ENTRY), folders)
    if not any(key in settings or key in base for key in (_PROCESSES, *_PER_NODE)):
        missing = f"{settings.source}: TRL's batch grows with the GPUs, and --gpus is not given"
        for key in CLUSTER_KEYS[::-1]:
            settings.put(key, Word("", settings.source, missing=missing))
    evidence = ""
    if version is None:
        version, evidence = (
            _vendored_trainer_version(settings, program) or _pinned(folders) or _by_arguments(settings)
        )
        evidence = f"the version is TRL {version[0]}.{version[1]}{evidence} (--framework-version)"
    return Release(version, f"TRL {version[0]}.{version[1]}", evidence, base)


def _vendored_trainer_version(settings: Settings, program: Path | None) -> tuple[tuple[int, int], str] | None:
    """Detect whether the program imports a vendored copy of TRL 0.14's GRPO trainer.

    Return that version and an explanation for the user, or None. Unlike later versions, 0.14 has no sampler
    that repeats prompts.
    """
    texts = {path: read_text(path) for path in trainer_files(program)}
    copies = [
        path
        for path, text in texts.items()
        if re.search(r"(?m)^class \w+\((transformers\.)?Trainer\)", text) and "num_generations" in text
    ]
    uses_vllm = settings.is_on("--use_vllm")
    copies = [each for each in copies if ("vllm" in each.name) == uses_vllm] or copies
    if not copies or any(re.search(r"Repeat\w*Sampler", texts[path]) for path in copies):
        return None
    return (0, 14), f", whose batch counts prompts, as that of {copies[0]} does"


def _pinned(folders: Sequence[Path]) -> tuple[tuple[int, int], str] | None:
    names = ("requirements.txt", "setup.py", "pyproject.toml", "setup.sh")
    for path in filter(is_file, (root / name for root in roots_of(folders) for name in names)):
        if match := _PIN.search(read_text(path)):
            return max((0, 14), (int(match[1]), int(match[2]))), f", as {path} says"
    return None


def _by_arguments(settings: Settings) -> tuple[tuple[int, int], str]:
    if settings.peek(TRAINER_KEY) == TRAINERS[1]:
        return (1, 20), f", which has {TRAINERS[1]}"
    telltales = (("--vllm_device", (0, 15)), ("--max_prompt_length", (0, 24)))
    return next(((last, f", which has {key}") for key, last in telltales if key in settings), (_NEWEST, ""))


def _launcher_defaults(settings: Settings, folders: Sequence[Path]) -> dict[str, Entry]:
    """Read the process count and ZeRO stage from the accelerate and DeepSpeed config files."""
    base: dict[str, Entry] = {}
    for key in ("--config_file", "--deepspeed"):
        name, entries = settings.peek(key), dict[str, Entry]()
        if name and (path := locate(name, folders)):
            with suppress(UserError):
                entries = read_yaml(path, lambda name, place: None, []).entries
        if "num_processes" in entries:
            base[_PROCESSES] = entries["num_processes"]
        own_keys = (own for own in entries if re.search(r"zero_(optimization\.)?stage$", own))
        stages = [entries[own].value.text for own in own_keys]
        stages += ["3"] * any(own.startswith("fsdp_config.") for own in entries)
        if stages := stages or re.findall(r"zero_?(\d)", name.replace("fsdp", "zero3")):
            base["--zero_stage"] = Entry(Word(stages[0], name))
    return base


def _num_processes(settings: Settings) -> int:
    if key := next((key for key in _PER_NODE if key in settings), ""):
        num_gpus = settings.count(key, None, jobs.MAX_GPUS) * settings.count("--nnodes", 1, jobs.MAX_GPUS)
        includes_server = settings.place(key) == "--gpus" and _backend(settings) == "server"
        return max(1, num_gpus - settings.count(_SERVER_GPUS, 1, jobs.MAX_GPUS) * includes_server)
    return settings.count(_PROCESSES, None, jobs.MAX_GPUS)


def _is_async(settings: Settings) -> bool:
    if (name := settings.text(TRAINER_KEY) or TRAINERS[0]) not in TRAINERS:
        raise settings.error(TRAINER_KEY, f"{name[:40]} is not known; give {' or '.join(TRAINERS)}")
    return name == TRAINERS[1]


def _backend(settings: Settings) -> str:
    """Return the generation backend: `transformers`, or vLLM in `colocate` or `server` mode."""
    version = settings.release.version
    if _is_async(settings):
        return "server"
    if not settings.flag("--use_vllm"):
        return "transformers"
    usual = "colocate" if version >= (1, 0) else "server"
    return settings.text("--vllm_mode", usual) if version >= (0, 18) else usual


def read(settings: Settings) -> Job:
    """Parse TRL arguments into a job, raising `UserError` if they are invalid."""
    settings.asked.add("--logging_steps")  # Used to match a log to the job.
    has_lora = settings.peek("--use_peft").lower() == "true"
    needed = (*SIZES, "use_peft", "fsdp", "reward_model_name_or_path")
    keys = (f"--{name}" for name in (*needed, *["lora_r", "lora_alpha", "lora_target_modules"] * has_lora))
    words = {key[2:]: settings.entries[key].value for key in keys if key in settings}
    if names := [name for name, word in words.items() if word.missing and not word.variable]:
        first = words[names[0]]  # One error asks for all the unknown values on that line.
        answers = setting(name for name in names if words[name].place == first.place)
        raise UserError(first.missing, fix=("give ", answers))
    if _is_async(settings):
        return _read_async(settings)
    job = _read_sync(settings)
    return replace(job, switches=_switches(settings, job))


def _switches(settings: Settings, job: Job) -> dict[str, Changes]:
    """Return optional config changes that trade gradient accumulation for larger micro-batches.

    They are offered only if the generation batch and the loss stay the same.
    """
    version, accumulation = settings.release.version, settings.count(_ACCUMULATION, 1)
    loss = settings.peek("--loss_type") or ("dapo" if version >= (0, 24) else "bnpo")
    keeps_loss = loss in ("grpo", "dr_grpo", "dapo")
    if version < (0, 18) or not keeps_loss or settings.is_on("--steps_per_generation"):
        return {}
    return {
        name: {
            "--per_device_train_batch_size": str(job.micro_batch_size * n),
            _ACCUMULATION: str(accumulation // n),
        }
        for name, n in jobs.LARGER.items()
        if accumulation % n == 0
    }


def _read_async(settings: Settings) -> Job:
    """Parse an `AsyncGRPOTrainer` job, where each rank fills a token budget per accumulation step."""
    if not settings.peek("--token_budget"):
        raise UserError(
            f"{settings.source}: the batch of {TRAINERS[1]} follows the max_model_len of its vLLM server",
            fix=("give that with ", setting("token_budget", "N")),
        )
    budget, ranks = settings.count("--token_budget", None, jobs.MAX_TOKENS), _num_processes(settings)
    n_samples, interval = settings.count("--num_generations", 8), settings.count("--weight_sync_steps", 1, 8)
    response = min(budget, settings.count("--max_completion_length", 2048, jobs.MAX_TOKENS))
    bound = interval * (max(1, int(settings.number("--max_staleness", 4, jobs.MAX_STALENESS))) + 1) - 1
    deployment, stage = _deployment(settings, ranks, "server", 0), _zero_stage(settings)
    deployment = replace(
        deployment,
        mode=Mode(False, bound, True, interval),
        trainer=replace(deployment.trainer, tokens_per_gpu=budget),
    )
    settings.asked.add("--per_device_train_batch_size")  # The token budget replaces it.
    cost_settings = _cost_settings(settings, stage, needs_old=False) | {
        "cost.train.recompute_logprobs": False
    }
    job = Job(
        model=settings.peek(MODEL_KEY),
        batch_size=n_samples * ranks,
        n_samples=n_samples,
        mini_batches=1,
        max_new_tokens=response,
        max_model_len=budget,
        total_steps=_max_steps(settings),
        gpus_per_node=_per_node(deployment.num_gpus),
        deployment=deployment,
        fsdp=stage == 3,
        fixed=_FIXED | {"engines", "rollout_tp", "tokens_per_gpu"},
        stays_on_gpu=True,
        max_in_flight=settings.count("--max_concurrent_rollouts", 512),
        cost_settings=cost_settings,
        learning=jobs.learning_settings(settings, _LEARNING, lr=1e-6),
        objective=replace(_objective(settings), omitted=("score centering",)),
        assumptions=(
            *_assumptions(settings, "server"),
            "a step packs its token budgets full, without shared prompts",
        ),
        turns=Turns(settings.count("--max_tool_calling_iterations", 0, jobs.MAX_TURNS) + 1),
        step_tokens=budget * ranks * settings.count(_ACCUMULATION, 1),
    )
    return jobs.checked(job, settings, "--token_budget", _PROCESSES)


def _zero_stage(settings: Settings) -> int:
    return settings.count("--zero_stage", 0, 3) or 3 * bool(settings.peek("--fsdp"))


def _max_steps(settings: Settings) -> int:
    is_open = settings.peek("--max_steps").startswith("-")
    return 0 if is_open else settings.count("--max_steps", 0, jobs.MAX_STEPS)


def _per_node(num_gpus: int) -> int:
    return math.gcd(num_gpus, 8) if num_gpus > 8 else num_gpus


def _assumptions(settings: Settings, backend: str) -> tuple[str, ...]:
    as_vllm = "transformers' generation is modelled as vLLM without CUDA graphs"
    facts = {
        Finding.note(Topic.TRANSFORMERS.name, as_vllm): backend == "transformers",
        f"the vLLM server has 1 GPU of its own (--set {_SERVER_GPUS[2:]}=N)": backend == "server"
        and _SERVER_GPUS not in settings,
        "the trainer is plain data-parallel (--set zero_stage=N)": not _zero_stage(settings),
        "reward functions take no time, unless a --log shows it": True,
        "prompts have at most 512 tokens": not (settings.peek("--max_prompt_length") or _is_async(settings)),
    }
    return holding(facts)


def _read_sync(settings: Settings) -> Job:
    version, ranks, backend = settings.release.version, _num_processes(settings), _backend(settings)
    n_samples, accumulation = settings.count("--num_generations", 8), settings.count(_ACCUMULATION, 1)
    # In 0.14 the per-device batch counts prompts. Before 0.17 each micro-batch is generated separately.
    micro = settings.count("--per_device_train_batch_size", 8) * (n_samples if version < (0, 15) else 1)
    batch_size = settings.count("--generation_batch_size", 0)
    batch_size = batch_size or micro * ranks * (settings.count("--steps_per_generation", 0) or accumulation)
    if batch_size % n_samples:
        raise settings.error(
            "--num_generations",
            (
                f"{n_samples} does not divide the {batch_size} samples of {ranks} GPUs; correct it, or give ",
                option("framework_version", "0.14"),
                " if the batch counts prompts",
            ),
        )
    rounds = accumulation if version < (0, 17) else 1
    epochs = settings.count("--num_iterations", 1, 100)
    updates = max(1, batch_size // (micro * ranks * accumulation))
    response = settings.count("--max_completion_length", 256, jobs.MAX_TOKENS)
    stage = _zero_stage(settings)
    deployment = _deployment(settings, ranks, backend, batch_size // rounds)
    job = Job(
        model=settings.peek(MODEL_KEY),
        batch_size=batch_size,
        n_samples=n_samples,
        mini_batches=updates,
        max_new_tokens=response,
        max_model_len=settings.count("--max_prompt_length", 512, jobs.MAX_TOKENS) + response,
        total_steps=_max_steps(settings) // (updates * epochs),
        gpus_per_node=_per_node(deployment.num_gpus),
        deployment=deployment,
        fsdp=stage == 3,
        micro_batch_size=micro,
        fixed=_FIXED | ({"engines", "rollout_tp"} if backend != "colocate" else set[str]()),
        stays_on_gpu=True,
        cost_settings=_cost_settings(settings, stage, needs_old=updates * epochs > 1),
        learning=jobs.learning_settings(settings, _LEARNING, lr=1e-6),
        objective=_objective(settings),
        assumptions=_assumptions(settings, backend),
        turns=Turns(
            settings.own_turns() or settings.count("--max_tool_calling_iterations", 0, jobs.MAX_TURNS) + 1
        ),
        padded=True,
        with_vllm=_VLLM if backend == "transformers" and version >= (0, 18) else {},
        epochs=epochs,
        generated=batch_size // rounds,
        rounds=rounds,
        engines_sleep=backend != "colocate" or settings.flag("--vllm_enable_sleep_mode"),
    )
    return jobs.checked(job, settings, "--per_device_train_batch_size", _PROCESSES)


def _deployment(settings: Settings, ranks: int, backend: str, generated: int) -> Deployment:
    recomputes = settings.flag("--gradient_checkpointing", settings.release.version >= (0, 22))
    trainer = Trainer(recompute="full" if recomputes else "none")
    rollout_gpus = ranks
    if backend == "transformers":
        engines = Engines(1, 0.9, max(1, generated // ranks), True)
    elif backend == "server":
        is_own = settings.release.version < (0, 16)
        engines = Engines(1, settings.number(_ENGINE_KEYS["memory_share"], 0.9, 1) if is_own else 0.9, 256)
        rollout_gpus = settings.count(_SERVER_GPUS, 1, jobs.MAX_GPUS)
    else:
        tp = settings.count(_ENGINE_KEYS["tp"], 1, jobs.MAX_GPUS)
        engines = Engines(tp, settings.number(_ENGINE_KEYS["memory_share"], 0.3, 1), 4096)
    return Deployment(Mode(backend != "server"), ranks, rollout_gpus, trainer, engines)


def _beta(settings: Settings) -> float:
    return settings.number("--beta", 0.04 if settings.release.version < (0, 19) else 0)


def _cost_settings(settings: Settings, stage: int, *, needs_old: bool) -> dict[str, Any]:
    corrects = _backend(settings) != "transformers" and settings.flag(
        "--vllm_importance_sampling_correction", settings.release.version >= (0, 23)
    )
    rank = settings.count("--lora_r", 16, 512) if settings.flag("--use_peft") else 0
    return {
        "trainer.reference_model": _beta(settings) > 0,
        "trainer.optimizer.use_distributed_optimizer": stage > 0,
        "trainer.grad_reduce_in_fp32": False,
        "cost.train.recompute_logprobs": needs_old or corrects,
        "cost.sync.mode": "direct",
        "cost.rollout.expert_parallel": False,
        jobs.BATCHED_TOKENS: 4096,
        **jobs.lora_settings(
            rank,
            (rank and settings.text("--lora_target_modules")) or "q_proj v_proj",
            rank and settings.number("--lora_alpha", 32),
        ),
    }


def _objective(settings: Settings) -> Algorithm:
    """Collect the TRL loss and optimizer settings that `executor.train` can translate."""
    version = settings.release.version
    values: dict[str, Any] = {
        "loss_type": "grpo" if version < (0, 17) else "dapo",
        "use_bias_correction_kl": version >= (1, 20),
    }
    for name in _TRANSLATED:
        if f"--{name}" in settings:
            values[name] = _value(settings, name)
    return Algorithm(trl=values | {"beta": _beta(settings)})


def _value(settings: Settings, name: str) -> Any:
    """Parse an argument's value as TRL would.

    An unrecognized value stays a string, so that validation can reject it later.
    """
    written, text = settings.entries[f"--{name}"].value.text, settings.peek(f"--{name}")
    if not text:
        return written.lower() if name == "scale_rewards" and written else None if written else True
    for read in (int, float, json.loads):
        with suppress(ValueError):
            return read(text.lower() if text in ("True", "False") else text)
    return text


def refusals(settings: Settings, job: Job) -> list[str]:
    """Return a message for each TRL assertion that the arguments would fail."""
    setup = job.deployment
    failed = {
        "a prompt needs at least 2 generations": job.n_samples < 2,
        "the generation batch must divide into all ranks' micro-batches": job.batch_size
        % (job.micro_batch_size * setup.train_gpus)
        and not job.step_tokens,
    }
    return list(holding(failed))


def modes(settings: Settings, job: Job, staleness: float) -> list[Mode]:
    """Return the job's current scheduling mode in a list if it has this staleness bound, and otherwise `[]`.

    Libra suggests no other mode for TRL, because a vLLM server needs a separate launch command.
    """
    return [job.deployment.mode] * (staleness == job.deployment.mode.staleness)


def changes(settings: Settings, job: Job, wanted: Deployment) -> Changes:
    """Return the argument changes that give the job the GPU layout and settings in `wanted`.

    Raises:
        UserError: If the new GPU count would change the batch size.
    """
    given, found = job.deployment, jobs.changed_fields(job.deployment.engines, wanted.engines, _ENGINE_KEYS)
    if wanted.trainer.recompute != given.trainer.recompute:
        found["--gradient_checkpointing"] = str(wanted.trainer.recompute == "full").lower()
    if not wanted.colocated and wanted.rollout_gpus != given.rollout_gpus:
        found[_SERVER_GPUS] = str(wanted.rollout_gpus)
    if wanted.train_gpus == given.train_gpus:
        return found
    for key in (_ACCUMULATION, *["--steps_per_generation"] * settings.is_on("--steps_per_generation")):
        steps, rest = divmod(settings.count(key, 1) * given.train_gpus, wanted.train_gpus)
        if rest:
            raise UserError(
                f"TRL cannot keep the batch on {wanted.train_gpus} training GPUs",
                fix=("change it with ", SET),
            )
        found[key] = str(steps)
    if key := next((key for key in _PER_NODE if key in settings), ""):
        each = _per_node(wanted.train_gpus)
        return found | {key: str(each), "--nnodes": str(wanted.train_gpus // each)}
    return found | {_PROCESSES: str(wanted.train_gpus)}
