"""This host's addresses and interfaces, as the kernel's routes give them."""

import contextlib
import fcntl
import ipaddress
import socket
import struct
from collections.abc import Iterable
from typing import Final

_SIOCGIFADDR: Final = 0x8915
"""Linux's request for the address of an interface (netdevice(7))."""


def is_loopback(address: str) -> bool:
    """Whether an IPv4 address is one that only this host can reach."""
    return ipaddress.IPv4Address(address).is_loopback


def address_towards(peers: Iterable[str]) -> str:
    """Return the address from which this host reaches the first peer that it has a route to, or ""."""
    for peer in peers:
        with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((peer, 9))  # This only looks up the route; nothing is sent.
            return probe.getsockname()[0]
    return ""


def interface_of(address: str) -> str:
    """Return the interface whose first address this is, or ""."""
    wanted = ipaddress.IPv4Address(socket.gethostbyname(address))
    if wanted.is_loopback:
        return "lo"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):  # it has no address
                answer = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("40s", name.encode()))
                if answer[20:24] == wanted.packed:
                    return name
    return ""
