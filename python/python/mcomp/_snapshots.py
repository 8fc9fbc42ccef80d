"""`Snapshot`, for reading values from a snapshot file and restoring some of them.

The native `_core.Dataset` does the actual reading. A pickle refers to the snapshot by path and
fingerprint, so the receiver reads exactly the files that the sender authenticated, and needs
neither a cluster nor a secret.
"""

from __future__ import annotations

import contextlib
import mmap
import operator
import os
import warnings
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from mcomp import _core, _display, _named_bytes, _pickles, _put_get
from mcomp._client import Client, reports_change
from mcomp._default_client import default_client
from mcomp._errors import DeniedError, Error, NotFoundError, make
from mcomp._objects import _copies

if TYPE_CHECKING:
    from mcomp._array._shared_array import Array


class _NoSuchKeyError(NotFoundError, KeyError):
    """Raised by ``saved[name]``. It is a `FileNotFoundError` and, as for a dict, a `KeyError`."""

    kind = "not_found"


class _Unopened:
    """A snapshot that we just created, but whose file might be unreadable from this process."""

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


class _Pickled(NamedTuple):
    """An unpickled snapshot whose file this process has not opened yet."""

    path: str
    fingerprint: str

    def open(self) -> _core.Dataset:
        return _pickles.reopen_snapshot(self.path, self.fingerprint)


class Snapshot:  # numpydoc ignore=PR01
    """The named values of a cluster at one point in time, stored in a file.

    Get one from `mcomp.snapshot` or `mcomp.open_snapshot`. Like a dict, it supports iteration over
    its names and ``name in saved``. ``saved[name]`` returns a read-only `Array` that reads just the
    indexed part of the file, and cannot be mapped.

    Each read verifies the parts of the file that it touches, and raises `mcomp.errors.FileError` if
    they are damaged. It raises `mcomp.errors.MemoryLostError` if the snapshot could not save the
    requested data, because a failure had left the memory half-written or lost.

    The file stays open while this object or any of its arrays exists, so deleting the file in the
    meantime is harmless. A pickle of a snapshot or of its arrays contains the path, so Dask and Ray
    workers need the same file at that path.

    Notes
    -----
    Each random row costs the decompression of 32 KiB. If you read many, as for shuffled training
    data, pass ``compress=False`` to `mcomp.scratch`, or set ``snapshot.level`` to 0 in mcomp.cfg. A
    row then costs a read of 8 KiB, which is several times faster.

    Examples
    --------
    >>> _ = mcomp.put("sim/grid", np.arange(100))
    >>> saved = mcomp.snapshot(temporary=True)
    >>> list(saved)
    ['sim/grid']
    >>> saved["sim/grid"][10:13].tolist()
    [10, 11, 12]
    """

    def __init__(
        self, files: _core.Dataset | _Unopened | _Pickled, client: Client, unsigned: bool
    ) -> None:
        self._files = files
        self._client = client
        self._unsigned = unsigned

    @property
    def path(self) -> str:
        """The file's absolute path. For a new snapshot, this is on the machine that wrote it."""
        return str(self._files.path)

    @property
    def kind(self) -> str:
        """The reason for the snapshot, which decides whether a resume takes it.

        This is "checkpoint" if a program or an operator asked for it, and otherwise "periodic",
        "finished", "interrupted" or "mid-step". See :doc:`/docs/reference/scratch-clusters`.
        """
        return self._dataset.kind

    @property
    def _dataset(self) -> _core.Dataset:
        files = self._files
        if isinstance(files, (_Unopened, _Pickled)):
            files = files.open()
            self._files = files
        return files

    @property
    def _fingerprint(self) -> str:
        files = self._files
        return files.fingerprint if isinstance(files, _Pickled) else self._dataset.fingerprint

    def __repr__(self) -> str:
        return f"<mcomp.Snapshot {self.path!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        _pickles.check_is_not_saved(self.path, "copies such as saved.get(name), or saved.path")
        if self._client is default_client:
            identity = None
        else:
            identity = _pickles.identity_of_client(self._client)
        return _unpickle, (self.path, self._fingerprint, identity, self._unsigned)

    def __dask_tokenize__(self) -> tuple[object, ...]:
        return "mcomp.Snapshot", self._fingerprint

    def ls(self, prefix: str = "") -> list[str]:
        """List the names in the snapshot.

        Parameters
        ----------
        prefix : str, default ""
            Only list names that start with this string.

        Returns
        -------
        list of str
            The names, sorted.

        Examples
        --------
        >>> for name in ("sim/u", "other"):
        ...     _ = mcomp.create(name, 3)
        ...
        >>> mcomp.snapshot(temporary=True).ls("sim/")
        ['sim/u']
        """
        return self._dataset.names(prefix)

    def __iter__(self) -> Iterator[str]:
        return iter(self.ls())

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and self.ls(name)[:1] == [name]

    def __getitem__(self, name: str) -> Array:
        """Return the saved array with this name, without reading its elements yet."""
        from mcomp._array._saved_array import SavedArray, SavedStorage

        dataset = self._dataset
        try:
            return SavedArray(SavedStorage(dataset, name))
        except NotFoundError as error:
            raise _NoSuchKeyError(*error.args) from None

    def get(self, name: str, *, allow_pickle: bool = False) -> Any:
        """Load the value that `mcomp.get` would have returned when the snapshot was taken.

        Parameters
        ----------
        name : str
            The name of the value.
        allow_pickle : bool, default False
            Load the value even if it is a pickle, which can run arbitrary code.

        Returns
        -------
        object
            The whole value, in this process's private memory.

        Raises
        ------
        FileNotFoundError
            If the snapshot does not contain the name.
        ValueError
            If the value is a pickle and `allow_pickle` is false.
        mcomp.errors.MemoryLostError
            If the snapshot lacks some of the value's bytes.

        Examples
        --------
        >>> mcomp.put("state", {"step": 7})
        >>> mcomp.snapshot(temporary=True).get("state")
        {'step': 7}
        """
        allocation = self._dataset.find(name)
        _named_bytes.check_not_dataset(allocation)
        labels = dict(allocation.labels)
        if _named_bytes.ARRAY in labels and _named_bytes.OBJECT not in labels:
            return self[name].read()
        copies = 1 if _named_bytes.OBJECT in labels else 2
        _core.check_copy(copies * allocation.size, _copies.USE_ARRAYS)
        # An anonymous mapping starts at a page boundary, which gives an object's buffers the
        # alignment they need.
        memory = mmap.mmap(-1, allocation.size, mmap.MAP_PRIVATE)
        _display.transfer(partial(self._dataset.read_into, name), 0, memory, name)
        if _named_bytes.OBJECT in labels:
            return _put_get.decode(name, memory, allow_pickle)
        return memory[: _named_bytes.size_of(allocation)]

    @reports_change
    def restore(self, prefix: str, *, to: str | None = None) -> list[str]:
        """Copy a name, and the names below it, back into the running cluster.

        All names are replaced in one atomic step, or none is, so the cluster needs room for both
        versions. Handles to the old values then raise `FileNotFoundError`, and existing mappings
        keep the old memory. Other names are untouched, including those below the prefix that
        are not in the snapshot. Arrays return to their original servers if those have room.

        Parameters
        ----------
        prefix : str
            Selects this name and those below it, so "run1" means "run1" and "run1/grid", but not
            "run10". An empty string selects all names.
        to : str, optional
            Replaces the prefix in the restored names, to restore a copy next to the live values.

        Returns
        -------
        list of str
            The names that were written.

        Raises
        ------
        FileNotFoundError
            If `prefix` selects no name in the snapshot.
        MemoryError
            If the cluster has no room for both versions.
        ValueError
            If there are too many names for one atomic step (see :doc:`/docs/reference/clusters`).
            Nothing has changed then, so restore the names below it one by one.
        PermissionError
            If this cluster's secret did not sign the file, and it was not opened with
            ``unsigned=True``.
        mcomp.errors.MemoryLostError
            If the snapshot lacks some bytes of a value, because a failure had destroyed them.

        Examples
        --------
        >>> grid = mcomp.put("sim/grid", np.arange(3))
        >>> saved = mcomp.snapshot(temporary=True)
        >>> grid[:] = 0
        >>> saved.restore("sim/", to="old/")
        ['old/grid']
        >>> mcomp.get("old/grid").tolist()
        [0, 1, 2]
        """
        dataset = self._dataset
        core = self._client.core
        # The file might have been opened without a configuration, and so without a signature check.
        # Check it against this cluster's secret before writing anything.
        dataset.authenticate(core, self._unsigned)
        with contextlib.closing(_display.Bar(prefix or "restoring")) as bar:
            return dataset.restore(core, prefix, prefix if to is None else to, bar.update)


