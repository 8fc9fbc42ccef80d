"""Every kind of value that format version 1 has stored still opens whole.

`stored` explains how the jobs were saved. ecosystem/test_torch.py checks their tensors, and
test_formats.py the idempotency keys. A test that writes starts a cluster of its own.
"""

import ast
import hashlib
import json
import pickle
from pathlib import Path

import mcomp
import numpy as np
import pytest
import stored
import xarray as xr
import zarr
from mcomp.cache import CachedDataset
from mcomp.errors import UsageError
from mcomp.shared_memory import ShareableList, SharedMemory
from stored import DATA, assert_same, values
from stored.values import JOB, RAMP, RAW
from zarr.core.buffer import cpu


@pytest.fixture(scope="module")
def resumed(tmp_path_factory):
    with stored.resumed(JOB, tmp_path_factory.mktemp("resumed"), servers=3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return stored.copy_of(JOB, tmp_path_factory.mktemp("files"))


@pytest.fixture
def full(folder):
    [file] = folder.glob("*-full-*.mcs")
    return mcomp.open_snapshot(file)


@pytest.fixture
def incremental(folder):
    [file] = folder.glob("*-incr-*.mcs")
    return mcomp.open_snapshot(file)


@pytest.fixture(params=["resumed", "incremental"])
def source(request):
    """The job's last state, as a `Cluster` or a `Snapshot`."""
    return request.getfixturevalue(request.param)


def attach(source, name):
    return source[name] if isinstance(source, mcomp.Snapshot) else source.attach(name)


@pytest.mark.parametrize("name", values.arrays())
def test_an_array(source, name):
    expected = values.arrays()[name]
    assert_same(expected, source.get(f"arrays/{name}"))
    assert attach(source, f"arrays/{name}").order == ("F" if name == "fortran" else "C")


def test_the_annotations_of_an_array(source):
    array = attach(source, "annotated")
    assert_same(np.array([[1, 2, 3], [-7, -7, -7]], "i2"), array[...])
    assert (array.dims, array.maxshape, array.fill_value) == (("time", "site"), (2000, 3), -7)
    assert_same(values.ATTRS, dict(array.attrs))


@pytest.mark.parametrize("name", values.objects())
def test_an_object(source, name):
    assert_same(values.objects()[name], source.get(f"objects/{name}"))


def test_an_array_that_an_object_has_twice_is_still_one(source):
    first, second = source.get("objects/shared")
    assert first is second


@pytest.mark.parametrize("name", values.pickles())
def test_a_pickle(source, name):
    assert_same(values.pickles()[name], source.get(f"pickles/{name}", allow_pickle=True))
    with pytest.raises(UsageError, match="allow_pickle"):
        source.get(f"pickles/{name}")


@pytest.mark.parametrize("name", values.ragged_tables())
def test_a_ragged_table(source, name):
    table = mcomp.ragged.attach(f"ragged/{name}", cluster=source)
    assert_same(values.ragged_tables()[name], table[:])


def test_a_zarr_store(source):
    if isinstance(source, mcomp.Snapshot):
        with pytest.raises(TypeError, match=r"snapshot\.restore\('zarr'\)"):
            mcomp.zarr.Store("zarr", cluster=source)
        # The value of each key is plain bytes.
        keys = {name.removeprefix("zarr/"): source.get(name) for name in source.ls("zarr/")}
        store = zarr.storage.MemoryStore({key: cpu.Buffer.from_bytes(keys[key]) for key in keys})
    else:
        store = mcomp.zarr.Store("zarr", cluster=source)
    group = zarr.open_group(store, mode="r")
    assert dict(group.attrs) == {"title": "gauges"}
    assert sorted(group.array_keys()) == ["chunks", "shards"]
    for array in group.array_values():
        np.testing.assert_array_equal(array[:], RAMP, strict=True)
    assert source.get("zarr keys/empty") == b""


def check_dataset(source, steps):
    found = xr.open_dataset("dataset", engine="mcomp", cluster=source).load()
    parts = [values.step(number) for number in range(1, steps + 1)]
    expected = xr.concat(parts, "time", data_vars="minimal", coords="minimal", compat="equals")
    xr.testing.assert_identical(found, expected)
    assert_same(expected.attrs, found.attrs)
    for name in "rain", "level", "cloud", "height", "time":
        assert_same(expected[name].values, found[name].values)
    return found


def test_a_dataset(source):
    found = check_dataset(source, steps=2)
    enum = values.step(1).cloud.encoding["dtype"].metadata
    assert found.cloud.encoding["dtype"].metadata == enum
    # The job has written to both variables, whose values might no longer fit their packing.
    assert "scale_factor" not in found.level.encoding | found.rain.encoding


def test_plain_memory(source):
    assert source.get("memory/raw") == RAW
    assert source.get("memory/block") == RAW


def test_shared_memory(resumed):
    block = SharedMemory("memory/block")
    assert bytes(block.buf) == RAW
    block.close()
    items = ShareableList(name="memory/list")
    assert_same(values.ITEMS, list(items))
    items.shm.close()


def test_an_incremental_file_has_the_changes(source):
    assert_same(np.vstack([RAMP[:-1], np.full(3, -1, "i4")]), source.get("history/changed"))
    assert source.get("history/replaced") == {"step": 2}
    assert source.ls("history/") == ["history/changed", "history/replaced"]


def test_the_full_file_has_the_earlier_state(full):
    assert_same(RAMP, full.get("history/changed"))
    assert full.get("history/replaced") == full.get("history/removed") == {"step": 1}
    assert full.ls("references/") == []
    found = check_dataset(full, steps=1)
    assert values.step(1).rain.encoding.items() <= found.rain.encoding.items()
    assert found.level.encoding["scale_factor"] == 0.5


def test_a_resume_keeps_all_names(resumed, incremental):
    assert resumed.ls() == incremental.ls()


def test_pickled_handles_load_and_say_what_they_referred_to(source, full):
    handles = source.get("references/handles", allow_pickle=True)
    for array in handles["array"], handles["saved array"]:
        assert (array.name, array.shape, array.dtype) == ("history/changed", RAMP.shape, RAMP.dtype)
    shard = handles["shard"]
    assert (shard.server, shard.axis, shard.span.stop) == (1, 0, len(RAMP))
    assert Path(full.path).name.startswith(handles["cluster"].name)
    assert Path(handles["snapshot"].path).name == Path(full.path).name
    # We can't put the file back at that path. There, the pickle would accept it by its fingerprint.
    assert handles["snapshot"]._fingerprint == full._fingerprint
    assert (len(handles["ragged"]), handles["ragged"].fields[0]) == (2, "text")
    assert len(handles["cache"]) == len(values.samples())
    mapping = pickle.loads(source.get("references/mapping"))
    assert (mapping.shape, mapping.dtype) == ((2, 3), RAMP.dtype)

    with pytest.raises(UsageError, match=r"has ended.*mcomp\.attach"):
        handles["array"][0]
    with pytest.raises(UsageError, match="has ended"):
        pickle.loads(source.get("references/block"))


def check_cache():
    """Our dataset has other samples than the cached one had, so we can tell a hit from a miss."""
    *cached, _ = values.samples()
    others = ["computed"] * (len(cached) + 1)
    cache = CachedDataset(others, "cache", allow_pickle=True, check=False)
    assert_same([*cached, "computed"], [cache[index] for index in range(len(cache))])
    cache.dataset = None
    assert_same([*cached, "computed"], [cache[index] for index in range(len(cache))])


def test_a_cache_and_a_zarr_store_are_restored_from_the_file(incremental):
    with mcomp.scratch(1) as cluster:
        snapshot = cluster.open_snapshot(incremental.path, unsigned=True)
        snapshot.restore("cache")
        check_cache()
        snapshot.restore("zarr")
        array = zarr.open_array(mcomp.zarr.Store("zarr"), path="chunks", mode="r")
        np.testing.assert_array_equal(array[:], RAMP, strict=True)


@pytest.mark.parametrize("servers", [1, 3])
def test_a_cache_a_dataset_and_an_array_continue_to_grow(tmp_path, servers):
    with stored.resumed(JOB, tmp_path, servers) as cluster:
        check_cache()
        for number in 2, 3:
            mcomp.xarray.append("dataset", values.step(number), once=number)
        check_dataset(cluster, steps=3)
        array = cluster.attach("annotated")
        array.resize(2000, axis=0)
        assert array[[0, -1]].tolist() == [[1, 2, 3], [-7, -7, -7]]
        assert len(array.shards) == servers


def tags_in_decoders():
    """Returns the string that starts each `case` in `mcomp._objects`, as "MODULE: TAG"."""

    def tags_of(pattern):
        match pattern:
            case ast.MatchValue(ast.Constant(str(tag))):
                return [tag]
            case ast.MatchSequence([first, *_]) | ast.MatchAs(first):
                return tags_of(first)
            case ast.MatchOr(alternatives):
                return [tag for each in alternatives for tag in tags_of(each)]
        return []

    found = set()
    for path in (Path(mcomp.__file__).parent / "_objects").glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.match_case):
                found.update(f"{path.stem}: {tag}" for tag in tags_of(node.pattern))
    return found


