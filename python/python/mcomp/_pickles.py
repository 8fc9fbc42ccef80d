"""Lookup of the clusters and snapshot files that pickles refer to.

Arrays, snapshots and clusters are pickled by reference, so the receiver must find the same cluster
or file again. Such pickles can be stored in a cluster or on disk, and they name the function or
class that loads them. These loaders must therefore keep their module and name;
tests/test_imports.py lists them. We refuse to write new references to a file, wherever we can tell
that from a send.

A loader only stores the reference, and the object connects at its first use. Dask unpickles a
task's arguments outside of the task, where an exception ends the worker, and also in its scheduler,
which might have no access to the cluster. Mapped views are an exception: see `_mapped_array`.
"""

from __future__ import annotations

import contextlib
import functools
import os
import stat
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from mcomp import _core
from mcomp._client import Client, open_core
from mcomp._default_client import default_client
from mcomp._errors import Error, NotFoundError, make, warn
from mcomp._libraries import dask_internals, picklers

Identity = tuple[str, ...]
"""How a pickle refers to a cluster: by its name, its `Cluster.config`, and optional addresses.

The addresses belong to servers that the sender has learned of since it started. They let the
receiver find the cluster after all servers have left the addresses in the configuration.
"""

JOBLIB_PROTOCOL = 3
"""The pickle protocol that joblib uses to hash arguments.

joblib offers no hook for cache keys. So when we are pickled with this protocol, we assume that
joblib is the caller, and add a checksum of the contents to the pickle.
"""

_MAX_ADDRESSES = 3
"""One live server is enough to learn of all others, and a pickle should stay small."""

_SEEDS = "seeds:"

_open_snapshots: weakref.WeakValueDictionary[tuple[str, str], _core.Dataset] = (
    weakref.WeakValueDictionary()
)
"""The open snapshots that this process trusts, by path and fingerprint.

This lets us use a pickled snapshot even after its files have been deleted from the disk.
"""


_tokenize_call: tuple[object, bytes] = (None, b"")
"""An object that identifies the latest call of `dask.base.tokenize`, and that call's nonce."""


class Reference(NamedTuple):
    """What an unpickled array knows about itself before it has connected."""

    location: tuple[Any, ...]
    """The cluster and allocation of a live array, or the path and fingerprint of a snapshot."""

    label: str
    """The JSON text with the dtype and shape."""


class PickledClient(Client):
    """The client of an unpickled `Cluster` or `Snapshot`, which finds its cluster at first use."""

    def __init__(self, identity: Identity) -> None:
        super().__init__()
        self.identity = identity

    @property
    def core(self) -> _core.Cluster:
        """The native client. If the cluster is not found, the next access searches again."""
        opened = self.opened
        if opened is None:
            opened = client_of(*self.identity).core
            self.opened = opened
        return opened


def check_is_not_saved(name: str, copy: str) -> picklers.Purpose:
    """Raise if a reference to `name` is about to be written to a file, or return its purpose.

    The file would load as whatever the memory holds by then, or not at all. We can't write the
    values instead, which might not fit on this machine. `copy` says what to save instead.
    """
    purpose = picklers.purpose()
    if purpose in ("save", "dump"):
        raise TypeError(
            f"the file would get only a reference to {name!r}, and none of its values: "
            f"save {copy}. To send the reference to another process, use pickle.dumps"
        )
    return purpose


def check_array_is_not_saved(name: str) -> None:
    """Like `check_is_not_saved`, for an array. Also warns if `joblib.Memory` is storing it."""
    copy = "a copy such as a[...], or the compute() of an xarray or Dask object"
    tensor = "torch.from_numpy(a.read(...))"
    if check_is_not_saved(name, f"{copy}, or for torch.load, {tensor}") == "cache":
        message = (
            f"only a reference to {name!r} is being cached, which is useless once that array is "
            f"gone: to cache its values, return {copy}"
        )
        warn(RuntimeWarning(message))


def new_token() -> bytes:
    """Return a Dask token for shared mutable state.

    Dask runs tasks with equal tokens only once. That would drop their writes or return stale reads,
    so no two tokens are equal. This keeps apart the tasks of different calls, and tasks that have
    the handle among their own arguments. No token helps if Dask asks only once for many tasks, as
    for the function and keywords of one `Client.map`, a reused `delayed(pure=True)` function, or a
    scattered handle. Tasks with equal arguments are then merged, unless the user passes
    `pure=False`.
    """
    return os.urandom(16)


def token_nonce() -> tuple[bytes, ...]:
    """Return a nonce to append to a pickle's arguments if Dask is tokenizing, and otherwise ().

    Dask tokenizes a closure or a user's object by hashing its pickle, without calling the
    `__dask_tokenize__` of a handle inside. It pickles twice and expects equal bytes, so the nonce
    must only change between calls of `tokenize`.
    """
    global _tokenize_call
    if dask_internals.might_tokenize_unnoticed():
        # Such a Dask either hashes this pickle, or finds it unstable and picks a random token.
        return (new_token(),)
    call = dask_internals.tokenize_call()
    if call is None:
        return ()
    if _tokenize_call[0] is not call:
        _tokenize_call = call, new_token()
    return (_tokenize_call[1],)


