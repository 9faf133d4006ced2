"""Upgrades a training run's `run.json`, and reads the step and evaluation logs of earlier releases."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from libra.core.findings import Finding
from libra.migrations.config import (
    CONFIG_VERSION,
    CONFIG_VERSION_KEY,
    config_version,
    kept_defaults,
    migrated,
)
from libra.migrations.hashes import migrated_hash, migrated_hashes, other_python
from libra.system.secrets import remember_secrets, without_secrets

KEPT_DEFAULTS: Final = "kept_defaults"
"""The `run.json` key that lists the config keys whose defaults have changed since the run began."""
EARLIER_CONFIG: Final = "earlier_config"
"""The `run.json` key with the last attempt's config, which stands in for the `inputs` that it did not store."""
_VERSION: Final = "schema_version"
_EVALUATES_REPEATS: Final = "evaluates_repeats"
_PRUNES_HELD_OUT: Final = "prunes_held_out"


@dataclass(frozen=True, slots=True)
class Sampling:
    """How a run samples training and held-out tasks. The release that started the run fixes this, not the config.

    Attributes:
        shares_problems: Whether a group's episodes get the same random numbers in the environment's `reset`.
        separates_evaluation: Whether evaluation has random streams of its own.
        samples_held_out: Whether `max_tasks` takes a random sample, instead of the first tasks.
        evaluates_repeats: Whether duplicate rows of an evaluation question count as separate tasks.
        prunes_held_out: Whether evaluation leaves out training tasks, and repeated rows at temperature 0.
    """

    shares_problems: bool = True
    separates_evaluation: bool = True
    samples_held_out: bool = True
    evaluates_repeats: bool = True
    prunes_held_out: bool = True


def sampling_of(known: Mapping[str, Any]) -> Sampling:
    """Return how a run samples its tasks, given the content of its `run.json`."""
    if (known.get(_VERSION) or 1) == 1:
        return Sampling(False, False, False, False, False)
    return Sampling(
        evaluates_repeats=bool(known.get(_EVALUATES_REPEATS)),
        prunes_held_out=bool(known.get(_PRUNES_HELD_OUT)),
    )


def format_fields(known: Mapping[str, Any] | None, newest: int) -> dict[str, Any]:
    """Return the format version fields of `run.json`. A resumed run keeps the format that it began with.

    Args:
        known: The upgraded content of the existing `run.json`, or None for a new run.
        newest: The format version to give a new run.
    """
    if known is None:
        return {
            _VERSION: newest,
            _EVALUATES_REPEATS: True,
            _PRUNES_HELD_OUT: True,
            CONFIG_VERSION_KEY: CONFIG_VERSION,
        }
    fields = {_VERSION: known.get(_VERSION) or 1, _EVALUATES_REPEATS: bool(known.get(_EVALUATES_REPEATS))}
    return fields | {
        key: known[key]
        for key in (_PRUNES_HELD_OUT, CONFIG_VERSION_KEY, KEPT_DEFAULTS, EARLIER_CONFIG)
        if key in known
    }


def migrated_run(stored: Mapping[str, Any], path: Path) -> dict[str, Any]:
    """Upgrade `stored`, the content of the `run.json` at `path`, to the current config version.

    Raises:
        UserError: If a newer Libra wrote its config.
    """
    version = config_version(stored, path)
    known = {**stored, CONFIG_VERSION_KEY: CONFIG_VERSION, "config": migrated(stored["config"], version)}
    if kept := kept_defaults(stored["config"], version):
        known[KEPT_DEFAULTS] = list(dict.fromkeys([*stored.get(KEPT_DEFAULTS, ()), *kept]))
    known.pop(EARLIER_CONFIG, None)
    known |= _with_migrated_hashes(stored)
    if (stored.get(_VERSION) or 1) == 1 and not stored.get("inputs"):
        known[EARLIER_CONFIG] = migrated(stored.get(EARLIER_CONFIG, stored["config"]), version)
    return known


def _with_migrated_hashes(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of `run.json` that have hashes of the user's functions, in the current format."""
    python, found = stored.get("python") or "", dict[str, Any]()
    if stored.get("rewards"):
        found["rewards"] = migrated_hashes(stored["rewards"], python)
    if stored.get("inputs"):
        found["inputs"] = {
            **stored["inputs"],
            "training": migrated_hashes(stored["inputs"]["training"], python),
        }
    if stored.get("curves"):
        found["curves"] = [migrated_hashes(each, python) for each in stored["curves"]]
    return found


def stored_policies(known: Mapping[str, Any]) -> dict[str, str]:
    """Return the hashes of a run's policies by role, given its `run.json`. Use only those of the user's policies."""
    policies: Mapping[str, str] = known.get("policies") or {}
    return {role: migrated_hash(digest, known.get("python") or "") for role, digest in policies.items()}


def unchecked_code_note(known: Mapping[str, Any], own_roles: Collection[str]) -> Finding | None:
    """Return a note that names any code of which a run has only hashes of another Python's bytecode."""
    policies = stored_policies(known)
    hashes: dict[str, Any] = {f"the {role} policy": policies.get(role) for role in own_roles}
    hashes |= {f"the reward {label}": each for label, each in dict(known.get("rewards") or {}).items()}
    hashes |= known["inputs"]["training"] if known.get("inputs") else {}
    unchecked = {name: python for name, each in hashes.items() if (python := other_python(each))}
    if not unchecked:
        return None
    return Finding.note(
        "unchecked_code",
        f"the run knows {' and '.join(unchecked)} only by bytecode of {max(unchecked.values())}, so the "
        "present code is taken to be the same",
    )


def changed_weights(metrics: Mapping[str, Any]) -> bool:
    """Return whether a logged train step changed the weights. Release 0.1 did not log `updated`."""
    return bool(metrics.get("updated", metrics.get("num_tokens")))


def scored_failures(evaluation: Mapping[str, Any]) -> tuple[int, float]:
    """Return a logged evaluation's episode count, including failures, and the reward given to failed episodes.

    Releases up to 0.7 left failed episodes out of the mean, which equals scoring them with that mean.
    """
    num_episodes = evaluation["num_tasks"] * evaluation["n_samples"]
    if "unsolved_reward" in evaluation:
        return num_episodes, evaluation["unsolved_reward"]
    return num_episodes + evaluation.get("num_failed", 0), evaluation["reward_mean"]


def without_stored_secrets(known: Mapping[str, Any]) -> dict[str, Any]:
    """Return the content of `run.json` without secrets."""
    remember_secrets(known.get("config"))  # Its warnings may quote them.
    found = {
        **known,
        **{key: without_secrets(known[key]) for key in ("config", EARLIER_CONFIG) if key in known},
    }
    if known.get("warnings"):
        found["warnings"] = without_secrets([without_secrets(line) for line in known["warnings"]])
    if known.get("inputs"):
        found["inputs"] = {**known["inputs"], "training": _of_settings(known["inputs"]["training"])}
    if known.get("curves"):
        found["curves"] = list(map(_of_settings, known["curves"]))
    return found


def _of_settings(values: Mapping[str, Any]) -> dict[str, Any]:
    """Remove secrets from config values. Names with spaces are not config keys, and hold only hashes."""
    return {**values, **without_secrets({key: value for key, value in values.items() if " " not in key})}
