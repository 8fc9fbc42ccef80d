"""Finds this machine's address on the network that the job's framework uses.

A machine often has several networks, and neither its host name nor its default route has to lead
to the one that the job's other machines can reach, or to the fast one.
"""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import os
import socket
from collections.abc import Iterable

_SIOCGIFADDR = 0x8915
"""The ioctl that returns the IPv4 address of an interface; see netdevice(7)."""


def towards(hosts: Iterable[str]) -> str | None:
    """Return the first address other than loopback from which we would reach one of `hosts`."""
    for host in hosts:
        try:
            peers = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM)
        except (OSError, UnicodeError):
            continue
        # Sorting by family puts IPv4 first.
        for family, _, _, _, peer in sorted(peers, key=lambda peer: peer[0]):
            # Connecting a UDP socket selects a route, but sends no packet.
            with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect(peer)
                if _is_usable(address := probe.getsockname()[0]):
                    return address
    return None


def of_interface_in(*variables: str) -> str | None:
    """Return the address of the first interface that one of these environment variables selects.

    Gloo, NCCL and Open MPI all take a list with commas. Besides a name, an entry can be NCCL's
    prefix of a name or "=name", or Open MPI's subnet. NCCL's list of exclusions, which starts with
    "^", selects nothing.
    """
    for variable in variables:
        entries = os.getenv(variable, "")
        if not entries or entries.startswith("^"):
            continue
        interfaces = _interfaces()
        for entry in entries.removeprefix("=").split(","):
            for name, address in interfaces:
                if entry and (name.startswith(entry) or _is_in_subnet(address, entry)):
                    return address
    return None


def _interfaces() -> list[tuple[str, str]]:
    """Return the names and IPv4 addresses of the interfaces, with "eth1" before "eth10"."""
    interfaces = []
    with contextlib.suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):
                ifreq = fcntl.ioctl(probe, _SIOCGIFADDR, os.fsencode(name).ljust(40, b"\0"))
                # The name takes 16 bytes, and the address follows the family and the port.
                if _is_usable(address := socket.inet_ntoa(ifreq[20:24])):
                    interfaces.append((name, address))
    return sorted(interfaces)


def _is_in_subnet(address: str, subnet: str) -> bool:
    try:
        return ipaddress.ip_address(address) in ipaddress.ip_network(subnet, strict=False)
    except ValueError:
        return False


def _is_usable(address: str) -> bool:
    """Return whether another machine could connect to us with only this address."""
    ip = ipaddress.ip_address(address)
    return not ip.is_loopback and not (ip.version == 6 and ip.is_link_local)