def tags_in_object(data):
    """Returns the tags of an encoded object, like `tags_in_decoders`. `_codec` has the format."""
    length = int.from_bytes(data[8:16], "little")
    tree = json.loads(data[16 : 16 + length].decode(errors="surrogatepass"))
    found = {f"_codec: {leaf['kind']}" for leaf in tree["leaves"]}

    def visit(node, is_in_frame):
        if not isinstance(node, list):
            return
        tag, *children = node
        found.add(f"_codec: {tag}")
        if tag == "torch":
            found.add(f"_tensors: {children[0]}")
            return
        # A frame's columns and axes are lists that start with their own tag.
        if is_in_frame and tag == "list" and children and isinstance(children[0], str):
            found.add(f"_frames: {children[0]}")
        for child in children:
            visit(child, is_in_frame or tag in ("frame", "series"))

    visit(tree["value"], False)
    return found


def test_each_tag_of_the_encoding_of_objects_has_a_stored_sample(tmp_path_factory):
    sampled = set()
    for record in DATA.glob("version-*/*/written-by.txt"):
        with stored.resumed(record.parent, tmp_path_factory.mktemp("tags"), servers=1) as cluster:
            for data in map(cluster.raw.read, cluster.ls()):
                if data.startswith(b"mcomp.o1"):
                    sampled |= tags_in_object(data)
    known = tags_in_decoders()
    assert not known - sampled, "save a new job with these tags: see docs/internals/adding.md"
    # Other lists in a frame, such as the names of its levels, only look as if they had a tag.
    unknown = {tag for tag in sampled - known if not tag.startswith("_frames")}
    assert not unknown, "stored objects have these tags, so a decoder must keep them"
    assert any(tag.startswith("_frames") for tag in known)


def test_stored_files_are_never_written_again():
    """Only the files that MCOMP_TEST_UPDATE=1 writes for a later version need no checksum yet."""
    listed = {}
    for sums in DATA.glob("version-*/SHA256SUMS"):
        for digest, name in map(str.split, sums.read_text().splitlines()):
            listed[sums.parent / name] = digest
    files = {*listed, *DATA.glob("version-1/*/*")}
    for record in DATA.glob("version-*/*/written-by.txt"):
        files.update(record.parent.iterdir())
    assert {file: hashlib.sha256(file.read_bytes()).hexdigest() for file in files} == listed
