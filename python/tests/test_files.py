"""Files and zarr keys behave like objects of an object store: one version or an error, and nothing is lost."""

import asyncio
import contextlib
import gc
import gzip
import io
import pickle
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import dask.array
import fsspec
import joblib
import mcomp
import numpy as np
import pandas as pd
import pytest
import zarr
from fsspec.caching import caches
from mcomp import _values
from mcomp.shared_memory import ShareableList, SharedMemory
from mcomp.zarr import Store
from support import command, run, wait_until
from zarr.abc.store import RangeByteRequest
from zarr.core import codec_pipeline
from zarr.core.buffer import cpu, default_buffer_prototype
from zarr.core.sync import sync


@pytest.fixture(scope="module")
def own_cluster():
    with mcomp.scratch(1, "8MiB") as cluster:
        yield cluster


@pytest.fixture
def fs(own_cluster):
    """The files of an empty cluster."""
    yield fsspec.filesystem("mcomp")
    for name in mcomp.ls():
        mcomp.remove(name)


def contents(fs):
    return {path: fs.cat_file(path).decode() for path in fs.find("")}


def in_threads(count, function):
    start = threading.Barrier(count)

    def after_start(number):
        start.wait()
        return function(number)

    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(after_start, range(count)))


def after_first_read(monkeypatch, action):
    """Runs `action` between the first read of a version and the next one."""
    read = _values.Version.read

    def interrupted(version, part):
        monkeypatch.setattr(_values.Version, "read", read)
        data = read(version, part)
        action()
        return data

    monkeypatch.setattr(_values.Version, "read", interrupted)


# Each file contains its first path. The result maps the paths afterwards to the first ones.
MOVES = [
    ("x", "x", "mcomp://x", {"x": "x"}),
    ("x", "x", "y", {"y": "x"}),
    ("x y", "x", "y", {"y": "x"}),
    ("x", "x", "d/", {"d/x": "x"}),
    ("x d/y", "x", "d", {"d/x": "x", "d/y": "d/y"}),
    ("d/x", "d/x", "d/", {"d/x": "d/x"}),
    ("d/x", "d/x", "mcomp://", {"x": "d/x"}),
    ("d/x", "d", "d/", {"d/x": "d/x"}),
    ("d/x", "d/*", "d", {"d/x": "d/x"}),
    ("d/x", "d", "d/old", {"d/old/x": "d/x"}),
    ("d/x e/y", "d", "e", {"e/d/x": "d/x", "e/y": "e/y"}),
    ("d/x d/o/x", "d/", "d/o", {"d/o/x": "d/x", "d/o/o/x": "d/o/x"}),
    ("d/x d/d/x d/d/d/x", "d/d/", "d", {"d/x": "d/d/x", "d/d/x": "d/d/d/x"}),
    ("a1 a2 b", "a*", "d/", {"d/a1": "a1", "d/a2": "a2", "b": "b"}),
    ("a b", ["a", "b"], ["b", "c"], {"b": "a", "c": "b"}),
    ("a d/x", ["a", "d"], "e", {"e/a": "a", "e/d/x": "d/x"}),
    ("d/s/y e/y", "d/*", "e/", {"e/s/y": "d/s/y", "e/y": "e/y"}),
    ("d/s/y e/y", "d/s*", "e/", {"e/s/y": "d/s/y", "e/y": "e/y"}),
    ("d/s/y", "d/**", "e", {"e/s/y": "d/s/y"}),
    ("d/s/y d/s/z", "d/*", "d", {"d/s/y": "d/s/y", "d/s/z": "d/s/z"}),
    ("d/x[1] d/x1", "d/x[1]", "e", {"e": "d/x[1]", "d/x1": "d/x1"}),
    ("d[1]/x d1/x", "d[1]", "e", {"e/x": "d[1]/x", "d1/x": "d1/x"}),
    ("x", "x", "d//x", {"d//x": "x"}),
    ("d/x d//x d//s/y", "d", "e", {"e/x": "d/x", "e//x": "d//x", "e//s/y": "d//s/y"}),
]


