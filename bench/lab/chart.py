"""The charts of the manual, which show mcomp's time as a multiple of another system's time.

`scripts/bench-lab arrays --chart FILE` draws the one for arrays. As a program, this file draws the
one for single requests, from the results of `scripts/bench/peers --json peers.json`:

    python bench/lab/chart.py peers.json docs/images/requests.svg
"""

import json
import sys
from pathlib import Path

import matplotlib
from matplotlib.figure import Figure

FASTER, SLOWER = "#1b7f5c", "#c0502c"
TICKS = {1 / 8: "1/8", 1 / 4: "1/4", 1 / 2: "1/2", 1: "same", 2: "2", 4: "4"}

# The rows of `scripts/bench-lab arrays` that the README shows, with the labels of their bars. All
# these peers work in memory too, because a win against files would say little about mcomp.
ARRAYS = {
    "step of sparse SGD / Ray": "step of sparse SGD / a Ray actor",
    "read 1,024 random rows / Redis": "read 1,024 random rows / Redis",
    "first result of a model of 100 MiB / Ray": "first use of a 100 MiB model / Ray",
    "bin 50M points into 1800 x 3600 / Dask, shuffle": "bin 50 million points / a shuffle in Dask",
    "read 1,024 ragged rows / Redis": "read 1,024 rows of varying length / Redis",
    "64 cached samples of 150 kB on the server's machine / Redis": (
        "read 64 cached 150 kB images, local server / Redis"
    ),
    "64 cached samples of 150 kB from two other machines / Redis": (
        "read 64 cached 150 kB images, remote servers / Redis"
    ),
    "write 1 MiB / Redis": "write 1 MiB / Redis",
    "step of a stencil / sockets": "step of a stencil / plain sockets",
    "Dask sum, 768 MiB / Dask's own array": "sum 768 MiB in Dask / Dask's own array",
}

# Each bar's label, its case in the JSON file, and the two systems that it compares.
REQUESTS = [
    ("read 64 bytes / Redis", "trip/get-64B", "mcomp TCP", "Redis TCP"),
    ("read 64 bytes / Redis with TLS", "trip/get-64B", "mcomp TCP", "Redis, TLS, TCP"),
    ("read 1 MiB / Redis", "trip/get-1MiB", "mcomp TCP", "Redis TCP"),
    ("read 1 MiB / Redis with TLS", "trip/get-1MiB", "mcomp TCP", "Redis, TLS, TCP"),
    ("write 1 MiB / Redis", "trip/set-1MiB", "mcomp TCP", "Redis TCP"),
    ("write 1 MiB, unencrypted / Redis", "trip/set-1MiB", "mcomp, plaintext, TCP", "Redis TCP"),
    ("64 pipelined reads / Redis", "deep/get-8B-cross", "mcomp TCP", "Redis TCP"),
    ("reads on 64 connections / memcached", "many/get-8B-64", "mcomp TCP", "memcached TCP"),
    ("save a snapshot of 1 GiB / Valkey", "snapshot/save", "mcomp", "Valkey"),
    ("restore a snapshot of 1 GiB / Valkey", "snapshot/restore", "mcomp", "Valkey"),
    ("write 4 KiB to three replicas / etcd", "replicas/set-4KiB-1", "mcomp, 3 replicas", "etcd"),
]


def draw(ratios, network, path):
    """Draws one bar for each label of `ratios`, the lowest ratio first. The suffix of `path`
    selects the format.
    """
    if not ratios:
        sys.exit("nothing to draw: the chart shows none of the measured cases")
    labels = sorted(ratios, key=ratios.get, reverse=True)
    values = [ratios[label] for label in labels]
    figure = Figure(figsize=(8, 0.9 + 0.3 * len(labels)), layout="constrained")
    axes = figure.subplots()
    colors = [FASTER if value < 1 else SLOWER for value in values]
    names = [label.replace(" / ", ", vs. ") for label in labels]
    bars = axes.barh(names, [value - 1 for value in values], left=1, height=0.65, color=colors)
    axes.bar_label(
        bars, [f"{value:.2f}" if value >= 0.1 else f"{value:.2g}" for value in values], padding=3
    )
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_xscale("log")
    axes.set_xticks(list(TICKS), TICKS.values())
    # The labels of the bars need a fixed share of the width.
    margin = max((max(*values, 1) / min(*values, 1)) ** 0.22, 1.6)
    axes.set_xlim(min(*values, 1) / margin, max(*values, 1) * margin)
    figure.supxlabel(f"mcomp's time ÷ the other's; left is faster; {network}", fontsize="medium")
    axes.minorticks_off()
    axes.tick_params(axis="y", length=0)
    axes.spines[["left", "right", "top"]].set_visible(False)
    # With these settings, an SVG file is small, and changes only with the values.
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "mcomp"}):
        figure.savefig(path, metadata={"Date": None})


def array_ratios(measured):
    """Selects and labels the README's bars. A run with `--only` or `--quick` lacks some of them."""
    return {label: measured[row] for row, label in ARRAYS.items() if row in measured}


def request_ratios(report):
    cases = {case["id"]: case for case in report["results"]}
    ratios = {}
    for label, case_id, ours, theirs in REQUESTS:
        medians = {row["system"]: row["median"] for row in cases[case_id]["rows"]}
        ratios[label] = medians[ours] / medians[theirs]
        if cases[case_id]["unit"].endswith("/s"):
            ratios[label] = 1 / ratios[label]
    return ratios


if __name__ == "__main__":
    results, image = sys.argv[1:]
    draw(request_ratios(json.loads(Path(results).read_text())), "on loopback", image)
