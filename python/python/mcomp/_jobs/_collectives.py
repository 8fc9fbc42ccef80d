"""The ranks of an MPI or torch.distributed job, and how they exchange a few small values."""

from __future__ import annotations

import contextlib
import json
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

from mcomp._errors import make
from mcomp._jobs import _addresses
from mcomp._jobs._ranks import torch_distributed
from mcomp._libraries import torch_internals

_HEARTBEAT = "mcomp/heartbeat"


class Group:
    """The processes that call `mcomp.scratch` together."""

    rank: int
    size: int

    def gather(self, value: Any) -> list[Any]:
        """Send a value to rank 0, which returns those of all ranks. `scatter` must follow."""
        raise NotImplementedError

    def scatter(self, values: list[Any]) -> Any:
        """Return this rank's element of the list that rank 0 has passed."""
        raise NotImplementedError

    def own_address(self) -> str | None:
        """Return this machine's address on the ranks' network, if the job's settings show it."""
        raise NotImplementedError

    def _keeping_others_waiting(self) -> contextlib.AbstractContextManager[None]:
        """Keep `scatter` from timing out on the other ranks, while rank 0 loads a snapshot."""
        return contextlib.nullcontext()

    def step(self, on_each: Callable[[], Any], on_first: Callable[[list[Any]], list[Any]]) -> Any:
        """Call `on_each` on every rank, and then `on_first` on rank 0 with the list of results.

        `on_first` returns a list with a result for each rank, which is sent only to that rank. If
        either function raises on any rank, all ranks raise, so that none is left waiting for the
        others. Results must be valid JSON.
        """
        own_error = None
        try:
            outcome = {"value": on_each()}
        except Exception as error:
            own_error = error
            outcome = self._describe(error)
        outcomes = self.gather(outcome)
        if self.rank == 0:
            failures = [each for each in outcomes if "error" in each]
            try:
                if failures:
                    outcomes = [failures[0]] * self.size
                else:
                    with self._keeping_others_waiting():
                        values = on_first([each["value"] for each in outcomes])
                    outcomes = [{"value": value} for value in values]
            except Exception as error:
                own_error = error
                outcomes = [self._describe(error)] * self.size
        outcome = self.scatter(outcomes)
        if own_error is not None:
            raise own_error
        if "error" in outcome:
            raise make(outcome["kind"], outcome["error"])
        return outcome["value"]

    def _describe(self, error: Exception) -> dict[str, Any]:
        """Return what the other ranks need in order to raise a similar error."""
        kind = "usage" if isinstance(error, (TypeError, ValueError)) else "unavailable"
        return {"kind": getattr(error, "kind", kind), "error": f"on rank {self.rank}: {error}"}


class _MpiGroup(Group):
    def __init__(self, comm: Any) -> None:
        if not comm or comm.Is_inter():
            raise make(
                "usage",
                "on= is a null communicator or an intercommunicator: pass one such as "
                "MPI.COMM_WORLD, and only in the ranks that belong to it",
            )
        self._comm = comm
        self.rank = comm.Get_rank()
        self.size = comm.Get_size()

    def gather(self, value: Any) -> list[Any]:
        return self._comm.gather(value) or []

    def scatter(self, values: list[Any]) -> Any:
        return self._comm.scatter(values)

    def own_address(self) -> str | None:
        return _addresses.of_interface_in("OMPI_MCA_btl_tcp_if_include")


class _TorchGroup(Group):
    """Talks through the default process group's key-value store.

    The group's own collectives would need a GPU under NCCL, and would pick GPU 0 on all ranks if
    the program has not chosen a device yet. Each key has one reader, which deletes it, so that
    the next step can use the same keys. Anyone who reaches the store's port can read the values.
    """

    def __init__(self) -> None:
        distributed = torch_distributed()
        if distributed is None:
            raise make(
                "usage",
                "this process has no process group: call torch.distributed.init_process_group() "
                "first. If Lightning starts the ranks, call scratch() in its hook `setup` instead",
            )
        self._store = torch_internals.default_store()
        innermost = self._store
        while isinstance(innermost, distributed.PrefixStore):
            innermost = innermost.underlying_store
        # This is $MASTER_ADDR, unless the program has chosen another rendezvous.
        self._store_hosts = [innermost.host] if isinstance(innermost, distributed.TCPStore) else []
        self.rank = distributed.get_rank()
        self.size = distributed.get_world_size()

    def gather(self, value: Any) -> list[Any]:
        if self.rank != 0:
            self._store.set(f"mcomp/from/{self.rank}", json.dumps(value))
            return []
        return [value, *(self._take(f"mcomp/from/{rank}") for rank in range(1, self.size))]

    def scatter(self, values: list[Any]) -> Any:
        if self.rank != 0:
            return self._take(f"mcomp/to/{self.rank}")
        for rank in range(1, self.size):
            self._store.set(f"mcomp/to/{rank}", json.dumps(values[rank]))
        return values[0]

    def own_address(self) -> str | None:
        chosen = _addresses.of_interface_in("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")
        return chosen or _addresses.towards(self._store_hosts)

    @contextlib.contextmanager
    def _keeping_others_waiting(self) -> Iterator[None]:
        done = threading.Event()

        def beat() -> None:
            while not done.wait(self._store.timeout.total_seconds() / 4):
                self._store.add(_HEARTBEAT, 1)

        threading.Thread(target=beat, name="mcomp-heartbeat", daemon=True).start()
        try:
            yield
        finally:
            done.set()

    def _take(self, key: str) -> Any:
        """Wait for a key, and delete it. Rank 0's heartbeats restart the group's timeout."""
        beats = 0
        while True:
            try:
                value = json.loads(self._store.get(key))
                break
            except RuntimeError:
                before = beats
                beats = self._store.add(_HEARTBEAT, 0)
                if beats == before:
                    raise
        self._store.delete_key(key)
        return value


def group_of(on: Any) -> Group | None:
    """Return the ranks that the `on` argument of `mcomp.scratch` names, if it names any."""
    if isinstance(on, str) and on == "torch":
        return _TorchGroup()
    if isinstance(on, getattr(sys.modules.get("mpi4py.MPI"), "Comm", ())):
        return _MpiGroup(on)
    return None