@pytest.mark.parametrize(("paths", "source", "target", "result"), MOVES)
def test_mv_and_cp_lose_nothing(fs, paths, source, target, result):
    before = {path: path.encode() for path in paths.split()}
    fs.pipe(before)
    fs.mv(source, target, recursive=True)
    assert contents(fs) == result
    fs.rm("", recursive=True)
    fs.pipe(before)
    fs.cp(source, target, recursive=True)
    assert contents(fs) == {path: path for path in before} | result


@pytest.mark.parametrize(
    ("source", "target", "error"),
    [
        (["d/x", "e/x"], "new/", ValueError),
        (["d/x", "e/x"], ["e/x", "d/x"], ValueError),
        ("d", "file", NotADirectoryError),
        ("missing", "file", FileNotFoundError),
        ("missing", "missing", FileNotFoundError),
    ],
)
def test_a_rejected_mv_or_cp_changes_nothing(fs, source, target, error):
    fs.pipe({path: path.encode() for path in ("d/x", "e/x", "file")})
    before = contents(fs)
    for call in (fs.mv, fs.cp):
        with pytest.raises(error):
            call(source, target, recursive=True)
    assert contents(fs) == before


def test_folders_need_recursive(fs):
    fs.pipe({"d/x": b"1", "d/s/y": b"2"})
    for call in (lambda: fs.mv("d", "e"), lambda: fs.rm("d"), lambda: fs.open("d")):
        with pytest.raises(IsADirectoryError):
            call()
    with pytest.raises(FileNotFoundError):
        fs.rm("missing")
    fs.mv("d", "e", recursive=True, maxdepth=1)
    assert contents(fs) == {"e/x": "1", "d/s/y": "2"}


def test_a_name_that_exists_is_no_pattern(fs):
    fs.pipe({"x[1]": b"literal", "x1": b"match"})
    assert fs.cat("x[1]") == b"literal"
    fs.rm("x[1]")
    assert fs.cat("x[1]") == {"x1": b"match"}


def test_no_name_is_left_out_in_silence(fs):
    for name in ("d//x", "d//s/y", "e/x/", "e/x"):
        mcomp.put(name, [1])
    assert fs.ls("d", detail=False) == ["d//s", "d//x"]
    assert fs.ls("d//s", detail=False) == ["d//s/y"]
    with pytest.warns(RuntimeWarning, match="e/x/"):
        fs.rm(["d", "e"], recursive=True)
    assert mcomp.ls() == ["e/x/"]


@pytest.mark.parametrize("shape", [(2, 3), (0, 3)])
def test_an_array_stays_an_array(fs, shape):
    array = mcomp.put("a", np.ones(shape, "f4"))
    fs.cp("a", "a")
    fs.cp("a", "copy")
    fs.mv("a", "moved")
    pickle.loads(pickle.dumps(array))[:1] = 2
    array[1:] = 2
    for name, value in (("copy", 1), ("moved", 2)):
        np.testing.assert_array_equal(mcomp.attach(name)[...], np.full(shape, value, "f4"), strict=True)


def test_one_of_several_moves_and_removals_succeeds(fs):
    def take(number):
        with contextlib.suppress(FileNotFoundError):
            fs.mv("job", f"taken/{number}") if number % 2 else fs.rm_file("job")
            return number

    for _ in range(10):
        fs.pipe("job", b"work")
        [winner] = [number for number in in_threads(8, take) if number is not None]
        assert contents(fs) == ({f"taken/{winner}": "work"} if winner % 2 else {})
        if winner % 2:
            fs.rm("taken", recursive=True)


@pytest.mark.parametrize("cache", sorted(set(filter(None, caches)) - {"parts", "all"}))
def test_an_open_file_has_one_version(fs, cache):
    fs.pipe("file", b"a" * 100_000)
    with fs.open("file", block_size=4096, cache_type=cache) as file:
        assert file.read(10) == b"a" * 10
        fs.pipe("file", b"b" * 100_000)
        for _ in range(2):
            file.seek(50_000)
            with pytest.raises(FileNotFoundError, match="replaced"):
                file.read(10)


