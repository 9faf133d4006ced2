"""Looks up this host's addresses and interfaces, and reserves free TCP ports for its servers.

A port from a `PortPool` can be bound, and no other run on this machine gets it, even though an engine listens only
much later. The lock is a socket in Linux's abstract namespace (unix(7)). Unlike a lock file, it is visible to
other users and to jobs with a private /tmp, and it is released when its process exits.
"""

import contextlib
import fcntl
import ipaddress
import os
import socket
import struct
from collections.abc import Iterable
from typing import Final

from libra.core.errors import UserError
from libra.system.ports import parse_ports

_SIOCGIFADDR: Final = 0x8915
"""The Linux ioctl that returns an interface's address (netdevice(7))."""


class PortPool:
    """Reserves ports from a range such as `18100-18199`, lowest first."""

    def __init__(self, ports: str, host: str = "127.0.0.1") -> None:
        self._text = ports
        self._host = host
        self._ports = parse_ports(ports)
        self._locks: dict[int, int] = {}  # File descriptors, by port.

    def take(self) -> int:
        """Reserve and return the first free port, raising UserError if all are busy."""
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

    def give_back(self, port: int) -> None:
        """Release a port after its server has exited. Does nothing if the port is not reserved."""
        lock = self._locks.pop(port, None)
        if lock is not None:
            os.close(lock)

    def close(self) -> None:
        """Release all reserved ports."""
        for port in list(self._locks):
            self.give_back(port)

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
    """Return a kernel-chosen free port, which the kernel will not assign again for a minute.

    The port is held by opening and closing a connection, which leaves it in TIME_WAIT. Only a server that
    asks for it by number and sets SO_REUSEADDR can bind it.
    """
    with socket.create_server((host, 0)) as server, socket.create_connection(server.getsockname()):
        server.accept()[0].close()  # The side that closes first enters TIME_WAIT.
        return int(server.getsockname()[1])


def check_host(host: str) -> None:
    """Raise UserError if no server on this machine could listen on `host`, on any port."""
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
    """Return whether a server could listen on the port now.

    A port in TIME_WAIT counts as free, as it does for the server itself.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
            # On some systems, SO_REUSEADDR lets `bind` succeed even if another socket is listening.
            probe.listen(1)
        except OSError:
            return False
    return True


def is_loopback(address: str) -> bool:
    """Return whether an IPv4 address is a loopback address."""
    return ipaddress.IPv4Address(address).is_loopback


def address_towards(peers: Iterable[str]) -> str:
    """Return the local address that routes to the first routable peer, or "" if there is none."""
    for peer in peers:
        with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((peer, 9))  # This only looks up the route; nothing is sent.
            return probe.getsockname()[0]
    return ""


def interface_of(address: str) -> str:
    """Return the name of the network interface whose primary address is `address`, or ""."""
    wanted = ipaddress.IPv4Address(socket.gethostbyname(address))
    if wanted.is_loopback:
        return "lo"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):  # The interface has no address.
                answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("40s", name.encode()))
                if answer[20:24] == wanted.packed:
                    return name
    return ""
