"""The package's modules import each other without cycles, and stay where pickles expect them."""

import ast
import collections
import graphlib
import importlib.util
import shutil
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[1] / "python/mcomp"

# Pickles that users have stored in a cluster or on disk contain these names.
PICKLED = [
    "mcomp.Error",
    "mcomp._storage._storage._unpickle",
    "mcomp._array._shared_array.Array",
    "mcomp._array._saved_array.SavedArray",
    "mcomp._cluster._unpickle",
    "mcomp._dask.ChunkSource",
    "mcomp._display.Status",
    "mcomp._array._mapped_array._map_again",
    "mcomp._array._saved_array._unpickle",
    "mcomp._shards.Shard",
    "mcomp._snapshots._unpickle",
    "mcomp.cache.CachedDataset",
    "mcomp.cache._audit._audit_of",
    "mcomp.cache._store._unpickle",
    "mcomp.errors.NotFoundError",
    "mcomp.ragged.Ragged",
    "mcomp.ragged._table.Column",
    "mcomp.ragged._table.Table",
    "mcomp.shared_memory._attach",
    "mcomp.zarr.Store",
]


def modules_in(package):
    """Map each module's name to its file. The stub of the native module counts as a module."""
    modules = {}
    for path in [*package.rglob("*.py"), *package.rglob("*.pyi")]:
        parts = path.relative_to(package.parent).with_suffix("").parts
        modules[".".join(parts).removesuffix(".__init__")] = path
    return modules


def imports_in(node, package, for_types=False):
    """Yield each dotted name that is imported at any depth, and whether it is for types only."""
    match node:
        case ast.Import(names):
            for alias in names:
                yield alias.name, for_types
        case ast.ImportFrom(module, names, level):
            source = importlib.util.resolve_name("." * level + (module or ""), package)
            for alias in names:
                yield f"{source}.{alias.name}", for_types
        case ast.Call(ast.Attribute(attr="import_module"), [ast.Constant(name), *_]):
            yield name, for_types
    is_type_checking = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
    for child in ast.iter_child_nodes(node):
        yield from imports_in(
            child, package, for_types or (is_type_checking and child in node.body)
        )


def dependencies(module, name, modules):
    """Return the modules whose code runs when `module` imports the dotted `name`."""
    parts = name.split(".")
    prefixes = [".".join(parts[: length + 1]) for length in range(len(parts))]
    found = [prefix for prefix in prefixes if prefix in modules]
    # The importer's own packages have already started running, so passing through them is free.
    return [each for each in found if each == found[-1] or not f"{module}.".startswith(f"{each}.")]


def find_cycle(package):
    """Return the modules of an import cycle, or None."""
    modules = modules_in(package)
    graph = graphlib.TopologicalSorter()
    for module, path in modules.items():
        if path.suffix == ".pyi":
            continue
        parent = module if path.stem == "__init__" else module.rpartition(".")[0]
        for name, for_types in imports_in(ast.parse(path.read_text()), parent):
            if not for_types:
                graph.add(module, *dependencies(module, name, modules))
    try:
        graph.prepare()
    except graphlib.CycleError as error:
        return error.args[1]
    return None


def test_the_package_has_no_import_cycle():
    assert "mcomp._storage._view" in modules_in(PACKAGE)
    assert find_cycle(PACKAGE) is None


@pytest.mark.parametrize(
    "planted",
    [
        "import mcomp._cluster",
        "import mcomp",
        "from mcomp import Cluster",
        "from . import _cluster",
        "from mcomp._storage._index import Kind",
        "def lazy():\n    from mcomp._cluster import Cluster",
        "def lazy():\n    importlib.import_module('mcomp._cluster')",
    ],
)
def test_a_planted_cycle_is_found(planted, tmp_path):
    package = shutil.copytree(PACKAGE, tmp_path / "mcomp")
    with open(package / "_places.py", "a") as file:
        file.write(planted)
    assert "mcomp._places" in find_cycle(package)


def test_a_layer_imports_only_those_below_it():
    layers = ["_libraries", "_casts", "_storage", "_dask", "_write", "_array"]
    layers += ["cache", "ragged", "xarray"]
    for level, layer in enumerate(layers):
        above = tuple(f"mcomp.{name}." for name in layers[level + 1 :])
        for path in (PACKAGE / layer).glob("*.py"):
            for name, _ in imports_in(ast.parse(path.read_text()), f"mcomp.{layer}"):
                assert not f"{name}.".startswith(above), path


def test_no_folder_has_more_than_25_modules():
    folders = collections.Counter(path.parent for path in modules_in(PACKAGE).values())
    assert max(folders.values()) <= 25


@pytest.mark.parametrize("path", PICKLED)
def test_names_in_pickles_stay_where_they_are(path):
    module, _, name = path.rpartition(".")
    assert getattr(importlib.import_module(module), name).__module__ == module
