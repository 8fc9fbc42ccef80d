"""One cache of samples for all workers, ranks and runs.

Wrap the step that loads a sample slowly, such as decoding an image. The first process that needs a
sample computes and stores it, and all others then read it from the cluster. A named cluster or a
snapshot keeps the samples for the next run. See :doc:`/docs/how-to/cache`.

Examples
--------
>>> squares = mcomp.cache.CachedDataset([i * i for i in range(5)], "squares")
>>> squares[3]
9
>>> squares
<mcomp.cache.CachedDataset 'squares': 1 of 5 samples, 80 B>
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from typing import Any, SupportsIndex

from mcomp import _core, _display
from mcomp._default_client import default_client
from mcomp._errors import Error, UsageError, make
from mcomp._named_bytes import is_instance
from mcomp._objects import _codec
from mcomp.cache._store import Entry, NewSample, Store

__all__ = ["CachedDataset"]


class CachedDataset:
    """A map-style dataset that keeps the samples of another dataset in the default cluster.

    Any number of programs can create or join one name at once, and forked or spawned workers can
    use the result. A reader gets a whole sample or computes it, even if others are killed.

    A full cache stores no more samples, and evicts none. With shuffled epochs, no other policy gets
    more hits (Mohan et al., "Analyzing and Mitigating Data Stalls in DNN Training", PVLDB 14(5),
    2021). `mcomp.remove` deletes the cache.

    Parameters
    ----------
    dataset : sequence
        Anything with a length and integer indices, whose samples `mcomp.put` can store inside an
        object: arrays, tensors, numbers, strings, and dicts, lists and tuples of these. It must
        return the same sample for an index in every process, so wrap the whole dataset and split it
        afterwards. The constructor reads no sample.
    name : str
        The cache's identity. Nothing detects a change of the dataset's code or files, so change the
        name too.
    transform : callable, optional
        Applied to the whole sample on every access, and never cached. Put anything random here. It
        can change its argument in place.
    size : int or str, optional
        The most bytes that the whole cache stores, such as ``"40GiB"``. Pass the same size in every
        program, because each one applies its own, and leave room for the programs' own memory. By
        default, the cache leaves each machine as much free memory as it takes there. In a cluster
        with a `size`, that applies to its free bytes.
    allow_pickle : bool, default False
        Pickle the samples that can't be stored otherwise, and load such samples. Any client of the
        cluster can then make this process run arbitrary code.

    Attributes
    ----------
    dataset : sequence
        The wrapped dataset.
    transform : callable or None
        The function that each access applies.

    Raises
    ------
    FileExistsError
        If the name holds something else, or the cache of a dataset with another length.
    TypeError
        If the dataset is iterable instead of map-style, or is a `torch.utils.data.Subset`. Also if
        a subclass overrides `__getitem__` but not `__getitems__`, which a `DataLoader` calls.

    Warns
    -----
    RuntimeWarning
        In the one process that finds the cache full. A later constructor reopens it if there is
        room again.

    Notes
    -----
    The arrays of one batch are views of one private buffer, so copy any that you keep for long. If
    the cache has been removed, an access raises `FileNotFoundError`.

    In a subclass that overrides both methods, ``super().__getitem__`` returns the cached sample
    without calling the subclass's `__getitems__`.

    Examples
    --------
    >>> class Ramps:
    ...     def __len__(self):
    ...         return 100
    ...     def __getitem__(self, index):
    ...         print("computing", index)
    ...         return {"ramp": np.arange(index), "label": index % 2}
    ...
    >>> ramps = mcomp.cache.CachedDataset(Ramps(), "ramps-v1")
    >>> ramps[3]
    computing 3
    {'ramp': array([0, 1, 2]), 'label': 1}
    >>> ramps[3]
    {'ramp': array([0, 1, 2]), 'label': 1}
    """

    def __init__(
        self,
        dataset: Any,
        name: str,
        *,
        transform: Callable[[Any], Any] | None = None,
        size: int | str | None = None,
        allow_pickle: bool = False,
    ) -> None:
        if not isinstance(name, str):
            raise TypeError(f"name has type {type(name).__name__}: pass the dataset, then a str")
        _check_subclass(type(self))
        _check_dataset(dataset)
        if transform is not None and not callable(transform):
            raise TypeError(f"transform has type {type(transform).__name__}: pass a function")
        self.dataset = dataset
        self.transform = transform
        self._allow_pickle = allow_pickle
        self._store = Store.open(default_client.core, name, len(dataset), _bytes_of(size))

    def __len__(self) -> int:
        return self._store.length

    def __getitem__(self, index: SupportsIndex) -> Any:
        if type(self).__getitem__ is CachedDataset.__getitem__:
            return self.__getitems__([index])[0]
        # A subclass has called us through `super()`, and its `__getitems__` might call it again.
        return CachedDataset.__getitems__(self, [index])[0]

    def __getitems__(self, indices: Iterable[SupportsIndex]) -> list[Any]:
        """Return a list of samples, as PyTorch's `DataLoader` asks. Hits take two round trips."""
        entries = self._store.look_up([self._checked(index) for index in indices])
        hits = iter(self._load([entry for entry in entries if entry.length > 0]))
        misses = iter(self._compute([entry for entry in entries if entry.length == 0]))
        samples = [next(hits if entry.length > 0 else misses) for entry in entries]
        if self.transform is None:
            return samples
        return [self.transform(sample) for sample in samples]

    def __repr__(self) -> str:
        try:
            count, nbytes = self._store.count()
            state = f"{count} of {len(self)} samples, {_display.size(nbytes)}"
            if self._store.read_header().is_full:
                state += ", full"
        except Error as error:
            state = str(error)
        return f"<mcomp.cache.CachedDataset {self._store.name!r}: {state}>"

    def _checked(self, index: SupportsIndex) -> int:
        if isinstance(index, slice):
            raise TypeError("a CachedDataset has no slices: use a list of indices with Subset")
        position = operator.index(index)
        length = self._store.length
        if not -length <= position < length:
            raise IndexError(f"index {position} is out of range for {length} samples")
        return position % length

    def _load(self, entries: list[Entry]) -> list[Any]:
        return list(map(self._decoded, entries, self._store.read(entries)))

    def _compute(self, entries: list[Entry]) -> list[Any]:
        """Get the samples of empty entries from the dataset, and store them if we can.

        We return copies, as for a hit, so that `transform` can't change the dataset's own memory.
        """
        if not entries:
            return []
        get_batch = getattr(self.dataset, "__getitems__", None)
        new_samples = []
        if get_batch is None:
            # A dataset can reuse a buffer, so we encode each sample before we ask for the next one.
            for entry in entries:
                new_samples.append(self._encoded(entry, self.dataset[entry.sample]))
        else:
            batch = get_batch([entry.sample for entry in entries])
            _check_batch(batch, len(entries))
            for entry, sample in zip(entries, batch, strict=True):
                new_samples.append(self._encoded(entry, sample))
        # Decoding comes first, so that we never store a pickle that can't be loaded.
        samples = [self._decoded(entry, encoding) for entry, encoding in new_samples]
        header = self._store.read_header()
        if not header.is_full:
            self._store.add(header, new_samples)
        return samples

    def _encoded(self, entry: Entry, sample: Any) -> NewSample:
        try:
            pieces = _codec.encode(sample, self._allow_pickle, "CachedDataset()", as_copy=True)
        except (TypeError, ValueError) as error:
            error_type = TypeError if isinstance(error, TypeError) else ValueError
            text = f"the wrapped dataset's sample {entry.sample} cannot be cached: {error}"
            raise error_type(text) from error
        return NewSample(entry, bytearray().join(pieces))

    def _decoded(self, entry: Entry, encoding: memoryview | bytearray) -> Any:
        try:
            return _codec.decode(encoding, self._allow_pickle)
        except UsageError as error:
            name = self._store.name
            problem = str(error)
            if error.__cause__ is not None:
                problem = f"it is damaged ({error.__cause__!s:.200}): call mcomp.remove({name!r})"
            text = f"sample {entry.sample} of {name!r} was not loaded: {problem}"
            raise make("usage", text) from error


