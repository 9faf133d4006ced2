"""Detection of the verl version, entry point and training backend that a job uses."""

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from libra.core.errors import UserError
from libra.frameworks.files import config_file, is_file, program_file, read_text, roots_of, search
from libra.frameworks.options import VERSION
from libra.frameworks.settings import ENTRY, Entry, Release, Settings, read_yaml
from libra.frameworks.verl.keys import (
    ACTOR,
    MAIN,
    MEGATRON,
    MODEL,
    MULTI_TURN,
    RECOMPUTE,
    ROLLOUT,
    V1,
)

NEWEST: Final = 9
_KEY_VERSION_RANGES: Final = {
    "trainer.use_v1": (9, 9),
    f"{V1}trainer_mode": (9, 9),
    f"{ROLLOUT}disaggregation.enabled": (8, 9),
    f"{ROLLOUT}logprobs_mode": (7, 9),
    f"{ROLLOUT}checkpoint_engine.backend": (7, 9),
    "reward.custom_reward_function.path": (7, 9),
    f"{ROLLOUT}data_parallel_size": (6, 9),
    f"{ROLLOUT}enable_prefix_caching": (6, 9),
    f"{ROLLOUT}agent.num_workers": (5, 9),
    f"{RECOMPUTE}granularity": (5, 9),
    "trainer.use_legacy_worker_impl": (5, 7),
    "algorithm.use_kl_in_reward": (4, 9),
    "trainer.val_before_train": (4, 9),
    "trainer.val_only": (4, 9),
    f"{MODEL}lora_rank": (4, 9),
    f"{MEGATRON}context_parallel_size": (4, 9),
    f"{MEGATRON}expert_model_parallel_size": (4, 9),
    "ray_init.num_cpus": (4, 5),
    f"{MULTI_TURN}max_turns": (4, 4),
    "data.filter_overlong_prompts": (3, 9),
    f"{ROLLOUT}max_num_seqs": (2, 9),
    "reward_model.micro_batch_size_per_gpu": (2, 6),
    "trainer.val_generations_to_log_to_wandb": (2, 3),
    "trainer.remove_previous_ckpt_in_save": (2, 2),
    f"{ACTOR}fsdp_config.grad_offload": (2, 2),
    f"{ROLLOUT}n_agent": (2, 2),
}
"""Keys that identify verl versions, with the first and last minor version that has each."""
_BACKPORTED_KEYS: Final = ("trainer.val_before_train", "trainer.val_only", f"{RECOMPUTE}granularity")
"""Keys that scripts for older versions often add, so their presence in a log does not identify the version."""


def release(settings: Settings, folders: Sequence[Path], version: tuple[int, int] | None) -> Release:
    """Determine the verl version from the user's choice, else the log or checkout, else the keys used."""
    if version is not None and not (0, 2) <= version <= (0, NEWEST):
        raise UserError(f"the keys of verl 0.2 to 0.{NEWEST} are known; give the nearest", place=VERSION)
    base, name, evidence = settings.release.base, "", "the log's configuration"
    if not base and (package := _checkout(settings, folders)):
        base, evidence = _defaults_of(package, settings, folders), f"the checkout in {package}"
        number = package / "version" / "version"
        name = f"verl {read_text(number).strip()[:20]}" if is_file(number) else ""
    if base:
        minor = max(
            (
                first
                for key, (first, _) in _KEY_VERSION_RANGES.items()
                if key in base and key not in _BACKPORTED_KEYS
            ),
            default=2,
        )
        if version is None or version == (0, minor):
            message = f"the version and its defaults are those of {evidence}" * bool(folders)
            return Release((0, minor), name or f"verl 0.{minor}", message, base)
    if version is not None:
        return Release(version, f"verl 0.{version[1]}")
    newest, why = min(_upper_bounds(settings), default=(NEWEST, ""))
    oldest = max(
        (first for key, (first, _) in _KEY_VERSION_RANGES.items() if _overrides(settings, key)), default=2
    )
    if oldest > newest or not why:
        message = f"the version is verl 0.{NEWEST} (--framework-version)" * (oldest < NEWEST)
        return Release((0, NEWEST), f"verl 0.{NEWEST}.0", message)
    message = f"the version is verl 0.{newest}, the last that runs {why} (--framework-version)"
    return Release((0, newest), f"verl 0.{newest}", message)


