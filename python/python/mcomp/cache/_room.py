"""Decides how large a cache's next piece can be, and which servers get it."""

from __future__ import annotations

import collections
import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from mcomp import _core

_BLOCK = 4096
_USAGE_TIMEOUT = 30.0


class UnknownRoomError(Exception):
    """A server didn't report its memory, so we can't tell whether there is room."""


class Plan(NamedTuple):
    """The bytes of a piece, and the arguments of `Drafts.add` that place it."""

    size: int
    parts: list[tuple[int, int]]
    is_flexible: bool


def plan(core: _core.Cluster, wanted: int, taken: Mapping[int, int] | None) -> Plan:
    """Plan a piece of `wanted` bytes, rounded up to whole blocks, or of as many as fit.

    `taken` has the cache's bytes on each server. Each machine then keeps as much room as the cache
    takes there. If `taken` is None, the piece can use all of the room.
    """
    statuses = core.status()
    reports = {}
    for is_ok, text in statuses:
        if is_ok:
            status = json.loads(text)
            reports[status["id"]] = status["memory"]
    wanted_blocks = -(-wanted // _BLOCK)
    if None in reports.values():
        allocated, total = core.usage(_USAGE_TIMEOUT)
        own = None if taken is None else sum(taken.values())
        size = min(wanted_blocks, _usable_blocks(total - allocated, own)) * _BLOCK
        return Plan(size, core.split_bytes(size, []) if size > 0 else [], True)
    for is_ok, text in statuses:
        if not is_ok:
            raise UnknownRoomError(text)

    # Each server gets a share in proportion to its room, so that all machines fill up together.
    usable = _usable_by_server(reports, taken)
    remaining = sum(usable.values())
    blocks = min(wanted_blocks, remaining)
    size = blocks * _BLOCK
    parts = []
    for server, room in usable.items():
        share = blocks * room // remaining if room > 0 else 0
        if share > 0:
            parts.append((server, share * _BLOCK))
        blocks -= share
        remaining -= room
    return Plan(size, parts, False)


def _usable_by_server(reports: dict[int, Any], taken: Mapping[int, int] | None) -> dict[int, int]:
    """Return the blocks that each server can give us. Those under one limit share its room."""
    machines = collections.defaultdict(list)
    for server, report in reports.items():
        machines[report["machine"], report["limit"]].append(server)
    usable = {}
    for servers in machines.values():
        room = min(reports[server]["room_bytes"] for server in servers)
        own = None if taken is None else sum(taken.get(server, 0) for server in servers)
        for server in servers:
            usable[server] = _usable_blocks(room, own) // len(servers)
    return usable


def _usable_blocks(room: int, own: int | None) -> int:
    """Return the most blocks that we can add to our `own` bytes, and still leave as much room."""
    usable = room if own is None else (room - own) // 2
    return max(usable, 0) // _BLOCK
