"""The Hydra callback that runs in verl's launching process, before Ray starts and after the job."""

import pickle
import socket
import sys
import traceback
from collections.abc import Mapping
from typing import Any

from executor.verl.job import MANAGER_KEY, OWN_ROUTING, PLACE, Job, check_program, check_verl, plan_job
from executor.verl.record import Attempt, say
from libra.core.errors import PolicyError, UserError, file_system_error
from libra.core.ids import EndReason


def begin(settings: Mapping[str, Any], verl: Mapping[str, Any]) -> tuple[Attempt, Job]:
    """Validate all settings, and only then open the run record. Raises UserError or PolicyError."""
    version = check_verl(routes=settings.get("policy", OWN_ROUTING) != OWN_ROUTING)
    job = plan_job(settings, verl, version)
    try:
        attempt = Attempt(job.out, job.info(), job.files(), pickle.dumps(job))
    except OSError as error:
        raise UserError(file_system_error(error).statement, fix="free space, or give another out") from None
    for line in job.notes():
        say(line)
    return attempt, job


def hook_settings(attempt: Attempt, job: Job) -> dict[str, Any]:
    """Return the `libra` section of verl's config, which Libra's hooks read in the Ray processes."""
    where = {"journal": str(attempt.journal), "host": socket.gethostname()}
    return where | {"timeout_s": job.timeout_s, "routes": job.routes}


def plain_config(config: Any) -> dict[str, Any]:
    """Convert verl's config to plain values, omitting the `hydra` section, which cannot be resolved yet."""
    from omegaconf import OmegaConf

    def plain(value: Any) -> Any:
        is_plain = value is None or isinstance(value, str | int | float)
        return value if is_plain else OmegaConf.to_container(value, resolve=True)

    return {key: plain(config[key]) for key in config if key.partition(".")[0] != "hydra"}


class Libra:
    """The Hydra callback that adds Libra's recording and routing to a verl job.

    Enable it with `+hydra.callbacks.libra={_target_: executor.verl.Libra, out: FOLDER}`. It accepts the
    fields of `executor.verl.job.Settings`.
    """

    def __init__(self, **settings: Any) -> None:
        self._settings = settings
        self._attempt: Attempt | None = None

    def on_run_start(self, config: Any, **_: Any) -> None:
        """Open the run record and add Libra's hooks to verl's config, or exit if a setting is invalid.

        After an unexpected error, a job that Libra would only record continues unrecorded.
        """
        from omegaconf import OmegaConf

        # Hydra would turn any exception but SystemExit into a warning, and run the job without Libra.
        try:
            check_program()
            settings: Any = OmegaConf.to_container(OmegaConf.create(self._settings), resolve=True)
            self._attempt, job = begin(settings, plain_config(config))
            OmegaConf.update(config, "libra", hook_settings(self._attempt, job), force_add=True)
            OmegaConf.update(config, MANAGER_KEY, f"{__package__}.hooks.Manager", force_add=True)
        except (UserError, PolicyError) as error:
            say(str(error))
            sys.exit(2 if isinstance(error, UserError) else 1)
        except Exception:
            if self._settings.get("policy", OWN_ROUTING) != OWN_ROUTING:
                sys.exit(traceback.format_exc())
            say(
                f"WARNING: the job runs without a record, because Libra has failed:\n{traceback.format_exc()}"
            )

    def on_run_end(self, job_return: Any, **_: Any) -> None:
        """Convert the event log written during the job into the final run record."""
        if self._attempt is not None:
            has_completed = job_return.status.name == "COMPLETED"
            self._attempt.close(EndReason.COMPLETED if has_completed else EndReason.FAILED)

    def on_multirun_start(self, **_: Any) -> None:
        """Exit with an error, because Hydra never calls `on_run_start` in a multirun."""
        say(f"{PLACE}: cannot record a Hydra multirun; start each job with a command of its own")
        sys.exit(2)

    def on_job_start(self, **_: Any) -> None:
        """Do nothing. Hydra warns if a callback lacks this method."""

    on_job_end = on_job_start
