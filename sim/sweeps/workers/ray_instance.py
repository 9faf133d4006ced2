"""Starts a private Ray instance for one sweep, on loopback only and without cloud metadata requests."""

import os
import site
import sys
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

_VARIABLES: Final = os.environ  # noqa: TID251 - Ray's daemons take their settings from here


def start_instance(ray: Any, stack: ExitStack) -> None:
    """Start a local Ray instance and connect to it.

    Closing `stack` shuts it down, and leaves this process's settings as they were.
    """
    # Even with usage statistics off, Ray queries cloud metadata services unless its home has this file.
    home = stack.enter_context(tempfile.TemporaryDirectory(prefix="libra-ray-"))
    Path(home, "ray_bootstrap_config.yaml").write_text("{}\n", encoding="utf-8")
    # The daemons must have the same authentication token as the workers, which keep the real home.
    if tokens := sys.modules.get("ray._private.authentication.authentication_token_setup"):
        tokens.ensure_token_if_auth_enabled()
    Path(home, ".ray").symlink_to(Path.home() / ".ray")
    # Ray read RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER into this constant when this process imported it.
    if constants := sys.modules.get("ray._private.ray_constants"):
        stack.callback(setattr, constants, "ENABLE_RAY_CLUSTER", constants.ENABLE_RAY_CLUSTER)
        vars(constants)["ENABLE_RAY_CLUSTER"] = False
    stack.callback(ray.shutdown)
    of_workers = {"HOME": str(Path.home())}
    of_daemons = {
        "HOME": home,
        "PYTHONUSERBASE": site.getuserbase(),  # Ray may be installed under the real home.
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # On Linux too, this makes 127.0.0.1 the node's address.
        "RAY_USAGE_STATS_ENABLED": "0",
    }
    before = {name: _VARIABLES.get(name) for name in of_daemons}
    try:
        _set_variables(of_daemons)
        ray.init(
            "local",
            logging_level="error",
            include_dashboard=False,
            resources={"TPU": 0},  # Ray would query the metadata service about any TPU it detects.
            runtime_env={"env_vars": of_workers},
            _node_ip_address="127.0.0.1",
        )
    finally:
        _set_variables(before)


def _set_variables(values: Mapping[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            _VARIABLES.pop(name, None)
        else:
            _VARIABLES[name] = value
