"""Dimension names, attributes and fill values."""

import math
import pickle
from concurrent.futures import ThreadPoolExecutor

import mcomp
import mcomp.ragged
import ml_dtypes
import numpy as np
import pytest
from mcomp import _named_bytes
from support import command

DIMS = ("time", "länge")
ATTRS = {"units": "°C", "range": [0, 2**64 - 1], "nested": {"flag": True, "none": None}}


def test_labels_follow_an_array_everywhere():
    with mcomp.scratch(2, "1MiB") as cluster:
        mcomp.create("old", (4, 1024), "i2", dims=DIMS, attrs=ATTRS, fill_value=-9, split=True)
        cluster._core.rename("old", "new")
        array = mcomp.attach("new")
        saved = mcomp.snapshot(temporary=True)
        saved.restore("new", to="restored")
        found = [array, array.shards[1].array, saved["new"], mcomp.attach("restored")]
        found.append(mcomp.put("copy", saved["new"]))
        for each in [*found, *pickle.loads(pickle.dumps(found))]:
            assert (each.dims, each.attrs, each.fill_value) == (DIMS, ATTRS, -9)
            assert (each[...] == -9).all()
            assert "dims=('time', 'länge') attrs={'units': '°C'" in repr(each)

        command("restore", saved.path)
        mcomp.reconnect()
        array = mcomp.attach("new")
        assert (array.dims, array.attrs, array.fill_value) == (DIMS, ATTRS, -9)


def test_an_array_has_no_labels_by_default(name):
    array = mcomp.create(name, 2, "U3")
    assert (array.dims, array.attrs, array.fill_value, array[0]) == (None, {}, "", "")


def test_attributes_keep_numpy_types_and_are_read_only(name):
    attrs = {"scale": np.float32(0.1), "flags": np.arange(2), "pair": (1, "a"), "gap": np.nan}
    array = mcomp.put(name, np.ones(2), dims="x", attrs=attrs)
    array.attrs["flags"][0] = 2
    with pytest.raises(TypeError):
        array.attrs["scale"] = 1
    stored = dict(array.attrs)
    assert math.isnan(stored.pop("gap"))
    assert repr(stored) == repr({"scale": np.float32(0.1), "flags": np.arange(2), "pair": [1, "a"]})
    assert array.dims == ("x",)


@pytest.mark.parametrize(
    ("dtype", "value"),
    [
        ("f4", np.nan),
        (">f8", -0.0),
        ("g", np.longdouble(1) / 4),
        ("u8", 2**64 - 1),
        ("c8", 1j),
        ("?", True),
        ("M8[ns]", np.datetime64("NaT", "ns")),
        ("U2000", "n/a"),
        ("S3", b"\0a"),
        (ml_dtypes.bfloat16, 1.5),
        (np.dtype("u1,f8", align=True), (1, 2.5)),
    ],
)
@pytest.mark.parametrize("shape", [(), (0, 2), (3, 2)])
def test_the_fill_value_is_exact(name, dtype, value, shape):
    expected = np.zeros(shape, dtype)
    expected[...] = value
    mcomp.create(name, shape, dtype, fill_value=value)
    array = mcomp.attach(name)
    assert repr(array.fill_value) == repr(np.array(value, dtype)[()])
    assert repr(array[...]) == repr(expected)


@pytest.mark.parametrize(
    ("dtype", "value"),
    [("S1", "NA"), ("u1", np.int16(-999)), ("i4", 0.5), ("?", np.nan), ("f2", 1e20)],
)
def test_a_fill_value_must_fit_its_dtype(name, dtype, value):
    with pytest.raises((ValueError, OverflowError), match="would become|out of bounds"):
        mcomp.create(name, 1, dtype, fill_value=value)
    assert mcomp.create(name, 1, dtype, fill_value=None)[0] == np.zeros((), dtype)


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"dims": ("x",)}, ValueError, "do not match shape"),
        ({"dims": "xy"}, ValueError, "do not match shape"),
        ({"dims": ("x", 1)}, TypeError, "tuple of strings"),
        ({"dims": {"x", "y"}}, TypeError, "tuple of strings"),
        ({"attrs": ["a"]}, TypeError, "pass a dict"),
        ({"attrs": {1: 2}}, TypeError, "has the key 1"),
        ({"attrs": {"a": [np.complex64(1j)]}}, TypeError, r"attrs\['a'\]\[0\]"),
        ({"attrs": {"a": np.array(["x" * 3000] + [""] * 3000)}}, ValueError, "make it a list"),
        ({"attrs": {"a": "é" * 2048}}, ValueError, "attrs needs 4104 bytes"),
        ({"attrs": {"a": "a" * 4080}, "dims": ("x" * 4080, "y")}, ValueError, "labels"),
        ({"fill_value": np.nan}, ValueError, "nan would become"),
        ({"fill_value": [1, 2]}, (ValueError, TypeError), "sequence|list"),
    ],
)
def test_invalid_labels_leave_the_old_array(name, options, error, message):
    old = mcomp.put(name, np.ones(1))
    with pytest.raises(error, match=message):
        mcomp.create(name, (2, 2), "i4", replace=True, **options)
    assert old[0] == 1


