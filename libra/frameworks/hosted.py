# pandas and pyarrow ship no type stubs, so their return types are unknown in this file.
# pyright: reportMissingTypeStubs=false, reportUnknownMemberType=false, reportUnknownVariableType=false
# pyright: reportUnknownArgumentType=false
"""Reading of a recorded verl job, and the experiment settings that simulate it.

Its config comes from `job.json`, and its train steps from the run record. The record contains no train steps,
only the weight versions that each sample used.
"""

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from libra.core.errors import UserError
from libra.cost.hardware import find_model
from libra.frameworks import verl
from libra.frameworks.job import Job
from libra.frameworks.settings import Release, Settings, flat_entries, leaves
from libra.frameworks.simulated_experiment import CostModel
from libra.frameworks.verl.keys import ROLLOUT
from libra.migrations.json_files import stored_settings
from libra.system.attempts import HOST_JOB_FILE
from libra.workloads.recorded import read_columns

POLL_S: Final = 1.0
"""The interval at which Libra's router in a verl job polls engine metrics."""
_UNFLATTENED_KEYS: Final = ("hardware_config", "model_arch_config")
_EXCLUDED_PREFIXES: Final = (
    "workload.",
    "heterogeneous_rollout.scheduling.",
    "cost.rollout.step_time_factors",
)
_VERSION_KEY: Final = "schema_version"
_VERSION: Final = 2
"""The schema version of `job.json`."""

Floats = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class HostedJob:
    """The description of a verl job that is stored in its run record.

    Attributes:
        config: verl's resolved config, without secrets.
        hardware: The GPU's name or specification, or None if unknown.
        model: The model's name or architecture, or None if unknown.
        is_priced: Whether a cost model could be built for the job. If not, the record's manifest has
            placeholder engine settings.
    """

    verl_version: str
    config: dict[str, Any]
    hardware: str | dict[str, Any] | None = None
    model: str | dict[str, Any] | None = None
    is_priced: bool = True

    def stored(self) -> dict[str, Any]:
        """Serialize the job as a dict for `job.json`."""
        return {_VERSION_KEY: _VERSION, **asdict(self)}

    def settings(self) -> Settings:
        """Return the config as flat `Settings` for Libra's verl config parser."""
        place = "verl's settings"
        entries = flat_entries(self.config, place)
        settings = Settings(place, entries, release=Release(base=entries))
        settings.release = verl.release(settings, [], None)
        return settings

    def job(self) -> Job:
        """Parse the stored verl config into a `Job`, raising `UserError` if it is invalid."""
        job = verl.read(self.settings())
        # A sample may reach both its prompt and response limits.
        return replace(job, max_model_len=job.max_model_len + 1)

    @property
    def has_counters(self) -> bool:
        """Whether the rollout engines expose their metrics."""
        return self.settings().peek(f"{ROLLOUT}disable_log_stats").lower() == "false"

    def cost_model(self, job: Job, mean_tokens: float = 0.0) -> CostModel:
        """Return the job's cost model, raising `UserError` if the GPU or model is unknown.

        A critic or reward model is assumed to have the policy's architecture. `mean_tokens` is the mean
        sample length.
        """
        if self.hardware is None:
            raise UserError("the job's GPU is not known", key="hardware_config", fix="name it, as in H100")
        if self.model is None:
            fix = "give its config.json, or the nearest model of the catalogue"
            raise UserError(
                f"the job's model, {job.model[:80]}, is not known", key="model_arch_config", fix=fix
            )
        shape = find_model(self.model)
        scorers = (shape if job.critic else None, shape if job.reward_model else None)
        return CostModel(job, verl.DIALECT.profile, self.hardware, self.model, mean_tokens, scorers)


def by_key_path(tree: dict[str, Any]) -> dict[str, Any]:
    """Flatten the Libra experiment config that models a verl job into a dict with dotted keys.

    Workload and routing settings are dropped, because the verl job has its own.
    """
    settings = {".".join(path): value for path, value in leaves(tree) if path[0] not in _UNFLATTENED_KEYS}
    settings |= {key: tree[key] for key in _UNFLATTENED_KEYS} | {"name": "verl"}
    return {key: value for key, value in settings.items() if not key.startswith(_EXCLUDED_PREFIXES)}


def stored_job(record: Path) -> HostedJob | dict[str, Any] | None:
    """Load a run record's `job.json`, or return None if it has none.

    A version 1 file lacks verl's config, and gives Libra's settings by dotted key. A file that is unreadable or too
    new raises `UserError`.
    """
    path = record / HOST_JOB_FILE
    if not path.is_file():
        return None
    try:
        stored: dict[str, Any] = {**json.loads(path.read_bytes())}
        if (settings := stored_settings(stored)) is not None:
            return settings
        version = stored.pop(_VERSION_KEY)
        if version > _VERSION:
            raise UserError(
                f"has version {version}, which is newer than this Libra", place=path, fix="upgrade Libra"
            )
        return HostedJob(config={**stored.pop("config")}, **stored)
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise unreadable(path, error) from None


