"""Python, C and Rust agree about arrays: their labels, their shards, and whose turn it is."""

import ctypes
import json
import os
import random
import subprocess
from concurrent.futures import ThreadPoolExecutor
from ctypes import byref, c_char, c_char_p, c_size_t, c_uint32, c_uint64, c_void_p
from pathlib import Path

import mcomp
import numpy as np
import pytest
from mcomp._storage import _label
from numpy.testing import assert_array_equal
from support import ROOT, TIMEOUT, run

BUILT = Path(os.environ.get("MCOMP_TEST_LIBRARIES", ROOT / "target/debug"))
EXAMPLES = json.loads((ROOT / "tests/data/array-labels.json").read_text())
SPLIT = 2
MAX_DIMS = 64
DTYPES = ["bool", "int8", "uint16", "float16", "int32", "float32", "uint64", "complex128"]


def listed(kind, values):
    return None if values is None else (kind * len(values))(*values)


class C:
    """A client of the C library. Its calls raise `ValueError` with the library's message."""

    def __init__(self):
        self.library = ctypes.CDLL(BUILT / "libmcomp.so")
        self.library.mcomp_error.restype = c_char_p
        self.objects = []

    def __enter__(self):
        self.cluster = self.opens("connect", None)
        return self

    def __exit__(self, *_):
        for each in self.objects:
            self.library.mcomp_close(each)

    def call(self, function, *arguments):
        if getattr(self.library, "mcomp_" + function)(*arguments):
            raise ValueError(self.library.mcomp_error().decode())

    def opens(self, function, *arguments):
        opened = c_void_p()
        self.call(function, *arguments, byref(opened))
        self.objects.append(opened)
        return opened

    def create(self, name, dtype, order, shape, maxshape, dims, split):
        self.opens(
            "create_array",
            self.cluster,
            name.encode(),
            dtype.encode(),
            c_char(order.encode()),
            c_size_t(len(shape)),
            listed(c_uint64, shape),
            listed(c_uint64, maxshape),
            listed(c_char_p, dims and [dim.encode() for dim in dims]),
            listed(c_uint32, split),
            c_size_t(len(split)),
            SPLIT,
        )

    def describe(self, name):
        """Returns the dtype and the strides."""
        array = self.opens("open", self.cluster, name.encode())
        dtype, ndim, strides = c_char_p(), c_size_t(), (c_uint64 * MAX_DIMS)()
        self.call("describe_array", array, byref(dtype), byref(ndim), None, strides)
        return dtype.value.decode(), strides[: ndim.value]

    def span_on(self, name, server, ndim, axis):
        array = self.opens("open", self.cluster, name.encode())
        start, count = (c_uint64 * ndim)(), (c_uint64 * ndim)()
        self.call("server_patch", array, server, c_size_t(ndim), start, count)
        return [start[axis], start[axis] + count[axis]]


def rust(*commands):
    lines = "".join(json.dumps(each) + "\n" for each in commands)
    output = run(BUILT / "examples/array_peer", input=lines, timeout=TIMEOUT)
    return [json.loads(line) for line in output.splitlines()]


def forge(name, label, size):
    text = label if isinstance(label, str) else json.dumps(label)
    mcomp._default._core.allocate(size, name, [("array", text)], False)


def test_valid_labels(name):
    with C() as c:
        for example in EXAMPLES["valid"]:
            label, size = example["label"], example["size"]
            forge(name, label, max(size, 1))
            array = mcomp.attach(name)
            assert list(array.maxshape) == label.get("shape", label.get("maxshape"))
            assert (
                list((array._storage.capacity or array._storage.whole).strides)
                == example["strides"]
            )
            written = _label.new_layout(array.dtype, (), "C").label
            assert json.loads(written)["dtype"] == label["dtype"]
            if "shared_length" in label:
                with pytest.raises(FileNotFoundError, match="its dataset"):
                    len(array)
            if example["number"]:
                assert array.dtype.name == example["number"]
                assert c.describe(name) == (example["number"], example["strides"])
            else:
                with pytest.raises(ValueError, match="plain numbers"):
                    c.describe(name)
            mcomp.remove(name)

            if size > 1:
                forge(name, label, size - 1)
                for describe in mcomp.attach, c.describe:
                    with pytest.raises(ValueError, match="too few"):
                        describe(name)
                mcomp.remove(name)


@pytest.mark.parametrize(
    ("group", "c_error"), [("invalid", "invalid array label"), ("unknown_dtypes", "plain numbers")]
)
def test_invalid_labels(name, group, c_error):
    nested = {"invalid": "[" * 4000, "unknown_dtypes": nested_dtype(700)}[group]
    with C() as c:
        for label in [*EXAMPLES[group], nested]:
            forge(name, label, 16384)
            with pytest.raises(mcomp.errors.UsageError, match=f"{name}. has an invalid array"):
                mcomp.attach(name)
            with pytest.raises(ValueError, match=c_error):
                c.describe(name)
            mcomp.remove(name)


def nested_dtype(depth):
    dtype = '{"":' * depth + "1" + "}" * depth
    return f'{{"dtype":{dtype},"itemsize":8,"shape":[1],"order":"C"}}'