def _check_batch(batch: Any, count: int) -> None:
    # A dict or tuple of columns can have as many of them as we have indices.
    if isinstance(batch, dict | tuple) or len(batch) != count:
        raise TypeError(
            f"the dataset's __getitems__ returned a {type(batch).__name__} of length "
            f"{len(batch)} for {count} indices: return a list with a sample for each"
        )


def _check_subclass(kind: type[CachedDataset]) -> None:
    for base in kind.__mro__:
        if "__getitems__" in vars(base):
            return
        if "__getitem__" in vars(base):
            raise TypeError(
                f"{base.__name__} overrides __getitem__, which a DataLoader would skip because it "
                "calls __getitems__: pass that code as transform=, or override __getitems__ too"
            )


def _check_dataset(dataset: Any) -> None:
    kind = type(dataset)
    is_map_style = hasattr(kind, "__len__") and hasattr(kind, "__getitem__")
    if not is_map_style or is_instance(dataset, "torch.utils.data", "IterableDataset"):
        raise TypeError(
            f"a {kind.__name__} is not a map-style dataset: pass something that has a length and "
            "integer indices"
        )
    if is_instance(dataset, "torch.utils.data", "Subset"):
        raise TypeError(
            "cannot cache a Subset, because ranks with different subsets would get each other's "
            "samples: wrap the whole dataset, once for each transform and with the same name, and "
            "make the Subsets of these"
        )


def _bytes_of(size: int | str | None) -> int | None:
    if size is None:
        return None
    if isinstance(size, str):
        return _core.parse_size(size)
    if isinstance(size, bool) or not hasattr(size, "__index__"):
        raise TypeError(
            f"invalid size={size!r}: pass a whole number of bytes, or text like '40GiB'"
        )
    if size < 0:
        raise make("usage", f"size={size} is negative: pass a number of bytes, or None")
    return operator.index(size)
