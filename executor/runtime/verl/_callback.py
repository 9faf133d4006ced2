"""The Hydra callback in the process of verl's command. It runs before Ray starts, and again after the job."""

import pickle
import socket
import sys
import traceback
import warnings
from collections.abc import Mapping
from functools import reduce
from importlib import import_module
from typing import Any, Final

from executor.runtime.verl._job import MANAGER_KEY, PLACE, Job, VerlSetting, plan_job
from executor.runtime.verl._record import Attempt, say
from libra.core.errors import PolicyError, UserError, file_system_error
from libra.core.ids import EndReason

TESTED_VERSIONS: Final = ("0.9.1",)
HOOKS: Final = {
    "verl.trainer.ppo.v1.agent_loop_tq": (
        "AgentLoopManagerTQ._init_agent_loop_workers",
        "AgentLoopWorkerTQ.__ray_actor_class__._run_prompt",
        "AgentLoopWorkerTQ.__ray_actor_class__._run_agent_loop",
        "AgentLoopWorkerTQ.__ray_actor_class__._agent_loop_postprocess",
    ),
    "verl.workers.rollout.llm_server": ("LLMServerClient._acquire_server", "LLMServerClient._release_server"),
    "verl.workers.rollout.router": ("GlobalRequestLoadBalancer.acquire_server",),
}
"""What `_hooks.py` overrides or calls. A fork may have a tested version number and lack one."""
_INSTALL: Final = f"install verl=={TESTED_VERSIONS[-1]}, or remove {PLACE} from the command"


def check_verl() -> None:
    """Raise UserError unless the installed verl is a tested one."""
    if (version := import_module("verl").__version__) not in TESTED_VERSIONS:
        raise UserError(f"verl {version} has not been tested with Libra", fix=_INSTALL)
    for module, names in HOOKS.items():
        for name in names:
            try:
                with warnings.catch_warnings(action="ignore"):  # verl lists the backends that it lacks.
                    reduce(getattr, name.split("."), import_module(module))
            except (ImportError, AttributeError) as error:
                raise UserError(f"this verl lacks the hook {module}.{name} ({error})", fix=_INSTALL) from None


def begin(settings: Mapping[str, Any], verl: VerlSetting) -> tuple[Attempt, Job]:
    """Check everything, and then open the record. Raises UserError and PolicyError."""
    check_verl()
    job = plan_job(settings, verl)
    try:
        attempt = Attempt(job.out, job.info(), job.files(), pickle.dumps(job))
    except OSError as error:
        raise UserError(file_system_error(error).statement, fix="free space, or give another out") from None
    for line in job.notes():
        say(line)
    return attempt, job


class Libra:
    """Adds Libra to a verl job: `+hydra.callbacks.libra={_target_: executor.runtime.verl.Libra, out: FOLDER}`.

    The settings are those of `executor.runtime.verl._job.Settings`.
    """

    def __init__(self, **settings: Any) -> None:
        self._settings = settings
        self._attempt: Attempt | None = None

    def on_run_start(self, config: Any, **_: Any) -> None:
        """Stop the job if a setting is wrong, and otherwise give verl Libra's agent loop manager."""
        from omegaconf import OmegaConf

        # Hydra would turn any exception but SystemExit into a warning, and run the job without Libra.
        try:
            settings: Any = OmegaConf.to_container(OmegaConf.create(self._settings), resolve=True)
            self._attempt, job = begin(settings, lambda key: OmegaConf.select(config, key))
            where = {"journal": str(self._attempt.journal), "host": socket.gethostname()}
            OmegaConf.update(config, "libra", where | {"timeout_s": job.timeout_s}, force_add=True)
            OmegaConf.update(config, MANAGER_KEY, f"{__package__}._hooks.Manager", force_add=True)
        except (UserError, PolicyError) as error:
            say(str(error))
            sys.exit(2 if isinstance(error, UserError) else 1)
        except Exception:
            sys.exit(traceback.format_exc())

    def on_run_end(self, job_return: Any, **_: Any) -> None:
        """Turn the journal into the record."""
        assert self._attempt is not None
        has_completed = job_return.status.name == "COMPLETED"
        self._attempt.close(EndReason.COMPLETED if has_completed else EndReason.FAILED)

    def on_multirun_start(self, **_: Any) -> None:
        """Refuse a multirun, in which Hydra never calls `on_run_start`."""
        say(f"{PLACE}: cannot record a Hydra multirun; start each job with a command of its own")
        sys.exit(2)

    def on_job_start(self, **_: Any) -> None:
        """Do nothing. Hydra warns of a callback that lacks this method."""

    on_job_end = on_job_start