def identity_of_client(client: Client) -> Identity:
    """Like `identity_of`, but does not connect a client that came from a pickle."""
    if isinstance(client, PickledClient) and client.opened is None:
        return client.identity
    return identity_of(client.core)


def identity_of(core: _core.Cluster) -> Identity:
    """Return the identity by which a pickle refers to a cluster.

    Raises if the client carries a lock's fencing token, which must not leave this process.
    """
    if core.fence is not None:
        raise TypeError(
            "cannot pickle an object that carries a lock's fencing token: "
            "send the lock's name, and acquire it in the other process"
        )
    return core.name, core.config, *core.learned_addresses()[:_MAX_ADDRESSES]


def client_of(name: str, config: str, *addresses: str) -> Client:
    """Return a client for the cluster that a pickle refers to."""
    client = _find_client(name, config, addresses)
    if addresses:
        client.core.suggest_addresses(list(addresses))
    return client


def _find_client(name: str, config: str, addresses: tuple[str, ...]) -> Client:
    """Choose between the default client and a client for the sender's configuration.

    We prefer the sender's configuration. Another machine might keep mcomp.cfg at a different path,
    though, so we fall back to the default cluster if its name matches.
    """
    default_name = None
    with contextlib.suppress(Error):
        default_name = default_client.core.name
    if default_name == name and default_client.core.config == config:
        return default_client
    try:
        return _shared_client(name, config, addresses)
    except Error as error:
        if default_name == name:
            return default_client
        if _core.is_scratch_name(name):
            text = (
                f"cluster {name!r} has ended, or this machine has not joined it: if you have "
                "resumed it from a snapshot, replace each unpickled array with "
                "mcomp.attach(a.name), and map it again if it was mapped. Otherwise use its "
                "arrays, and compute Dask results from them, before it ends. To keep an array's "
                "values in a file, pickle a[...], or the copy() of a mapping"
            )
        else:
            text = (
                f"the pickle belongs to cluster {name!r}, which was not found: "
                "set $MCOMP_CONFIG to its mcomp.cfg"
            )
        raise make("usage", text) from error


def _shared_client(name: str, config: str, addresses: tuple[str, ...]) -> Client:
    """Return the client that all pickles from one cluster share, and with it their connections."""
    client = _client_slot(name, config)
    if client.opened is None:
        client.opened = _open(name, config, addresses)
    return client


@functools.lru_cache(16)
def _client_slot(_name: str, _config: str) -> Client:
    return Client()


def _open(name: str, config: str, addresses: tuple[str, ...]) -> _core.Cluster:
    if config.startswith(_SEEDS):
        try:
            core = open_core(seeds=config.removeprefix(_SEEDS))
        except Error:
            if not addresses:
                raise
            core = open_core(seeds=addresses)
    elif not os.path.exists(config):
        raise make("usage", f"{config} is missing or inaccessible")
    elif _is_planted(Path(config)):
        raise make("usage", f"another user has put {config} into a shared folder")
    else:
        core = open_core(config)
    if core.name != name:
        raise make("usage", f"{config} describes cluster {core.name!r}")
    return core


def _is_planted(path: Path) -> bool:
    """Return whether another user might control the file at `path`.

    This is the case if a path component lies in a world-writable folder such as /tmp, and belongs
    to neither us nor root. A missing component counts too, because someone could create it between
    this check and our read.
    """
    try:
        for entry in (path, *path.parents):
            in_shared_folder = entry.parent.stat().st_mode & stat.S_IWOTH
            if in_shared_folder and entry.lstat().st_uid not in (0, os.geteuid()):
                return True
    except OSError:
        return True
    return False


def remember_snapshot(dataset: _core.Dataset) -> None:
    """Let pickles reuse an authenticated snapshot for as long as it stays open."""
    _open_snapshots[str(dataset.path), dataset.fingerprint] = dataset


def reopen_snapshot(path: str, fingerprint: str) -> _core.Dataset:
    """Open the snapshot that a pickle refers to.

    We check no signature here. The fingerprint proves that these are the files that the sender
    authenticated, so the receiver needs neither a cluster nor its secret.
    """
    dataset = _open_snapshots.get((path, fingerprint))
    if dataset is not None:
        return dataset
    try:
        dataset = _core.Dataset(path)
    except NotFoundError as error:
        raise make(
            "not_found",
            f"{error}: to use a pickled snapshot, make its file available at the same path",
        ) from error
    if dataset.fingerprint != fingerprint:
        raise make(
            "not_found",
            f"{path} is a different snapshot from the one that was pickled: open it again",
        )
    return _open_snapshots.setdefault((path, fingerprint), dataset)


class Placeholder:
    """The base class of `_mapped_array.UnmappedView`, for modules that `import mcomp` loads."""

    __slots__ = ()

    _mapped: Callable[[], Any]
    """Maps the view and returns it, or raises."""


def unwrap(value: Any) -> Any:
    """Return the mapped view that a placeholder stands for, or any other value as it is."""
    return value._mapped() if isinstance(value, Placeholder) else value
