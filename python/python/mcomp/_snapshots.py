"""`Snapshot`: the names of a snapshot file, for reading and for a restore of some of them.

The extension has the files (`_core.Dataset`). A pickle names them by their path and their
fingerprint. So its receiver reads the very files that the sender has accepted, and needs neither a
cluster nor a secret.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from mcomp import _core, _display, _pickles, _store, _values
from mcomp._client import Client
from mcomp._default_client import default_client
from mcomp._errors import DeniedError, Error, NotFoundError, make

if TYPE_CHECKING:
    from mcomp._array import Array


class _NoSuchKeyError(NotFoundError, KeyError):
    """`saved[name]` fails like `attach`, and like a dict."""

    kind = "not_found"


class _Unopened:
    """A new snapshot, whose file this process may be unable to read."""

    def __init__(self, created: _core.Created, core: _core.Cluster) -> None:
        self.path = created.path
        self._cut = created.cut
        self._master = created.master
        self._core = core

    def open(self) -> _core.Dataset:
        try:
            dataset = _core.Dataset(self.path)
        except (NotFoundError, DeniedError) as error:
            place = f"The snapshot was saved on the machine of {self._master}"
            raise make(
                error.kind, f"{error}. {place}: read it there, or copy it for open_snapshot()"
            ) from error
        if dataset.cut != self._cut:
            raise make(
                "not_found",
                f"{self.path} is a different snapshot from the one that {self._master} saved there",
            )
        return _accept(dataset, self._core, False)


class Snapshot:
    """The names of a cluster at one instant, in a file. See `Cluster.snapshot` and
    `Cluster.open_snapshot`.

    A read checks the parts of the file that it needs, and raises `mcomp.FileError` if they are
    damaged. Bytes that have no value raise `mcomp.MemoryLostError`: those of a name that changed
    during the cut, and torn or lost blocks. The file stays open while this object or one of its
    arrays exists, so it may be deleted meanwhile.
    """

    def __init__(
        self, files: _core.Dataset | _Unopened, client: Client | _pickles.Identity, unsigned: bool
    ) -> None:
        self._files = files
        # After unpickling, this is only the cluster's identity. The files can outlive the cluster,
        # so we don't open a client until `restore` needs one.
        self._client = client
        self._unsigned = unsigned

    @property
    def path(self) -> str:
        """Absolute path of the file. After `snapshot()`, it is a path on the machine of the master."""
        return str(self._files.path)

    @property
    def _dataset(self) -> _core.Dataset:
        files = self._files
        if isinstance(files, _Unopened):
            files = files.open()
            self._files = files
        return files

    def __repr__(self) -> str:
        return f"<mcomp.Snapshot {self.path!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        if self._client is default_client:
            identity = None
        elif isinstance(self._client, Client):
            identity = _pickles.identity_of(self._client.core)
        else:
            identity = self._client
        return _unpickle, (self.path, self._dataset.fingerprint, identity, self._unsigned)

    def __dask_tokenize__(self) -> tuple[object, ...]:
        return "mcomp.Snapshot", self._dataset.fingerprint

    def ls(self, prefix: str = "") -> list[str]:
        """The names that begin with `prefix`, sorted. They include those that changed during the
        cut.
        """
        return self._dataset.names(prefix)

    def __iter__(self) -> Iterator[str]:
        return iter(self.ls())

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and self.ls(name)[:1] == [name]

    def __getitem__(self, name: str) -> Array:
        """The array with this name. Each index reads only its part of the file. It has no writes,
        and no `map`.
        """
        from mcomp._saved_array import SavedArray

        dataset = self._dataset
        try:
            return SavedArray(dataset, name)
        except NotFoundError as error:
            raise _NoSuchKeyError(*error.args) from None

    def get(self, name: str, *, allow_pickle: bool = False) -> Any:
        """The value that `mcomp.get` would have returned at the cut, in the memory of this process."""
        allocation = self._dataset.find(name)
        labels = dict(allocation.labels)
        if _values.ARRAY in labels and _values.OBJECT not in labels:
            return _store.value_of(self[name])
        # Pages are aligned as the buffers of an object need it.
        memory = mmap.mmap(-1, allocation.size, mmap.MAP_PRIVATE)
        _display.transfer(partial(self._dataset.read_into, name), 0, memory, name)
        if _values.OBJECT in labels:
            return _store.decode(name, memory, allow_pickle)
        return memory[: _values.size_of(allocation)]

    def restore(self, prefix: str, *, to: str | None = None) -> list[str]:
        """Puts the names that begin with `prefix` into the cluster, and returns their new names.
        `to` replaces the prefix.

        All are replaced at one instant or none is, so the cluster needs space for both versions.
        Handles of the old values then raise `FileNotFoundError`, and mappings keep the old memory.
        All other names stay, also those with the prefix that the file lacks. Arrays return to their
        servers if these have space.

        Raises `FileNotFoundError` if no name has the prefix, and `ValueError` if the names and
        their labels exceed 64 KiB, which is about 700 arrays.
        """
        client = self._client
        if not isinstance(client, Client):
            client = _pickles.client_of(*client)
        dataset = self._dataset
        core = client.core
        # The file may have been opened without a cluster, and so without a secret.
        dataset.authenticate(core, self._unsigned)
        with _progress(prefix) as report:
            return dataset.restore(core, prefix, prefix if to is None else to, report)


def create(client: Client) -> Snapshot:
    """See `Cluster.snapshot`."""
    core = client.core
    with _progress("snapshot") as report:
        created = _core.create_snapshot(core, report)
    flaw = _flaw_of(created)
    if flaw is not None:
        warnings.warn(
            _core.printable(f"the snapshot {created.path} {flaw}"), RuntimeWarning, stacklevel=3
        )
    files = _Unopened(created, core)
    try:
        return Snapshot(files.open(), client, False)
    except Error:
        # A program that only saves needs no access to the file. Any other one gets the error at its
        # first use.
        return Snapshot(files, client, False)


def open_snapshot(client: Client, path: str | os.PathLike[str], unsigned: bool) -> Snapshot:
    """See `Cluster.open_snapshot`."""
    if "://" in os.fsdecode(path):
        raise make(
            "usage",
            f"{path!r} is not a local path: "
            "copy the snapshot file and its ancestors into a local folder",
        )
    if os.path.isdir(path):
        raise make("bad_data", f"{os.fsdecode(path)} is a folder: pass one of the .mcs files in it")
    dataset = _core.Dataset(os.path.realpath(path))
    return Snapshot(_accept(dataset, client.opened, unsigned), client, unsigned)


def _unpickle(
    path: str, fingerprint: str, identity: _pickles.Identity | None, unsigned: bool
) -> Snapshot:
    return Snapshot(
        _pickles.reopen_snapshot(path, fingerprint), identity or default_client, unsigned
    )


def _accept(dataset: _core.Dataset, core: _core.Cluster | None, unsigned: bool) -> _core.Dataset:
    dataset.authenticate(core, unsigned)
    _pickles.remember_snapshot(dataset)
    return dataset


def _flaw_of(created: _core.Created) -> str | None:
    """Description of the values that a new snapshot lacks, with the remedy."""
    if created.missing is None:
        return "contains no names, because the metadata was unavailable: take another snapshot"
    if created.missing:
        return (
            f"lacks {created.missing}, which changed during its cut: "
            "take another snapshot if you need them"
        )
    if created.poisoned_blocks:
        return f"has {created.poisoned_blocks} poisoned (torn or lost) blocks: run `mcomp health`"
    return None


@contextlib.contextmanager
def _progress(name: str) -> Iterator[Callable[[int, int], None]]:
    """A function for the bytes so far and in total. Only the extension knows the total."""
    with contextlib.ExitStack() as bars:
        advance: Callable[[int], None] | None = None
        before = 0

        def report(done: int, total: int) -> None:
            nonlocal advance, before
            if advance is None:
                advance = bars.enter_context(_display.progress(name, total))
            advance(done - before)
            before = done

        yield report
