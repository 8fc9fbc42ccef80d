"""Files in the memory of a cluster, as `mcomp://PATH` for pandas, xarray, Dask and others.

    frame.to_parquet("mcomp://results/june.parquet")

Each file is an allocation whose name is its path. A folder exists while there are files in it. As in an object store, a
file changes as a whole and at one instant. A call for several files handles them one after the other.
"""

from __future__ import annotations

import contextlib
import graphlib
import os
import re
import warnings
from collections.abc import Sequence
from glob import has_magic
from typing import Any, NoReturn

from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.compression import compr
from fsspec.core import get_compression
from fsspec.spec import AbstractFileSystem, make_instance
from fsspec.utils import common_prefix

from mcomp import _core, _values
from mcomp._cluster import Cluster, _default_cluster, _identity
from mcomp._core import Allocation
from mcomp._errors import ExistsError, NotFoundError, make
from mcomp._files import CompressedWriter, Reader, TextWriter, Writer


class FileSystem(AbstractFileSystem):  # type: ignore[misc]
    """The files of one cluster: that of the file `config`, or `cluster`, or that of the module's functions."""

    protocol = "mcomp"
    root_marker = ""

    def __init__(self, config: str | None = None, *, cluster: Cluster | None = None, **options: Any) -> None:
        super().__init__(**options)
        self._cluster = cluster or (_default_cluster() if config is None else Cluster(config))

    def __reduce__(self) -> tuple[Any, ...]:
        # The cache of instances compares the `repr` of clusters, and could return one that follows the default cluster.
        options = {**self.storage_options, "cluster": self._cluster, "skip_instance_cache": True}
        return make_instance, (type(self), (), options)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, FileSystem):
            return False
        if self._cluster is other._cluster:
            return True
        return self._core.config == other._core.config and self._core.fence == other._core.fence

    def __hash__(self) -> int:
        # The cluster of the module's functions can change.
        return hash(self.protocol)

    def to_dict(self, **_: Any) -> dict[str, Any]:
        """The description for `to_json`. It names the cluster by the path of its mcomp.cfg."""
        _name, config = _identity(self._core)
        return {"cls": f"{type(self).__module__}:{type(self).__name__}", "protocol": self.protocol, "config": config}

    @property
    def _core(self) -> _core.Cluster:
        return self._cluster._core

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        stripped = super()._strip_protocol(path)
        return stripped.lstrip("/") if isinstance(stripped, str) else stripped

    # Names. In the base class, `exists`, `isfile`, `isdir` and `find` take each error for a missing file.

    def info(self, path: str, **_: Any) -> dict[str, Any]:
        """Name, size and type of a file or folder. A file also has a `version`, which changes when it is replaced."""
        path = self._strip_protocol(path)
        allocation = self._find(path)
        if allocation is not None:
            return self._describe(allocation)
        if not path or self._below(path):
            return _folder(path)
        raise _missing(path)

    def exists(self, path: str, **_: Any) -> bool:
        """Whether there is such a file or folder."""
        return self._type(path) is not None

    def isfile(self, path: str) -> bool:
        """Whether there is such a file."""
        return self._find(self._strip_protocol(path)) is not None

    def isdir(self, path: str) -> bool:
        """Whether there is such a folder."""
        return self._type(path) == "directory"

    def modified(self, path: str) -> NoReturn:
        """Raises, because files have no times."""
        raise NotImplementedError(f"mcomp keeps no times for {path!r}: ukey() changes when the file is replaced")

    created = modified

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        """The files and folders in a folder."""
        path = self._strip_protocol(path)
        found = self._list(path, 1) or ([self.info(path)] if path else [])
        return found if detail else [entry["name"] for entry in found]

    def find(self, path: str, maxdepth: int | None = None, withdirs: bool = False, detail: bool = False, **_: Any) -> Any:
        """The files in a folder and its subfolders."""
        if maxdepth is not None and maxdepth < 1:
            raise ValueError(f"maxdepth must be at least 1, and is {maxdepth}")
        path = self._strip_protocol(path)
        entries = self._list(path, maxdepth)
        if (allocation := self._find(path)) is not None:
            entries.insert(0, self._describe(allocation))
        elif path and entries:
            entries.insert(0, _folder(path))
        found = {entry["name"]: entry for entry in entries if withdirs or entry["type"] == "file"}
        return found if detail else list(found)

    def expand_path(self, path: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any) -> list[str]:
        """The paths that names and patterns stand for. A name that exists, such as "x[1]", is no pattern."""
        paths = self._strip_protocol([path] if isinstance(path, (str, os.PathLike)) else list(path))
        names = {each for each in paths if has_magic(each) and self.exists(each)}
        found = names.union(*(self.find(name, maxdepth, withdirs=True) for name in names if recursive))
        with contextlib.suppress(*([FileNotFoundError] if names else [])):
            found.update(super().expand_path([each for each in paths if each not in names], recursive, maxdepth, **options))
        return sorted(found)

    def _list(self, folder: str, maxdepth: int | None) -> list[dict[str, Any]]:
        """The entries below a folder, by name. A name can be a folder and a file at once; the file comes second."""
        prefix = f"{folder}/" if folder else ""
        folders: set[str] = set()
        files = []
        for allocation in self._below(folder):
            # The second slash of "a//b" belongs to the part "/b", because a folder "a/" would be the folder "a".
            parts = re.findall("(/*[^/]+)/?", (allocation.name or "").removeprefix(prefix))
            depth = min(maxdepth or len(parts), len(parts) - 1)
            folders.update(prefix + "/".join(parts[: level + 1]) for level in range(depth))
            if maxdepth is None or len(parts) <= maxdepth:
                files.append(self._describe(allocation))
        return sorted([*map(_folder, folders), *files], key=lambda entry: entry["name"])

    def _below(self, folder: str) -> list[Allocation]:
        """The allocations below a folder. A warning lists the names that no path leads to, such as "/a" and "a/"."""
        found = {each.name: each for each in self._core.with_prefix(f"{folder}/" if folder else "") if each.name}
        if others := [name for name in found if self._strip_protocol(name) != name]:
            text = f"the names {others} are no paths, and are left out: use mcomp.read() and mcomp.remove() for them"
            warnings.warn(text, RuntimeWarning, stacklevel=1)
        return [allocation for name, allocation in found.items() if name not in others]

    def _find(self, path: str) -> Allocation | None:
        return self._core.find(path) if path else None

    def _type(self, path: str) -> str | None:
        try:
            return self.info(path)["type"]
        except NotFoundError:
            return None

    def _describe(self, allocation: Allocation) -> dict[str, Any]:
        version = f"{self._core.name}-{allocation.generation}"
        return {"name": allocation.name, "size": _values.size_of(allocation), "type": "file", "version": version}

    def _no_file(self, path: str) -> Exception:
        """The error for a path that was not found as a file."""
        if self.isdir(path):
            return IsADirectoryError(f"{path!r} is a folder: name a file, or use recursive=True")
        return _missing(path)

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        """Removes files; with `recursive`, also folders."""
        excused = (NotFoundError, IsADirectoryError) if recursive else ()
        for found in self.expand_path(path, recursive=recursive, maxdepth=maxdepth):
            with contextlib.suppress(*excused):
                self.rm_file(found)

    def rm_file(self, path: str) -> None:
        """Removes one file."""
        path = self._strip_protocol(path)
        if path:
            with contextlib.suppress(NotFoundError):
                return self._core.free_named(path)
        raise self._no_file(path)

    # Copies and moves

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **_: Any) -> None:
        """Renames files without a copy, each at one instant. Files and arrays that are open continue."""
        if not recursive or isinstance(path2, list):
            for folder in filter(self.isdir, path1 if isinstance(path1, list) else [path1]):
                raise IsADirectoryError(f"{folder!r} is a folder: move it to one target, with recursive=True")
        for source, target in _in_safe_order(self._pairs(path1, path2, recursive, maxdepth)):
            self._core.rename(source, target)

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **_: Any,
    ) -> None:
        """Copies files. With `recursive` or `on_error="ignore"`, a file that is removed meanwhile is left out."""
        excused = (NotFoundError,) if on_error == "ignore" or (recursive and on_error is None) else ()
        for source, target in _in_safe_order(self._pairs(path1, path2, recursive, maxdepth)):
            with contextlib.suppress(*excused):
                self.cp_file(source, target)

    def cp_file(self, path1: str, path2: str, **_: Any) -> None:
        """Copies one version of a file. The copy of an array is an array."""
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        version, [data] = self._load(source, [_values.WHOLE])
        if source == target:
            return
        if self._intrans:
            with self.open(target, "wb", labels=version.labels) as file:
                file.write(data)
        else:
            _values.store(self._core, target, data, len(data), version.labels, True)

    def _pairs(self, path1: Any, path2: Any, recursive: bool, maxdepth: int | None) -> list[tuple[str, str]]:
        """The source and the target of each file, by the rules that fsspec has for `copy`."""
        if isinstance(path2, list):
            sources = path1 if isinstance(path1, list) else self.expand_path(path1, recursive, maxdepth)
            pairs = zip(self._strip_protocol(sources), self._strip_protocol(path2), strict=True)
            return [(source, target) for source, target in pairs if not self.isdir(source)]
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        if isinstance(source, list):
            return [pair for each in source for pair in self._pairs(each, f"{target}/", recursive, maxdepth)]
        found = self.expand_path(source, recursive, maxdepth)
        files = [path for path in found if not self.isdir(path)]
        if source == target or not files:
            return [(path, path) for path in files]
        # The target takes the place of `root` in each path.
        if has_magic(source) and source not in found:
            root = self._root_of_matches(source, found, found if recursive and maxdepth is None else files, target)
        elif _has_slash(path1) and source not in files:
            root = source
        else:
            root = self._parent(source) if _has_slash(path2) or self.isdir(target) else source
        if files != [root] and self.isfile(target):
            raise NotADirectoryError(f"{target!r} is a file: name a folder as the target")
        return [(path, f"{target}/{path.removeprefix(root).removeprefix('/')}".strip("/")) for path in files]

    def _root_of_matches(self, pattern: str, found: list[str], copied: list[str], target: str) -> str:
        """The folder whose place the target takes. As in `cp -r`, a single folder that matches can become a new target."""
        folder, _, last = pattern.rpartition("/")
        if last in ("*", "**") or self.isdir(target):
            return common_prefix([self._parent(path) for path in found if path != folder])
        return common_prefix(copied) if len(copied) > 1 else self._parent(copied[0])

    # Contents

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **_: Any) -> bytes:
        """The bytes of a file."""
        _version, [data] = self._load(self._strip_protocol(path), [slice(start, end)])
        return data

    def cat_ranges(
        self, paths: list[str], starts: Any, ends: Any, max_gap: int | None = None, on_error: str = "return", **_: Any
    ) -> list[bytes | Exception]:
        """Ranges of files. All ranges of one file are from one version."""
        if not isinstance(paths, list):
            raise TypeError(f"paths is a {type(paths).__name__}: give a list")
        starts, ends = (bounds if isinstance(bounds, list) else [bounds] * len(paths) for bounds in (starts, ends))
        paths = self._strip_protocol(paths)
        parts: dict[str, list[slice]] = {}
        for path, start, end in zip(paths, starts, ends, strict=True):
            parts.setdefault(path, []).append(slice(start, end))
        found = {path: iter(self._ranges(path, of_path, on_error)) for path, of_path in parts.items()}
        return [next(found[path]) for path in paths]

    def _ranges(self, path: str, parts: list[slice], on_error: str) -> Sequence[bytes | Exception]:
        try:
            return self._load(path, parts)[1]
        except Exception as error:
            if on_error != "return":
                raise
            return [error] * len(parts)

    def _load(self, path: str, parts: list[slice]) -> tuple[_values.Version, list[bytes]]:
        found = _values.load(self._core, path, parts) if path else None
        if found is None:
            raise self._no_file(path)
        return found

    def pipe_file(self, path: str, value: Any, mode: str = "overwrite", **_: Any) -> None:
        """Writes a whole file. Mode "create" raises if it exists."""
        if self._intrans:
            with self.open(path, "xb" if mode == "create" else "wb") as file:
                file.write(value)
        else:
            _values.store(self._core, self._strip_protocol(path), value, memoryview(value).nbytes, (), mode != "create")

    def put_file(self, lpath: str, rpath: str, callback: Any = DEFAULT_CALLBACK, mode: str = "overwrite", **_: Any) -> None:
        """Copies a local file. Mode "create" raises if the target exists."""
        if os.path.isdir(lpath):
            return
        with open(lpath, "rb") as local:
            data = local.read()
        callback.set_size(len(data))
        self.pipe_file(rpath, data, mode)
        callback.relative_update(len(data))

    def touch(self, path: str, truncate: bool = True, **_: Any) -> None:
        """Creates an empty file. With `truncate`, it replaces a file that exists."""
        with contextlib.suppress(ExistsError):
            self.pipe_file(path, b"", "overwrite" if truncate else "create")

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: Any = None,
        compression: str | None = None,
        **options: Any,
    ) -> Any:
        """Opens a file with mode "r", "w", "x" or "a". The option `version` demands this version of `info`."""
        compression = get_compression(self._strip_protocol(path), compression)
        if "r" in mode:
            return super().open(path, mode, block_size, cache_options, compression, **options)
        text_options = {key: options.pop(key) for key in ("encoding", "errors", "newline") if key in options}
        file = super().open(path, mode.replace("t", "").replace("b", "") + "b", block_size, cache_options, **options)
        try:
            binary = file if compression is None else CompressedWriter(file, compr[compression](file, mode=mode[0]))
            return binary if "b" in mode else TextWriter(file, binary, **text_options)
        except BaseException:
            file._abandon()
            raise

    def _open(self, path: str, mode: str = "rb", version: str | None = None, **options: Any) -> Reader | Writer:
        path = self._strip_protocol(path)
        if mode != "rb":
            if "x" in mode and self.exists(path):
                raise make("exists", f"{path!r} exists: open it with mode 'wb' to replace it")
            return Writer(self, path, mode, self._size_before_append(path) if mode == "ab" else 0, **options)
        allocation = self._find(path)
        if allocation is None:
            raise self._no_file(path)
        info = self._describe(allocation)
        if version not in (None, info["version"]):
            raise make("not_found", f"version {version} of {path!r} was replaced: open the file again")
        return Reader(self, _values.Version(self._core, allocation), info, **options)

    def _size_before_append(self, path: str) -> int:
        allocation = self._find(path)
        if allocation is None:
            return 0
        _values.check_appendable(allocation)
        return _values.size_of(allocation)


def _in_safe_order(pairs: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """Orders pairs of a source and a target so that each file is used as a source before it is overwritten."""
    sources: dict[str, str] = {}
    order: graphlib.TopologicalSorter[str] = graphlib.TopologicalSorter()
    for source, target in pairs:
        if sources.setdefault(target, source) != source:
            raise make("usage", f"{sources[target]!r} and {source!r} would both become {target!r}: use two targets")
        order.add(source, *{target} - {source})
    try:
        return [(sources[path], path) for path in order.static_order() if path in sources]
    except graphlib.CycleError as error:
        raise make("usage", f"the files {error.args[1]} would overwrite each other: use a further name") from None


def _has_slash(path: Any) -> bool:
    return os.fspath(path).endswith("/")


def _folder(path: str) -> dict[str, Any]:
    return {"name": path, "size": 0, "type": "directory"}


def _missing(path: str) -> Exception:
    return make("not_found", f"there is no file or folder {path!r}")
