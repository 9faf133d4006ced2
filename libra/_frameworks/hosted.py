"""What the record of a verl job keeps of that job in `job.json`, and the job that verl's reader makes of it."""

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from libra._frameworks import verl
from libra._frameworks.job import Job
from libra._frameworks.pricing.experiment import Pricing
from libra._frameworks.settings import Release, Settings, flat_entries, leaves
from libra._frameworks.verl.keys import ROLLOUT
from libra.core.errors import UserError
from libra.cost.hardware import find_model
from libra.system.attempts import HOST_JOB_FILE

POLL_S: Final = 1.0
"""How often a router in a verl job gets the engines' counters."""
_WHOLE: Final = ("hardware_config", "model_arch_config")
_NOT_TAKEN: Final = ("workload.", "heterogeneous_rollout.scheduling.", "cost.rollout.step_time_factors")
_VERSION_KEY: Final = "schema_version"
_VERSION: Final = 2
"""Version 1 has no such key, and holds a few settings of an experiment by key path."""


@dataclass(frozen=True, slots=True)
class HostedJob:
    """config: verl's own, resolved and without secrets. hardware, model: as in an experiment; None if unknown.

    is_priced: the record's manifest describes the job's engines, and not stand-ins for them.
    """

    verl_version: str
    config: dict[str, Any]
    hardware: str | dict[str, Any] | None = None
    model: str | dict[str, Any] | None = None
    is_priced: bool = True

    def stored(self) -> dict[str, Any]:
        """Return the content of `job.json`."""
        return {_VERSION_KEY: _VERSION, **asdict(self)}

    def settings(self) -> Settings:
        """Return the configuration as verl's reader takes it."""
        place = "verl's settings"
        entries = flat_entries(self.config, place)
        settings = Settings(place, entries, release=Release(base=entries))
        settings.release = verl.release(settings, [], None)
        return settings

    def job(self) -> Job:
        """Return the job. Raises UserError."""
        job = verl.read(self.settings())
        return replace(job, max_model_len=job.max_model_len + 1)  # A sample may fill both of its limits.

    @property
    def has_counters(self) -> bool:
        """Whether the engines serve their counters."""
        return self.settings().peek(f"{ROLLOUT}disable_log_stats").lower() == "false"

    def pricing(self, job: Job, mean_tokens: float = 0.0) -> Pricing:
        """Return the pricing of the job. A critic or reward model has the policy's shape. Raises UserError."""
        if self.hardware is None:
            raise UserError("the job's GPU is not known", key="hardware_config", fix="name it, as in H100")
        if self.model is None:
            fix = "give its config.json, or the nearest model of the catalogue"
            raise UserError(
                f"the job's model, {job.model[:80]}, is not known", key="model_arch_config", fix=fix
            )
        shape = find_model(self.model)
        scorers = (shape if job.critic else None, shape if job.reward_model else None)
        return Pricing(job, verl.DIALECT.profile, self.hardware, self.model, mean_tokens, scorers)


def by_key_path(tree: dict[str, Any]) -> dict[str, Any]:
    """Return the settings of a priced experiment that describe a verl job, which has its own workload and router."""
    settings = {".".join(path): value for path, value in leaves(tree) if path[0] not in _WHOLE}
    settings |= {key: tree[key] for key in _WHOLE} | {"name": "verl"}
    return {key: value for key, value in settings.items() if not key.startswith(_NOT_TAKEN)}


def stored_job(record: Path) -> HostedJob | dict[str, Any] | None:
    """Return a record's job, its settings if it is of version 1, or None for any other record. Raises UserError."""
    path = record / HOST_JOB_FILE
    if not path.is_file():
        return None
    try:
        stored: dict[str, Any] = {**json.loads(path.read_bytes())}
        version = stored.pop(_VERSION_KEY, 1)
        if version > _VERSION:
            raise UserError(
                f"has version {version}, which is newer than this Libra", place=path, fix="upgrade Libra"
            )
        if version == 1:
            return stored
        return HostedJob(config={**stored.pop("config")}, **stored)
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise unreadable(path, error) from None


def unreadable(path: Path, error: Exception) -> UserError:
    """Return the error for a damaged `job.json`."""
    return UserError(
        f"cannot be read ({type(error).__name__})", place=path, fix="give a record as it was written"
    )