def test_an_open_file_of_a_block_cache_has_one_version(fs, tmp_path):
    fs.pipe("file", b"a" * 100_000)
    with fsspec.filesystem("blockcache", fs=fs, cache_storage=str(tmp_path)).open("file", block_size=4096) as file:
        assert file.read(10) == b"a" * 10
        fs.pipe("file", b"b" * 100_000)
        with pytest.raises(FileNotFoundError, match="replaced"):
            file.read()


def test_the_ranges_of_one_call_have_one_version(fs, monkeypatch):
    fs.pipe("z/key", b"old")
    after_first_read(monkeypatch, lambda: fs.pipe("z/key", b"NEW"))
    first, missing, last = fs.cat_ranges(["z/key", "missing", "z/key"], [0, 0, -1], [1, 1, None])
    assert (first, type(missing), last) == (b"N", mcomp.NotFoundError, b"W")

    after_first_read(monkeypatch, lambda: fs.pipe("z/key", b"new"))
    ranges = [("key", RangeByteRequest(start, start + 1)) for start in (0, 2)]
    parts = sync(Store("z").get_partial_values(default_buffer_prototype(), ranges))
    assert [part.to_bytes() for part in parts] == [b"n", b"w"]


@pytest.mark.parametrize(
    "pipeline", [name for name in ("BatchedCodecPipeline", "FusedCodecPipeline") if hasattr(codec_pipeline, name)]
)
@pytest.mark.parametrize("location", ["start", "end"])
def test_a_shard_is_not_read_with_an_old_index(fs, monkeypatch, location, pipeline):
    shards = {"shape": (8,), "index_location": location}
    with zarr.config.set({"codec_pipeline.path": f"{codec_pipeline.__name__}.{pipeline}"}):
        array = zarr.create_array(Store("z"), shape=(8,), chunks=(2,), shards=shards, dtype="u1", compressors=None)
    array[:2] = 1
    other = fs.cat("z/c/0")
    array[:] = [0, 0, 2, 2, 0, 0, 0, 0]
    after_first_read(monkeypatch, lambda: fs.pipe("z/c/0", other))
    with pytest.raises(FileNotFoundError, match="replaced"):
        array[2:4]
    assert array[:4].tolist() == [1, 1, 0, 0]


def test_readers_by_name_get_no_error_beside_writers(fs):
    def work(number):
        for _ in range(15):
            if number % 2:
                fs.pipe("file", bytes([number]) * 50_000)
            else:
                fs.cp("file", f"copy{number}")
                assert len(set(fs.cat("file"))) == len(set(fs.cat(f"copy{number}"))) == 1

    fs.pipe("file", b"0")
    in_threads(8, work)


def test_deletes_get_no_error_beside_writers(fs):
    store, value = Store("z"), cpu.Buffer.from_bytes(b"value")
    in_threads(8, lambda number: [store.set_sync("k", value) if number % 2 else store.delete_sync("k") for _ in range(20)])


WRITERS = {
    "binary": lambda fs: fs.open("file", "wb", block_size=2),
    "append": lambda fs: fs.open("file", "ab"),
    "text": lambda fs: fs.open("file", "w"),
    "gzip": lambda fs: fs.open("file", "wb", compression="gzip"),
    "zip text": lambda fs: fs.open("file", "w", compression="zip"),
    "url": lambda fs: fsspec.open("mcomp://file", "wb"),
    "url gzip text": lambda fs: fsspec.open("mcomp://file", "w", compression="gzip"),
    "closing": lambda fs: contextlib.closing(fs.open("file", "wb", compression="gzip")),
    "own text": lambda fs: io.TextIOWrapper(fs.open("file", "wb")),
    "own gzip": lambda fs: gzip.open(fs.open("file", "wb"), "wb"),  # noqa: SIM115
}


def in_block(file, action):
    with file as opened:
        action(opened)


def in_stack(file, action):
    with contextlib.ExitStack() as stack:
        action(stack.enter_context(file))


def in_async_stack(file, action):
    async def block():
        async with contextlib.AsyncExitStack() as stack:
            action(stack.enter_context(file))

    asyncio.run(block())


