"""Every public function, class and method has an example, and the examples work."""

import asyncio
import doctest
import inspect

import mcomp
import mcomp.cache
import mcomp.ragged
import mcomp.shared_memory
import mcomp.xarray
import mcomp.zarr
import numpy as np
import pytest
from mcomp._batch import RawBatch
from mcomp._cluster import Raw


def public_api():
    """Map the qualified name of each public module, function, class and member to the object."""
    objects = [getattr(mcomp, name) for name in mcomp.__all__]
    objects += [mcomp.shared_memory.SharedMemory, mcomp.shared_memory.ShareableList]
    objects += [mcomp.ragged.Ragged, mcomp.zarr.Store, mcomp.raw.Allocation, Raw, RawBatch]
    objects.append(mcomp.cache.CachedDataset)
    modules = mcomp, mcomp.cache, mcomp.errors, mcomp.ragged, mcomp.raw, mcomp.xarray, mcomp.zarr
    api = {module.__name__: module for module in modules}
    api.update({f"xarray.{name}": getattr(mcomp.xarray, name) for name in mcomp.xarray.__all__})
    api.update({f"ragged.{name}": getattr(mcomp.ragged, name) for name in mcomp.ragged.__all__})
    for value in objects:
        api[value.__qualname__] = value
        if inspect.isclass(value):
            for name, member in vars(value).items():
                if not name.startswith("_") and (callable(member) or isinstance(member, property)):
                    api[f"{value.__qualname__}.{name}"] = member
    return api


API = public_api()
WITH_EXAMPLES = [name for name, value in API.items() if ">>>" in (value.__doc__ or "")]


@pytest.fixture(scope="module")
def own_cluster():
    with mcomp.scratch(3, "4MiB") as cluster:
        yield cluster


@pytest.fixture
def _empty_cluster(own_cluster):
    for name in mcomp.ls():
        mcomp.remove(name, recursive=True, missing_ok=True)


def test_everything_but_properties_and_exceptions_has_an_example():
    for name, value in API.items():
        is_exception = inspect.isclass(value) and issubclass(value, Exception)
        assert is_exception or isinstance(value, property) or name in WITH_EXAMPLES, name


@pytest.mark.usefixtures("_empty_cluster")
@pytest.mark.parametrize("name", WITH_EXAMPLES)
def test_example(name):
    # As in NumPy's own examples, the obvious imports are implied.
    variables = {"asyncio": asyncio, "mcomp": mcomp, "np": np}
    text = inspect.cleandoc(API[name].__doc__)
    example = doctest.DocTestParser().get_doctest(text, variables, name, None, 0)
    for line in text[text.index(">>>") :].splitlines():
        assert len(line) <= 79, "the site would cut this line off"
    failed, attempted = doctest.DocTestRunner(verbose=False).run(example)
    assert attempted > 0
    assert failed == 0
