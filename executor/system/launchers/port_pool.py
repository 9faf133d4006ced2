"""Ports for servers on this machine, each given out once and only where it is free.

Guarantees: a port that was given out can be bound, and is given to no other run on this machine, although an engine
listens only long after it got its port. The lock is a socket in Linux's abstract namespace (unix(7)): unlike a
file it is seen by other users and by jobs with a /tmp of their own, and it goes with its process.
"""

import os
import socket

from libra.core.errors import UserError
from libra.system._ports import parse_ports as parse_ports  # released under this module


class PortPool:
    """Gives out the ports of a text such as `18100-18199`, lowest first."""

    def __init__(self, ports: str, host: str = "127.0.0.1") -> None:
        self._text = ports
        self._host = host
        self._ports = parse_ports(ports)
        self._locks: dict[int, int] = {}  # file descriptors, by port

    def take(self) -> int:
        """A free port; a busy one is skipped. UserError if none is left, naming the one that was asked for."""
        for port in self._ports:
            if port not in self._locks and self._lock(port):
                return port
        if len(self._ports) == 1:
            raise UserError(
                f"ports: {self._ports[0]} on {self._host} is busy; stop what uses it or name another"
            )
        raise UserError(
            f"ports: all {len(self._ports)} of {self._text} on {self._host} are busy; name a wider range or "
            "stop what uses them"
        )

    def take_this(self, port: int) -> int:
        """This very port. UserError if it is busy."""
        if port in self._locks or not self._lock(port):
            raise UserError(f"ports: {port} on {self._host} is busy; stop what uses it or name another")
        return port

    def give_back(self, port: int) -> None:
        """The server on it is gone. Harmless where it was not taken."""
        lock = self._locks.pop(port, None)
        if lock is not None:
            os.close(lock)

    def close(self) -> None:
        """Give all back."""
        for port in list(self._locks):
            self.give_back(port)

    def num_free(self) -> int:
        """How many could be taken now."""
        return sum(port not in self._locks and can_bind(self._host, port) for port in self._ports)

    def _lock(self, port: int) -> bool:
        with socket.socket(socket.AF_UNIX) as lock:
            try:
                lock.bind(f"\0libra-port-{port}")
            except OSError:
                return False
            if can_bind(self._host, port):
                self._locks[port] = lock.detach()
        return port in self._locks


def reserve_port(host: str) -> int:
    """A free port of the kernel's choice, which it gives to no other socket for a minute.

    A closed connection leaves the port in TIME_WAIT. Only a server that names it and sets SO_REUSEADDR can bind it.
    """
    with socket.create_server((host, 0)) as server, socket.create_connection(server.getsockname()):
        server.accept()[0].close()  # the end that closes first goes into TIME_WAIT
        return int(server.getsockname()[1])


def check_host(host: str) -> None:
    """Refuse, in one line, an address on which no server of this machine could listen, whatever the port."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        try:
            probe.bind((host, 0))
        except (socket.gaierror, UnicodeError):
            raise UserError(
                f"{host!r} does not resolve to an IPv4 address; name one of this machine, such as 127.0.0.1",
                key="executor.engines.host",
            ) from None
        except OSError as error:
            raise UserError(
                f"nothing can listen on {host} ({error.strerror}); name an address of this machine, such as "
                "127.0.0.1",
                key="executor.engines.host",
            ) from None


def can_bind(host: str, port: int) -> bool:
    """Whether a server could listen there now. A port in TIME_WAIT counts as free, as for the server itself."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
            probe.listen(1)  # SO_REUSEADDR lets a bind beside a listener pass on some systems
        except OSError:
            return False
    return True
