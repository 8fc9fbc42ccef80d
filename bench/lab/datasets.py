"""The cases of arrays.py for xarray datasets that many workers fill."""

import itertools
import warnings

import mcomp
import numpy as np

import lab
from lab import Row, compared, typical
from relay import Relay

VARIABLES = 10


def weather(days, rows, columns):
    """These days of ten variables on a grid. Like real fields, they compress a little."""
    import xarray as xr

    noise = np.random.default_rng(0).normal(280, 10, (VARIABLES, len(days), rows, columns))
    fields = noise.round(2).astype("f4")
    return xr.Dataset(
        {f"v{at}": (("time", "lat", "lon"), field) for at, field in enumerate(fields)},
        {
            "time": np.array(days, "M8[D]").astype("M8[ns]"),
            "lat": np.linspace(-90, 90, rows),
            "lon": np.linspace(0, 359, columns),
        },
    )


def dataset_traffic(is_quick):
    """Round trips of appends to a dataset on machine 0, from machine 1."""
    lab.start_cluster("64MiB", encrypt=False)
    return lab.on(1, count_traffic).result()


def count_traffic():
    relay = Relay()
    cluster = mcomp.connect(relay.config)
    day = weather([0], 18, 36)
    mcomp.xarray.put("weather", day, maxshape={"time": 100})
    array = cluster.create("one", (0, 18, 36), "f4", maxshape=(100, 18, 36))
    keys = itertools.count()

    def ratio(title, new_key):
        ours = relay.round_trips(
            lambda: mcomp.xarray.append("weather", day, once=new_key(), cluster=cluster)
        )
        bare = relay.round_trips(lambda: array.append(day.v0.values, once=new_key()))
        details = f"dataset: {ours}; array: {bare}"
        return Row(f"{title}: round trips / Array.append", ours / bare, details, at_most=2)

    return [
        ratio("append to ten variables", lambda: False),
        ratio("the same with a key", keys.__next__),
    ]


def datasets(is_quick):
    """Machine 2 changes a dataset that is split over machines 0 and 1, and a zarr store on its own
    disk. That has zarr's default compression, and a chunk for each day of each variable.
    """
    lab.start_cluster("256MiB", servers=2)
    return lab.on(2, time_changes, *((18, 36, 1) if is_quick else (180, 360, 20))).result()


def time_changes(rows, columns, count):
    import xarray as xr

    warnings.filterwarnings("ignore", "Consolidated metadata")
    store = lab.FOLDER / "weather.zarr"
    first = weather(range(10), rows, columns)
    mcomp.xarray.put("weather", first, maxshape={"time": 40}, split=True)
    first.to_zarr(store, encoding={key: {"chunks": (1, rows, columns)} for key in first})

    days = [weather([10 + number], rows, columns) for number in range(count + 1)]
    appends = compared(
        "append a day to ten variables",
        typical(lambda number: mcomp.xarray.append("weather", days[number]), count),
        "to_zarr",
        typical(lambda number: days[number].to_zarr(store, append_dim="time"), count),
    )
    region = {"time": slice(3, 6), "lat": slice(5, rows // 2), "lon": slice(7, columns // 2)}
    part = first.isel(region) + 1
    writes = compared(
        "write an unaligned region of ten variables",
        typical(lambda _: mcomp.xarray.write("weather", part, region), count),
        "to_zarr",
        typical(lambda _: part.to_zarr(store, region=region), count),
    )
    xr.testing.assert_equal(xr.load_dataset("weather", engine="mcomp"), xr.open_zarr(store))
    return [appends, writes]


CASES = [dataset_traffic, datasets]