def test_an_object_takes_no_labels(name):
    with pytest.raises(ValueError, match="has no dims or attrs"):
        mcomp.put(name, {"a": 1}, attrs={"units": "K"})


@pytest.mark.parametrize(
    ("key", "text"),
    [
        ("dims", '["x","y"]'),
        ("dims", "[1]"),
        ("dims", '"x"'),
        ("attrs", "[" * 4000),
        ("attrs", "[]"),
        ("fill_value", "0102"),
        ("fill_value", "zz"),
    ],
    ids=lambda text: text[:10],
)
def test_a_forged_label_raises_but_leaves_the_elements_readable(cluster, name, key, text):
    layout = "array", '{"dtype":"|u1","itemsize":1,"shape":[1],"order":"C"}'
    _named_bytes.store(cluster._core, name, b"\7", 1, (layout, (key, text)))
    array = mcomp.attach(name)
    with pytest.raises(ValueError, match=f"invalid {key} label"):
        getattr(array, key)
    assert array[0] == 7
    assert name in repr(array)


def test_a_replacement_appears_filled_or_not_at_all(name):
    old = mcomp.create(name, 1)
    with pytest.raises(FileExistsError, match="replace=True"):
        mcomp.create(name, 1)
    mcomp.create(name, 5000, fill_value=1, replace=True)
    with pytest.raises(FileNotFoundError):
        old[0]

    def replace_and_read(value):
        mcomp.create(name, 5000, fill_value=value, replace=True)
        return np.unique(mcomp.get(name)).tolist()

    with ThreadPoolExecutor(8) as pool:
        for values in pool.map(replace_and_read, range(1, 33)):
            assert len(values) == 1
            assert values != [0]


def test_an_array_with_the_lifetime_of_a_process_can_be_filled_and_replace_another(name):
    mcomp.create(name, 1)
    with mcomp.connect() as owner:
        owner.create(name, 2, maxshape=5, fill_value=3, replace=True, lifetime="process")
        assert mcomp.get(name).tolist() == [3, 3]
    assert mcomp.ls(name) == []


def test_too_many_labels_for_one_restore_are_refused_before_anything_changes():
    with mcomp.scratch(1, "1MiB"):
        arrays = [mcomp.create(f"a/{i % 2}/{i}", 1, attrs={"a": "a" * 4000}) for i in range(18)]
        saved = mcomp.snapshot(temporary=True)
        arrays[0][0] = 1
        with pytest.raises(ValueError, match="restore fewer names"):
            saved.restore("a/")
        assert arrays[0][0] == 1
        assert len(saved.restore("a/0/") + saved.restore("a/1/")) == 18
        assert mcomp.get("a/0/0") == 0


def test_ls_describes_arrays():
    growing = '{"dtype":"<f4","maxshape":[1000,180],"order":"C"}'
    with mcomp.scratch(1, "1MiB") as cluster:
        mcomp.create("named", (2, 3), "f4", dims=("t", "\x1b[2J"), attrs=ATTRS, fill_value=1)
        for dtype in "?", "u1", "c16", "M8[s]", ">i2", "U3", "i1,i1", "bfloat16":
            mcomp.create(dtype, (), dtype)
        mcomp.create("growing", (0, 180), "f4", maxshape=(1000, 180))
        _named_bytes.store(
            cluster._core, "forged", None, 1, (("array", growing), ("dims", '["x"]'))
        )
        mcomp.create("fortran", (2, 3), "f4", order="F")
        header, *lines = command("ls").splitlines()
        _, *matches = command("ls", "fo").splitlines()
    assert [line.split()[3] for line in matches] == ["forged", "fortran"]
    assert {line.split()[3]: line[header.index("LABELS") :] for line in lines} == {
        "named": r"float32 (t: 2, \u{1b}[2J: 3)",
        "?": "bool ()",
        "u1": "uint8 ()",
        "c16": "complex128 ()",
        "M8[s]": "datetime64[s] ()",
        ">i2": ">i2 ()",
        "U3": "<U3 ()",
        "i1,i1": "record ()",
        "bfloat16": "bfloat16 ()",
        "fortran": "float32 (2, 3) order F",
        "growing": "float32 (<=1000, 180)",
        "forged": f'array={growing} dims=["x"]',
    }


def test_ls_gives_the_length_0_only_to_empty_bytes():
    with mcomp.scratch(1, "1MiB") as cluster:
        mcomp.ragged.put("documents", ["a", "bcd"])
        mcomp.create("no-columns", (5, 0), "f4")
        _named_bytes.store(cluster._core, "no-bytes", None, 0)
        header, *lines = command("ls").splitlines()
    labels = {line.split()[3]: line[header.index("LABELS") :] for line in lines}
    assert labels["documents"] == "table=ragged"
    assert labels["no-columns"] == "float32 (5, 0)"
    assert labels["no-bytes"] == "length=0"
