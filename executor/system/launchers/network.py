"""Looks up this host's IP addresses and network interfaces from the kernel's routes."""

import contextlib
import fcntl
import ipaddress
import socket
import struct
from collections.abc import Iterable
from typing import Final

_SIOCGIFADDR: Final = 0x8915
"""The Linux ioctl that returns an interface's address (netdevice(7))."""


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