@pytest.mark.parametrize("block", [in_block, in_stack, in_async_stack])
@pytest.mark.parametrize("writer", WRITERS)
def test_an_exception_keeps_the_old_file(fs, writer, block, recwarn):
    def write(divisor):
        block(WRITERS[writer](fs), lambda file: file.write("new" if "text" in writer else b"new") / divisor)

    fs.pipe("file", b"old")
    with pytest.raises(ZeroDivisionError):
        write(0)
    gc.collect(1)
    assert fs.cat("file") == b"old"
    is_guess = writer.startswith(("url", "own", "closing"))
    assert any("not stored" in str(warning.message) for warning in recwarn) == is_guess
    write(1)
    assert fs.cat("file") != b"old"


def close_after_failure(file):
    with contextlib.suppress(KeyError), contextlib.closing(file):
        raise KeyError


@pytest.mark.parametrize("action", [io.TextIOWrapper, lambda file: file.flush(force=True), close_after_failure])
def test_the_end_of_a_block_decides(fs, action):
    def write(divisor):
        with fs.open("file", "wb") as file:
            file.write(b"new")
            action(file)
            return 1 / divisor

    fs.pipe("file", b"old")
    with pytest.raises(ZeroDivisionError):
        write(0)
    assert fs.cat("file") == b"old"
    write(1)
    assert fs.cat("file") == b"new"


def test_a_generator_that_is_closed_in_its_block_warns(fs):
    def lines():
        with fs.open("file", "w") as file:
            yield file.write("half")

    generator = lines()
    next(generator)
    with pytest.warns(RuntimeWarning, match="not stored"):
        generator.close()
    assert contents(fs) == {}


@pytest.mark.filterwarnings("ignore:.*was not stored")
def test_a_failed_write_of_pandas_or_a_failed_open_keeps_the_old_file(fs):
    table = pd.DataFrame({"a": ["x", "ü"]})
    fs.pipe("file", b"old")
    for call in (
        lambda: fs.open("file", "w", encoding="utf-9"),
        lambda: fs.open("file", "w", newline="x", compression="gzip"),
        lambda: fsspec.open("mcomp://file", "w", encoding="utf-9").open(),
        lambda: table.to_csv("mcomp://file", compression={"method": "gzip", "unknown": 1}),
        lambda: table.to_csv("mcomp://file", compression="gzip", encoding="ascii"),
    ):
        with pytest.raises((LookupError, TypeError, ValueError)):
            call()
        gc.collect(1)
        assert fs.cat("file") == b"old"


@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize(("mode", "data"), [("wb", b"new"), ("w", "new")])
def test_a_dropped_file_is_stored_with_a_warning_unless_it_is_empty(fs, mode, data, compression):
    fs.pipe("file", b"old")
    with pytest.warns(RuntimeWarning, match="not stored"):
        fs.open("file", mode, compression=compression)
    assert fs.cat("file") == b"old"
    with pytest.warns(RuntimeWarning, match="may be incomplete"):
        fs.open("file", mode, compression=compression).write(data)
    assert fs.read_text("file", compression=compression) == "new"


def test_the_child_of_a_fork_stores_no_file_that_it_drops(fs):
    code = """
import fsspec, os
fs, contents = fsspec.filesystem("mcomp"), {"w": "half", "wb": b"half"}
files = {fs.open("file", mode, compression=kind): data for mode, data in contents.items() for kind in (None, "gzip")}
[file.write(data) for file, data in files.items()]
if os.fork() == 0:
    files.clear()
    os._exit(0)
os._exit(os.wait()[1])
"""
    run(sys.executable, "-c", code)
    assert contents(fs) == {}


@pytest.mark.parametrize("block", [in_block, in_stack])
def test_the_exit_of_a_program_can_complete_a_file(fs, block):
    @contextlib.contextmanager
    def job():
        log = fs.open("log", "a")
        try:
            yield log
        except KeyError:
            log.write("failed,")
        finally:
            log.close()

    class Job:
        def __enter__(self):
            self.log = fsspec.open("mcomp://log", "ab").open()

        def __exit__(self, *_):
            self.log.write(b"ended")
            self.log.close()
            return True

    for each in (job(), Job()):
        block(each, lambda _: {}["key"])
    assert contents(fs) == {"log": "failed,ended"}