def unreadable(path: Path, error: Exception) -> UserError:
    """Build the error for a corrupt `job.json`."""
    return UserError(
        f"cannot be read ({type(error).__name__})", place=path, fix="give a record as it was written"
    )


@dataclass(frozen=True, slots=True)
class Steps:
    """The rollout statistics of a recorded verl job, with one array element per step.

    Attributes:
        began_s: When the step's first request started.
        ended_s: When its last request finished.
        sizes: The number of finished rollouts.
        mean_tokens: Their mean total sequence length.
        most_in_flight: The peak concurrency over all steps.
        longest_tokens: The longest sequence over all steps.
    """

    began_s: Floats
    ended_s: Floats
    sizes: Floats
    mean_tokens: Floats
    most_in_flight: int
    longest_tokens: int

    @property
    def gaps_s(self) -> Floats:
        """The time between consecutive rollout phases, during which a synchronous job trains."""
        return self.began_s[1:] - self.ended_s[:-1]

    @property
    def steps_s(self) -> Floats:
        """The total duration of each step except the last."""
        return np.diff(self.began_s)


def steps_of(record: Path) -> Steps:
    """Reconstruct a recorded verl job's training steps from its rollouts.

    A prompt's rollouts all count toward the step of the newest weight version that any of them used. An
    incomplete last step is dropped, unless it is the only one.

    Raises:
        UserError: If the record is unreadable or no trajectory finished.
    """
    rows = read_columns(
        record, "trajectories", ["trajectory_id", "group_id", "arrival_s", "finished_s", "version_last"]
    )
    turns = read_columns(
        record, "turns", ["trajectory_id", "submitted_s", "finished_s", "prompt_tokens", "output_tokens"]
    )
    turns["tokens"] = turns["prompt_tokens"] + turns["output_tokens"]
    by_rollout = turns.groupby("trajectory_id").agg(
        began_s=("submitted_s", "min"), ended_s=("finished_s", "max"), tokens=("tokens", "max")
    )
    rows = rows.join(by_rollout, on="trajectory_id")
    rows["step"] = rows.groupby("group_id")["version_last"].transform("max")
    finished = rows.dropna(subset=["finished_s", "step", "ended_s"])
    if finished.empty:
        raise UserError(f"{record}: no trajectory of this run finished; there is nothing to play")
    last = finished["step"].max()
    own = finished[finished["step"] == last]
    is_cut = rows["finished_s"].isna() & rows["began_s"].between(own["began_s"].min(), own["ended_s"].max())
    if is_cut.any() and finished["step"].min() < last:
        finished = finished[finished["step"] < last]
    steps = finished.groupby("step").agg(
        began_s=("began_s", "min"),
        ended_s=("ended_s", "max"),
        sizes=("tokens", "size"),
        tokens=("tokens", "mean"),
    )
    began_s, ended_s, sizes, mean_tokens = steps.to_numpy(np.float64).T
    return Steps(began_s, ended_s, sizes, mean_tokens, _most_in_flight(finished), int(rows["tokens"].max()))


def _most_in_flight(rows: Any) -> int:
    began_s, ended_s = (np.sort(rows[name].to_numpy(np.float64)) for name in ("arrival_s", "finished_s"))
    ended = np.searchsorted(ended_s, began_s, side="left")
    return int((np.arange(1, len(rows) + 1) - ended).max())


def settings_of(hosted: HostedJob, record: Path) -> dict[str, Any]:
    """Return the Libra experiment settings that simulate a recorded verl job, by dotted key.

    Raises:
        UserError: If the record is unusable, or no cost model can be built for the job.
    """
    steps = steps_of(record)
    try:
        job = _as_it_ran(hosted.job(), steps)
        # Size the micro-batches from the first step, so that costs fitted early in a job stay valid for all
        # of it.
        tree = hosted.cost_model(job, float(steps.mean_tokens[0])).experiment(job)
    except UserError as error:
        raise UserError(error, place=record) from None
    if job.filters and not job.deployment.mode.staleness:
        tree["policies"]["admission"] = {
            "kind": "verl_refill",
            "kept_groups": job.batch_size // job.n_samples,
        }
    return by_key_path(tree) | {"sim.host": "verl", "sim.metrics_period_s": POLL_S * hosted.has_counters}


def _as_it_ran(job: Job, steps: Steps) -> Job:
    """Return the job with its sequence length limit raised to cover the longest recorded sequence.

    If the job filters out groups, its generated batch size and concurrency limit also come from the record.
    """
    # An agent's last turn may start just below the limit, and verl truncates it only afterwards.
    job = replace(job, max_model_len=max(job.max_model_len, steps.longest_tokens + 1))
    if not job.filters:
        return job
    # Groups that verl filtered out take as much engine time as the others.
    generated = max(job.batch_size, int(steps.sizes.mean()) // job.n_samples * job.n_samples)
    return replace(job, generated=generated, max_in_flight=steps.most_in_flight)
