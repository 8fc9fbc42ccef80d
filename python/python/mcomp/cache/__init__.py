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
from collections.abc import Callable, Iterable, Iterator
from typing import Any, SupportsIndex

from mcomp import _core, _display
from mcomp._default_client import default_client
from mcomp._errors import Error, UsageError, make
from mcomp._named_bytes import is_instance
from mcomp._objects import _codec
from mcomp.cache._audit import Audit, preserved_random_states
from mcomp.cache._compare import first_difference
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
        The cache's identity. Change it along with the dataset's code or files.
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
    check : bool, default True
        Compute each process's hits number 1, 2, 4, 8 and so on again, to notice a dataset that has
        changed or is random. After a mismatch, every access raises `ValueError`. See the notes.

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

    The check compares samples before `transform`. Types, keys, shapes, integers and bytes must be
    equal, and floats within 0.1 % of their array's largest finite value. It skips text, and can
    miss a change to only a few samples. If the dataset raises, perhaps because its files are gone,
    you get the cached sample. The global random states of Python, NumPy and PyTorch are preserved.

    In a subclass that overrides both methods, ``super().__getitem__`` returns the cached sample
    without calling the subclass's `__getitems__`.

    Examples
    --------
    >>> class Ramps:
    ...     step = 1
    ...     def __len__(self):
    ...         return 100
    ...     def __getitem__(self, index):
    ...         return {"ramp": self.step * np.arange(index), "label": index % 2}
    ...
    >>> ramps = mcomp.cache.CachedDataset(Ramps(), "ramps-v1")
    >>> ramps[3]
    {'ramp': array([0, 1, 2]), 'label': 1}
    >>> Ramps.step = 2
    >>> ramps[3]  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    mcomp.errors.UsageError: the dataset's sample 3 differs from ...
    """

    _audit: Audit | None = None

    def __init__(
        self,
        dataset: Any,
        name: str,
        *,
        transform: Callable[[Any], Any] | None = None,
        size: int | str | None = None,
        allow_pickle: bool = False,
        check: bool = True,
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
        if check:
            self._audit = Audit.start()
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
        if self._audit is not None and self._audit.mismatch is not None:
            raise make("usage", self._audit.mismatch)
        entries = self._store.look_up([self._checked(index) for index in indices])
        samples = self._load([entry for entry in entries if entry.length > 0])
        if len(samples) < len(entries):
            hits = iter(samples)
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
        encodings = self._store.read(entries)
        samples = list(map(self._decoded, entries, encodings))
        if self._audit is not None:
            for at in self._audit.count_hits(len(entries)):
                if difference := self._difference(entries[at], encodings[at], samples[at]):
                    name = self._store.name
                    self._audit.mismatch = (
                        f"the dataset's sample {entries[at].sample} differs from the one in the "
                        f"cache {name!r} ({difference}): if the dataset has changed or is random, "
                        "move any random step to transform=, and create a CachedDataset with a new "
                        f"name or after mcomp.remove({name!r}). To accept the cached samples, pass "
                        "check=False"
                    )
                    raise make("usage", self._audit.mismatch)
        return samples

    def _difference(self, entry: Entry, encoding: memoryview, sample: Any) -> str | None:
        """Describe how a hit differs from what a miss would return now, if it does."""
        with preserved_random_states():
            try:
                [fresh] = self._fetch([entry.sample])
            except Exception:
                # A job that resumes on other machines might have the cache, but not the files.
                return None
        try:
            fresh_encoding = self._encoded(entry, fresh).encoding
        except (TypeError, ValueError) as error:
            return str(error)
        # A stored encoding is followed by padding.
        if fresh_encoding == encoding[: len(fresh_encoding)]:
            return None
        return first_difference(sample, self._decoded(entry, fresh_encoding))

    def _compute(self, entries: list[Entry]) -> list[Any]:
        """Get the samples of empty entries from the dataset, and store them if we can.

        We return copies, as for a hit, so that `transform` can't change the dataset's own memory.
        """
        # A dataset can reuse a buffer, so we encode each sample before we ask for the next one.
        fetched = self._fetch([entry.sample for entry in entries])
        new_samples = [self._encoded(*each) for each in zip(entries, fetched, strict=True)]
        # Decoding comes first, so that we never store a pickle that can't be loaded.
        samples = [self._decoded(entry, encoding) for entry, encoding in new_samples]
        header = self._store.read_header()
        if not header.is_full:
            self._store.add(header, new_samples)
        return samples

    def _fetch(self, indices: list[int]) -> Iterator[Any]:
        get_batch = getattr(self.dataset, "__getitems__", None)
        if get_batch is None:
            for index in indices:
                yield self.dataset[index]
        else:
            batch = get_batch(indices)
            _check_batch(batch, len(indices))
            yield from batch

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