def random_spec(chance, servers):
    ndim = chance.randint(1, 3)
    longest = [20_000, 150, 28][ndim - 1]
    shape = [chance.randint(servers, longest) for _ in range(ndim)]
    if chance.random() < 0.1:
        shape[chance.randrange(ndim)] = 0
    grows = chance.random() < 0.4
    return {
        "dtype": chance.choice(DTYPES),
        "order": "C" if grows else chance.choice("CF"),
        "shape": [chance.randint(0, shape[0]), *shape[1:]] if grows else shape,
        "maxshape": shape if grows else None,
        "dims": chance.choice([None, ["t", 'é"\\', "\n"][:ndim]]),
        "split": chance.choice([[], chance.sample(range(servers), chance.randint(1, servers))]),
    }


def shards_of(name):
    return [[each.server, each.span.start, each.span.stop] for each in mcomp.attach(name).shards]


def check_languages_agree(specs):
    with C() as c:
        in_rust = rust(*({"shards": f"rust/{at}"} for at in range(len(specs))))
        for at, spec in enumerate(specs):
            array = mcomp.attach(f"python/{at}")
            shards = shards_of(array.name)
            for name in f"c/{at}", f"rust/{at}":
                assert (
                    mcomp.attach(name)._storage.allocation.labels
                    == array._storage.allocation.labels
                ), spec
                assert mcomp.attach(name).shape == tuple(spec["shape"])
                assert shards_of(name) == shards, spec
            assert in_rust[at] == shards, spec
            for server, *span in shards:
                assert c.span_on(f"c/{at}", server, array.ndim, array.shards[0].axis) == span


@pytest.mark.parametrize(("servers", "later"), [(2, 3), (4, 2)])
def test_an_array_is_the_same_in_each_language_and_after_a_resume(tmp_path, servers, later):
    chance = random.Random(servers)
    specs = [random_spec(chance, servers) for _ in range(20)]

    def create(name, spec, split):
        return mcomp.create(name, **(spec | {"split": split or True}))

    with mcomp.scratch(servers, "32MiB", snapshots=tmp_path):
        rust(*({"create": spec | {"name": f"rust/{at}"}} for at, spec in enumerate(specs)))
        with C() as c:
            for at, spec in enumerate(specs):
                c.create(f"c/{at}", **spec)
                create(f"python/{at}", spec, spec["split"])
        check_languages_agree(specs)

    with mcomp.scratch(later, "32MiB", resume=tmp_path):
        check_languages_agree(specs)
        split = [
            at for at in range(20) if mcomp.attach(f"python/{at}")._storage.allocation.is_split
        ]
        assert any(specs[at]["maxshape"] for at in split)
        for at in split:
            create(f"new/{at}", specs[at], True)
            assert shards_of(f"python/{at}") == shards_of(f"new/{at}"), specs[at]


@pytest.mark.parametrize("replicas", [1, 3])
def test_three_languages_append_at_once(tmp_path, replicas):
    width, count = 700, 30
    program = tmp_path / "appender"
    source = ROOT / "capi/tests/appender.c"
    run("cc", f"-I{ROOT}/capi/include", source, f"-L{BUILT}", "-lmcomp", "-o", program)
    (tmp_path / "libmcomp.so.1").symlink_to(BUILT / "libmcomp.so")

    def in_python(values):
        return [array.append(np.full((2, width), value)).start for value in values]

    def in_c(values):
        numbers = " ".join(map(str, values))
        env = os.environ | {"LD_LIBRARY_PATH": str(tmp_path)}
        return list(map(int, run(program, "log", input=numbers, env=env, timeout=TIMEOUT).split()))

    def in_rust(values):
        return rust(*({"append": ["log", [value] * 2 * width]} for value in values))

    appenders = [in_python, in_c, in_rust] * 2
    rows = 2 * count * len(appenders)
    with mcomp.scratch(3, "4MiB", replicas=replicas), ThreadPoolExecutor(6) as pool:
        array = mcomp.create(
            "log", (0, width), "i8", maxshape=(rows + 1, width), fill_value=-7, split=True
        )
        values = [range(at * count, (at + 1) * count) for at in range(len(appenders))]
        starts = [pool.submit(append, own) for append, own in zip(appenders, values, strict=True)]
        expected = np.full((rows + 1, width), -7)
        for own, future in zip(values, starts, strict=True):
            for value, start in zip(own, future.result(), strict=True):
                expected[start : start + 2] = value
        # Rust takes the fill value from the label that Python has written.
        rust({"resize": ["log", rows + 1]})
        assert_array_equal(array, expected)
        assert (expected[:-1] >= 0).all()


def test_python_reads_the_snapshot_of_the_rust_example(tmp_path):
    file = ROOT / "Cargo.lock"
    data = np.fromfile(file, "u1").astype("i8")
    expected = np.bincount(256 * data[:-1] + data[1:], minlength=1 << 16).reshape(256, 256)
    with mcomp.scratch(3, resume=tmp_path / "saved"):
        path = run(BUILT / "examples/pairs", file, timeout=TIMEOUT)
        assert len(mcomp.attach("pairs").shards) == 3
        assert_array_equal(mcomp.open_snapshot(path)["pairs"][...], expected)


def test_python_reads_the_array_of_the_rust_page():
    page = (ROOT / "docs/reference/rust.md").read_text()
    line = "python -c 'import mcomp; print(mcomp.attach(\"grid\")[...])'"
    with mcomp.scratch(1, "1MiB"):
        in_rust = run(BUILT / "examples/grid", timeout=TIMEOUT)
        in_python = subprocess.check_output(line, shell=True, text=True, timeout=TIMEOUT)
    assert f"$ cargo run --quiet\n{in_rust}\n$ {line}\n{in_python}```" in page
