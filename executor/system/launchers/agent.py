"""What can only be found out on a node itself: free ports, GPUs, files, the interface that has its address.

On this machine the driver calls an `Agent` itself. On a Slurm node one runs as a step,
`python -m executor.system.launchers.agent ADDRESS PORTS BATCH_NODE`, which answers a line of JSON, `[method,
argument...]`, with a line of JSON. It holds the locks of the node's ports, it starts the node's helpers, and its
answers are the node's heartbeat.
"""

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, Final

from executor.system.launchers._network import address_towards, interface_of
from executor.system.launchers.cgroups import memory_limit_bytes
from executor.system.launchers.port_pool import PortPool, can_bind, reserve_port
from executor.system.launchers.watchdog import Watchdog
from libra.config._completion.this_machine import find_gpus
from libra.config._completion.this_machine import visible_gpus as visible_gpus  # released here
from libra.core.errors import UserError

_CONNECT_S: Final = 10.0
_HELPERS_END_S: Final = 30.0
_POLL_S: Final = 0.1


class Agent:
    """ports: as `executor.engines.ports`."""

    def __init__(self, address: str, ports: str) -> None:
        self._address = address
        self._pool = PortPool(ports, address)
        self._listeners: list[socket.socket] = []
        self._helpers: list[subprocess.Popen[bytes]] = []

    def ping(self) -> None:
        """That it answers is all."""

    def _pid(self) -> int:
        return os.getpid()

    def take_port(self) -> int:
        """See `Node`."""
        return self._pool.take()

    def give_back(self, port: int) -> None:
        """See `Node`."""
        self._pool.give_back(port)

    def any_port(self) -> int:
        """See `Node`."""
        return reserve_port(self._address)

    def start_helper(self, argv: Sequence[str], env: Mapping[str, str], log_path: str) -> int:
        """See `Node.run_helper`. Returns the helper's number. Raises OSError."""
        os.makedirs(os.path.dirname(log_path), exist_ok=True)
        with open(log_path, "ab") as log:
            helper = subprocess.Popen(
                argv,
                env={**os.environ, **env},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._helpers.append(helper)
        return len(self._helpers) - 1

    def helper_status(self, number: int) -> int | None:
        """Return a helper's exit status, or None while it runs."""
        return self._helpers[number].poll()

    def network_env(self, with_nccl: bool = True, peers: Sequence[str] = ()) -> dict[str, str]:
        """Return the variables that choose the interface of gloo and NCCL. Those that the user has set are kept.

        It is the interface of the route to `peers`, or without any, that of the node's address.
        """
        interface = interface_of(address_towards(peers) or self._address)
        found = {"GLOO_SOCKET_IFNAME": interface, "TP_SOCKET_IFNAME": interface}
        if with_nccl:
            found["NCCL_SOCKET_IFNAME"] = f"={interface}"  # without the sign it is a prefix
        return {name: os.environ.get(name, value) for name, value in found.items()} if interface else {}

    def look(self, paths: Sequence[str]) -> dict[str, Any]:
        """listens: whether servers can, on its address. missing: those of `paths` that cannot be read here.
        memory_gib: of the job. gpus: name, total_gib and used_gib of each of the run's, None without nvidia-smi.
        shared_mib: free in /dev/shm, None where there is none."""
        return {
            "listens": can_bind(self._address, 0),
            "missing": [path for path in paths if not os.access(path, os.R_OK)],
            "memory_gib": memory_limit_bytes() / 2**30,
            "gpus": find_gpus(),
            "shared_mib": shutil.disk_usage("/dev/shm").free / 2**20 if os.path.isdir("/dev/shm") else None,
        }

    def listen(self) -> int:
        """Listen on one of the run's ports until `close`, so that other nodes can try to connect; the port."""
        port = self._pool.take()
        self._listeners.append(socket.create_server((self._address, port), backlog=socket.SOMAXCONN))
        return port

    def first_unreachable(self, targets: Sequence[tuple[str, int]]) -> tuple[int, str] | None:
        """Connect to each address and port. Return the index of the first that fails, with the reason."""
        for index, (address, port) in enumerate(targets):
            try:
                socket.create_connection((address, port), _CONNECT_S).close()
            except OSError as error:
                return index, error.strerror or f"no answer within {_CONNECT_S:g} s"
        return None

    def close(self) -> None:
        """Give all ports back, and wait for the helpers."""
        deadline_s = time.monotonic() + _HELPERS_END_S
        for helper in self._helpers:
            with contextlib.suppress(subprocess.TimeoutExpired):
                helper.wait(deadline_s - time.monotonic())
            helper.kill()
            helper.wait()
        for listener in self._listeners:
            listener.close()
        self._pool.close()


def main(address: str, ports: str, batch_node: str) -> None:
    """Answer until told to close. batch_node: to be watched, also when the driver is gone; empty under salloc."""
    terminations: list[int] = []
    # A job that is cancelled has lost no node, so the agent goes on answering.
    signal.signal(signal.SIGTERM, lambda number, _: terminations.append(number))
    agent = Agent(address, ports)
    watchdog = Watchdog(os.environ["SLURM_JOB_ID"], batch_node, os.environ["SLURMD_NODENAME"])
    watching = threading.Thread(target=watchdog.run if batch_node else None, daemon=True)
    watching.start()
    for line in sys.stdin:
        watchdog.heard = True
        method, *arguments = json.loads(line)
        try:
            answer = {"result": getattr(agent, method)(*arguments)}
        except (UserError, OSError) as error:
            answer = {"error": str(error)}
        if method == "close":
            return
        with contextlib.suppress(BrokenPipeError):
            os.write(1, json.dumps(answer).encode() + b"\n")
    while watching.is_alive() and not terminations:
        time.sleep(_POLL_S)
    agent.close()  # Slurm ends the helpers with this step.


if __name__ == "__main__":
    main(*sys.argv[1:])