def _overrides(settings: Settings, key: str) -> bool:
    """Return whether the command line sets the key without `+`, which Hydra allows only if it exists."""
    return any(words[0].text[0] != "+" for words in settings.words(key))


def _upper_bounds(settings: Settings) -> list[tuple[int, str]]:
    """Return upper bounds on verl's minor version, each with the setting that implies it."""
    bounds: list[tuple[int, str]] = []
    for key, (first, last) in _KEY_VERSION_RANGES.items():
        if _overrides(settings, key) and last < NEWEST:
            bounds.append((last, key))
        elif first > 2 and any(re.match(r"\+\w", words[0].text) for words in settings.words(key)):
            bounds.append((first - 1, f"+{key}"))
    if ENTRY in settings and f"{ROLLOUT}name" not in settings and "--config-name" not in settings:
        bounds.append((5, "without rollout.name"))
    if settings.peek(f"{ROLLOUT}mode") == "sync":
        bounds.append((6, "rollout.mode=sync"))
    return bounds


def _checkout(settings: Settings, folders: Sequence[Path]) -> Path | None:
    """Find the `verl` package in the job's repository, nearest its entry point or else its config."""
    config, program = "verl/trainer/config/ppo_trainer.yaml", program_file(settings.peek(ENTRY), folders)
    folders = [program.parent, *folders] if program else folders
    near = (root / inner / config for root in roots_of(folders) for inner in ("", "verl"))
    found = next(filter(is_file, near), None) or search(config, folders)
    return found.parents[2] if found else None


def _defaults_of(package: Path, settings: Settings, folders: Sequence[Path]) -> dict[str, Entry]:
    """Read a verl checkout's default settings, overlaid with the entry point's `hydra.main` config."""
    name = "ppo_megatron_trainer.yaml" if strategy_of(settings) == "megatron" else "ppo_trainer.yaml"
    config = package / "trainer" / "config"
    paths = [config / f"_generated_{name}", config / name]
    if "--config-name" not in settings:
        own = config_file(program_file(settings.peek(ENTRY), [*folders, package.parent]), folders)
        paths += [own] if own and own.resolve() != (config / "ppo_trainer.yaml").resolve() else []
    entries: dict[str, Entry] = {}
    for path in filter(is_file, paths):
        with suppress(UserError):
            entries |= read_yaml(path, lambda name, place: None, []).entries
    return {key: entry for key, entry in entries.items() if key != "model_engine"}


def has_key(settings: Settings, key: str) -> bool:
    """Return whether the job's verl version supports `key`, which must be in `_KEY_VERSION_RANGES`."""
    if _overrides(settings, key) or settings.release.base:
        return key in settings or key in settings.release.base
    return _KEY_VERSION_RANGES[key][0] <= minor_of(settings)


def minor_of(settings: Settings) -> int:
    return min(settings.release.version, (0, NEWEST))[1]


def has_engine_workers(settings: Settings) -> bool:
    """Return whether the job uses verl's unified workers, which replaced the FSDP and Megatron ones."""
    return minor_of(settings) >= 8 or settings.peek("trainer.use_legacy_worker_impl") == "disable"


def program_of(settings: Settings) -> str:
    """Classify the entry point as `fully_async`, `one_step_off`, `main` (standard) or `recipe` (other)."""
    entry = settings.peek(ENTRY)
    named = f"{entry} {settings.peek('--config-name')} {settings.peek('defaults')}"
    if "fully_async" in named or (not entry and "async_training.staleness_threshold" in settings):
        return "fully_async"
    if "one_step_off" in named or (not entry and "rollout.nnodes" in settings):
        return "one_step_off"
    return "main" if not entry or entry.replace("/", ".").removesuffix(".py").endswith(MAIN) else "recipe"


def strategy_of(settings: Settings) -> str:
    named = next(
        (settings.text(key) for key in ("model_engine", f"{ACTOR}strategy") if settings.peek(key)), ""
    )
    if not named and (
        "megatron" in settings.peek("--config-name") + settings.peek("defaults")
        or any(key.startswith(MEGATRON) for key in settings.entries)
    ):
        return "megatron"
    return "fsdp" if named in ("", "dp", "fsdp2") else named
