"""Checks that verl's entry point, version and settings support recording or routing by Libra."""

import json
import sys
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import reduce
from importlib import import_module
from pathlib import PurePath
from typing import Any, Final, TypeAlias

from libra.core.errors import UserError
from libra.frameworks.hosted import HostedJob
from libra.frameworks.settings import leaves
from libra.frameworks.verl import read

VerlSettings: TypeAlias = Mapping[str, Any] | Callable[[str], Any]
"""verl's configuration, or a function that returns its value at a key path."""

PLACE: Final = "hydra.callbacks.libra"
TESTED_VERSIONS: Final = ("0.9.1", "0.10.0")
_ROLLOUT: Final = "actor_rollout_ref.rollout"
MANAGER_KEY: Final = f"{_ROLLOUT}.agent.agent_loop_manager_class"
_PROGRAM: Final = "verl.trainer.main_ppo"
HOOKS: Final = {
    "verl.trainer.ppo.v1.agent_loop_tq": (
        "AgentLoopManagerTQ._init_agent_loop_workers",
        "AgentLoopWorkerTQ.__ray_actor_class__._run_prompt",
        "AgentLoopWorkerTQ.__ray_actor_class__._run_agent_loop",
        "AgentLoopWorkerTQ.__ray_actor_class__._agent_loop_postprocess",
    ),
    "verl.workers.rollout.llm_server": (
        "LLMServerClient.generate",
        "LLMServerClient._acquire_server",
        "LLMServerClient._release_server",
    ),
    "verl.workers.rollout.router": ("GlobalRequestLoadBalancer.acquire_server",),
}
"""The verl methods that `hooks.py` overrides or calls. A fork may lack one despite a tested version number."""
_ROUTING_HOOKS: Final = ("LLMServerClient._release_server", "GlobalRequestLoadBalancer.acquire_server")
_FOR_RECORDING: Final[dict[str, tuple[Any, str]]] = {
    "trainer.use_v1": (True, "Libra extends the V1 trainer"),
    MANAGER_KEY: (None, "Libra brings its own manager"),
}
"""The verl settings that recording requires, as key: (value, reason)."""
_FOR_ROUTING: Final[dict[str, tuple[Any, str]]] = {
    "trainer.v1.trainer_mode": ("sync", "Libra routes only for the synchronous trainer"),
    f"{_ROLLOUT}.name": ("vllm", "Libra routes only to vLLM's engines"),
    f"{_ROLLOUT}.data_parallel_size": (1, "a router takes a server for one engine"),
    f"{_ROLLOUT}.pipeline_model_parallel_size": (1, "Libra does not model pipelined engines"),
    f"{_ROLLOUT}.disaggregation.enabled": (False, "a router takes a server for one engine"),
    f"{_ROLLOUT}.full_determinism": (False, "Libra's routing depends on timing"),
    f"{_ROLLOUT}.router_config_path": (None, "Libra would override that router"),
}
_REMOVE: Final = f"remove {PLACE} from the command"
_INSTALL: Final = f"install verl=={TESTED_VERSIONS[-1]}, or {_REMOVE}"


def check_program() -> None:
    """Raise UserError unless this process runs verl's V1 trainer, directly or through a user's script.

    Checking the config is not enough, because verl's other entry points inherit the V1 settings without using
    them.
    """
    main = sys.modules["__main__"]
    path = PurePath(getattr(main, "__file__", None) or "this program")
    name = main.__spec__.name if getattr(main, "__spec__", None) and main.__spec__ else str(path)
    is_command = name == _PROGRAM or path.with_suffix("").parts[-3:] == tuple(_PROGRAM.split("."))
    calls_command = getattr(getattr(main, "main", None), "__module__", "") == _PROGRAM
    if not (is_command or calls_command or hasattr(main, "TaskRunnerV1")):
        raise UserError(
            f"{name} does not run verl's V1 trainer, which Libra extends",
            place=PLACE,
            fix=f"start {_PROGRAM}, whose trainer.v1.trainer_mode has the asynchronous modes, or {_REMOVE}",
        )


def check_verl(*, routes: bool = True) -> str:
    """Return the installed verl's version, or raise UserError if verl lacks a method that Libra needs.

    If Libra is to route requests (`routes`), an untested version is an error too.
    """
    version = str(import_module("verl").__version__)
    if routes and version not in TESTED_VERSIONS:
        raise UserError(f"routing has not been tested with verl {version}", fix=_INSTALL)
    for module, names in HOOKS.items():
        for name in names if routes else [each for each in names if each not in _ROUTING_HOOKS]:
            try:
                # On import, verl warns about missing backends.
                with warnings.catch_warnings(action="ignore"):
                    reduce(getattr, name.split("."), import_module(module))
            except (ImportError, AttributeError) as error:
                raise UserError(f"this verl lacks the hook {module}.{name} ({error})", fix=_INSTALL) from None
    return version


def check_settings(config: Mapping[str, Any], *, routes: bool) -> None:
    """Raise UserError if a verl setting prevents recording, or prevents routing when `routes` is true."""
    values = {".".join(path): value for path, value in leaves(config)}
    for key, (wanted, why) in (_FOR_RECORDING | _FOR_ROUTING if routes else _FOR_RECORDING).items():
        if (value := values.get(key)) != wanted:
            otherwise = ", or leave out policy to record only" if key in _FOR_ROUTING else ""
            raise UserError(
                f"is {json.dumps(value)}, but {why}",
                key=key,
                fix=f"set it to {json.dumps(wanted)}{otherwise}",
            )


def config_of(verl: VerlSettings) -> Mapping[str, Any]:
    """Return verl's config as a mapping. Given a lookup function, fetch only the keys that Libra reads."""
    if not callable(verl):
        return verl
    asked, config = set[str](), dict[str, Any]()
    wanted = {*_FOR_RECORDING, *_FOR_ROUTING, f"{_ROLLOUT}.disable_log_stats"}
    while wanted - asked:  # Which keys the reader needs depends on the values read so far.
        config |= {key: value for key in sorted(wanted - asked) if (value := verl(key)) is not None}
        asked |= wanted
        settings = HostedJob("", config).settings()
        with suppress(UserError):
            read(settings)
        wanted = {key for key in settings.asked if "." in key}
    return config
