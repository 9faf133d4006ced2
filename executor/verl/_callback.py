"""The Hydra callback in the process of verl's command. It runs before Ray starts, and again after the job."""

import pickle
import socket
import sys
import traceback
from collections.abc import Mapping
from typing import Any

from executor.verl._job import OWN_ROUTING, Job, plan_job
from executor.verl._record import Attempt, say
from executor.verl._support import HOOKS as HOOKS
from executor.verl._support import MANAGER_KEY, PLACE, VerlSettings, check_program, check_verl
from libra.core.errors import PolicyError, UserError, file_system_error
from libra.core.ids import EndReason


def begin(settings: Mapping[str, Any], verl: VerlSettings) -> tuple[Attempt, Job]:
    """Check everything, and then open the record. Raises UserError and PolicyError."""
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
    """Return the section `libra` of verl's configuration, which the hooks in Ray's processes read."""
    where = {"journal": str(attempt.journal), "host": socket.gethostname()}
    return where | {"timeout_s": job.timeout_s, "routes": job.routes}


def plain_config(config: Any) -> dict[str, Any]:
    """Return verl's configuration as plain values. Hydra's own section cannot be resolved yet."""
    from omegaconf import OmegaConf

    def plain(value: Any) -> Any:
        is_plain = value is None or isinstance(value, str | int | float)
        return value if is_plain else OmegaConf.to_container(value, resolve=True)

    return {key: plain(config[key]) for key in config if key.partition(".")[0] != "hydra"}


class Libra:
    """Adds Libra to a verl job: `+hydra.callbacks.libra={_target_: executor.verl.Libra, out: FOLDER}`.

    The settings are those of `executor.verl._job.Settings`.
    """

    def __init__(self, **settings: Any) -> None:
        self._settings = settings
        self._attempt: Attempt | None = None

    def on_run_start(self, config: Any, **_: Any) -> None:
        """Stop the job if a setting is wrong, and otherwise give verl Libra's agent loop manager."""
        from omegaconf import OmegaConf

        # Hydra would turn any exception but SystemExit into a warning, and run the job without Libra.
        try:
            check_program()
            settings: Any = OmegaConf.to_container(OmegaConf.create(self._settings), resolve=True)
            self._attempt, job = begin(settings, plain_config(config))
            OmegaConf.update(config, "libra", hook_settings(self._attempt, job), force_add=True)
            OmegaConf.update(config, MANAGER_KEY, f"{__package__}._hooks.Manager", force_add=True)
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
        """Turn the journal into the record."""
        if self._attempt is not None:
            has_completed = job_return.status.name == "COMPLETED"
            self._attempt.close(EndReason.COMPLETED if has_completed else EndReason.FAILED)

    def on_multirun_start(self, **_: Any) -> None:
        """Refuse a multirun, in which Hydra never calls `on_run_start`."""
        say(f"{PLACE}: cannot record a Hydra multirun; start each job with a command of its own")
        sys.exit(2)

    def on_job_start(self, **_: Any) -> None:
        """Do nothing. Hydra warns of a callback that lacks this method."""

    on_job_end = on_job_start