def test_the_handler_of_an_exception_can_write_files(fs):
    log = fs.open("log", "w")
    with contextlib.suppress(KeyError), contextlib.ExitStack() as stack:
        stack.callback(fs.write_text, "report", "failed")
        try:
            raise KeyError
        except KeyError:
            log.write("failed")
            log.close()
            raise
    assert contents(fs) == {"log": "failed", "report": "failed"}


def test_a_transaction_stores_only_complete_files(fs):
    with contextlib.suppress(KeyError), fs.transaction:
        fs.pipe("dropped", b"1")
        raise KeyError
    with fs.transaction:
        fs.write_text("kept", "1")
        with contextlib.suppress(KeyError), fs.open("half", "wb") as file:
            file.write(b"1")
            raise KeyError
        assert contents(fs) == {}
    assert contents(fs) == {"kept": "1"}


def test_a_transaction_defers_a_copy(fs):
    mcomp.put("a", [7])
    with contextlib.suppress(KeyError), fs.transaction:
        fs.cp("a", "dropped")
        raise KeyError
    with fs.transaction:
        fs.cp("a", "kept")
        assert mcomp.ls() == ["a"]
    assert mcomp.attach("kept")[...].tolist() == [7]


def test_a_file_that_outlasts_its_transaction_is_stored_at_its_close(fs):
    fs.pipe("file", b"old")
    with fs.transaction:
        file = fs.open("file", "w")
        file.write("new")
    assert fs.cat("file") == b"old"
    file.close()
    assert fs.cat("file") == b"new"


def test_all_appends_are_kept(fs):
    def append(number):
        for line in range(5):
            with fs.open("log", "a") as file:
                file.write(f"{number}{line}\n")

    in_threads(8, append)
    assert sorted(fs.read_text("log").split()) == [f"{number}{line}" for number in range(8) for line in range(5)]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_appends_write_one_byte_order_mark(fs, encoding):
    for opener, path in ((fs.open, "log"), (fsspec.open, "mcomp://log"), (fs.open, "log")):
        with opener(path, "a", encoding=encoding) as file:
            file.write("x")
    assert fs.cat("log") == "xxx".encode(encoding)


def test_an_append_to_an_array_is_rejected(fs):
    with fs.open("a", "ab") as early:
        early.write(b"more")
        mcomp.put("a", np.ones(1, "u1"))
        for call in (early.close, lambda: fs.open("a", "ab")):
            with pytest.raises(ValueError, match="is an array"):
                call()
    assert fs.cat("a") == b"\1"


def test_files_have_no_times(fs):
    with pytest.raises(NotImplementedError, match="ukey"):
        fs.modified("file")


@pytest.mark.parametrize("compression", [None, "gzip"])
def test_only_the_first_exclusive_writer_succeeds(fs, compression):
    with fs.open("file", "xb", compression=compression) as file:
        fs.pipe("file", b"first", mode="create")
        with pytest.raises(FileExistsError):
            file.close()
    fs.touch("file", truncate=False)
    with pytest.raises(FileExistsError):
        fs.put_file(__file__, "file", mode="create")
    assert fs.cat("file") == b"first"


@pytest.mark.parametrize("cache", ["filecache", "blockcache"])
def test_caches_notice_new_contents(fs, tmp_path, cache):
    cached = fsspec.filesystem(cache, fs=fs, cache_storage=str(tmp_path), check_files=True)
    keys = []
    for data in (b"one", b"two"):
        fs.pipe("file", data)
        assert cached.cat("file") == cached.cat("file") == data
        keys += [fs.ukey("file"), fs.checksum("file")]
    assert len(set(keys)) == 4


def test_a_block_cache_reads_a_longer_file_after_it_has_forgotten_the_old_one(fs, tmp_path):
    cached = fsspec.filesystem("blockcache", fs=fs, cache_storage=str(tmp_path))
    for data in (b"old", b"longer"):
        fs.pipe("file", data)
        cached.clear_cache()
        with cached.open("file") as file:
            assert file.read() == data