def create(client: Client, keep: int | None, incremental: bool, temporary: bool) -> Snapshot:
    """Implement `Cluster.snapshot`."""
    if keep is not None and not 1 <= operator.index(keep) < 2**32:
        raise make("usage", f"invalid keep={keep}: pass a number from 1 to {2**32 - 1}, or None")
    core = client.core
    with contextlib.closing(_display.Bar("snapshot")) as bar:
        created = _core.create_snapshot(core, keep, bool(incremental), bool(temporary), bar.update)
    if created.flaw is not None:
        warnings.warn(_core.printable(created.flaw), RuntimeWarning, stacklevel=3)
    files = _Unopened(created, core)
    try:
        return Snapshot(files.open(), client, False)
    except Error:
        # A program that only takes snapshots needs no access to the file. A program that does read
        # the snapshot gets this error on first use.
        return Snapshot(files, client, False)


def open_snapshot(client: Client, path: str | os.PathLike[str], unsigned: bool) -> Snapshot:
    """Implement `Cluster.open_snapshot`."""
    if "://" in os.fsdecode(path):
        raise make(
            "usage",
            f"{path!r} is not a local path: "
            "copy the snapshot file and its ancestors into a local folder",
        )
    if os.path.isdir(path):
        raise make("bad_data", f"{os.fsdecode(path)} is a folder: pass one of the .mcs files in it")
    dataset = _core.Dataset(os.path.realpath(path))
    # The default client might have no configuration, which is fine for reading a file.
    core = client.opened if client is default_client else client.core
    return Snapshot(_accept(dataset, core, unsigned), client, unsigned)


def _unpickle(
    path: str, fingerprint: str, identity: _pickles.Identity | None, unsigned: bool
) -> Snapshot:
    """Load a pickled `Snapshot`. Stored pickles refer to this function by module and name."""
    client = default_client if identity is None else _pickles.PickledClient(identity)
    return Snapshot(_Pickled(path, fingerprint), client, unsigned)


def _accept(dataset: _core.Dataset, core: _core.Cluster | None, unsigned: bool) -> _core.Dataset:
    dataset.authenticate(core, unsigned)
    _pickles.remember_snapshot(dataset)
    return dataset