def test_the_tokens_of_a_zarr_array_follow_its_values(fs):
    def tokens():
        return [dask.array.from_zarr(array).name, dask.base.tokenize(array.store), joblib.hash(array)]

    seen = []
    for value in (1, 2):
        array = zarr.create_array(Store("z"), name="a", shape=(2,), dtype="i4", overwrite=True)
        seen += tokens()
        array[:] = value
        seen += tokens()
        assert tokens() == seen[-3:]
    assert len(set(seen)) == len(seen)
    assert dask.array.from_zarr(zarr.ones(2)).sum().compute() == 2


def test_copies_of_a_file_system_are_equal(fs):
    copy = pickle.loads(pickle.dumps(fs))
    assert len({fs, copy, fs.from_json(copy.to_json())}) == 1


def test_each_holder_of_a_lock_has_its_own_file_system(own_cluster):
    systems = [fsspec.filesystem("mcomp", cluster=own_cluster)]
    for _ in range(2):
        with mcomp.lock("lock") as held:
            systems.append(fsspec.filesystem("mcomp", cluster=held))
    assert len(set(systems)) == 3


def test_a_debugger_can_look_at_a_list_whose_memory_has_ended():
    code = """
import mcomp, mcomp.shared_memory
with mcomp.scratch(1, "1MiB"):
    items = mcomp.shared_memory.ShareableList([7])
    assert "[7]" in repr(items)
    items.shm.unlink()
    print(repr(items), len(items))
"""
    assert "<not_found>" in run(sys.executable, "-c", code)


def test_pickles_keep_their_cluster_and_version(fs):
    fs.pipe("z/key", b"here")
    pickles = [pickle.dumps(each) for each in (fs, fs.open("z/key"), Store("z"), ShareableList([7], name="list"))]
    with mcomp.scratch(1, "1MiB"):
        fs.pipe("z/key", b"else")
        files, file, store, items = map(pickle.loads, pickles)
        assert files.cat("z/key") == file.read() == store.get_sync("key").to_bytes() == b"here"
        assert list(items) == [7]
        items.shm.close()
    fs.pipe("z/key", b"anew")
    with pytest.raises(FileNotFoundError, match="replaced"):
        pickle.loads(pickles[1])


class Failing:
    """A client that raises in one of its calls, before or after the call has had its effect."""

    def __init__(self, core, call, error, is_done):
        self._core, self._call, self._error, self._is_done = core, call, error, is_done

    def __getattr__(self, call):
        def fail(*arguments):
            if self._is_done:
                getattr(self._core, call)(*arguments)
            raise self._error

        return fail if call == self._call else getattr(self._core, call)


@pytest.mark.parametrize("error", [KeyboardInterrupt, mcomp.UnknownOutcomeError])
@pytest.mark.parametrize(("call", "is_done"), [("allocate", True), ("open", True), ("publish", False), ("publish", True)])
def test_a_failed_store_leaves_one_version(fs, error, call, is_done):
    fs.pipe("file", b"old")
    with pytest.raises(error):
        _values.store(Failing(fs._core, call, error, is_done), "file", b"new", 3, (), True)
    assert fs.cat("file") == (b"new" if (call, is_done) == ("publish", True) else b"old")
    wait_until(lambda: command("--json", "ls").count('"addr"') == 1)


def test_shared_memory_that_cannot_be_mapped_leaves_no_name(fs, monkeypatch):
    monkeypatch.setattr(mcomp._default, "_opened", Failing(fs._core, "open", mcomp.MapError, False))
    with pytest.raises(mcomp.MapError):
        SharedMemory(create=True, size=10)
    assert mcomp.ls() == []


def test_a_dead_server_is_no_missing_file():
    with mcomp.scratch(1, "1MiB") as cluster:
        fs = fsspec.filesystem("mcomp", cluster=mcomp.connect(cluster.config, timeout=0.2))
        command("kill", "0")
        for call in (fs.exists, fs.isfile, fs.isdir, fs.find):
            with pytest.raises((ConnectionError, TimeoutError)):
                call("file")
