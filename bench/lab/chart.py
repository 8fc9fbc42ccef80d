"""The chart of README.md: the time of mcomp as a multiple of that of other systems."""

import matplotlib
from matplotlib.figure import Figure

FASTER, SLOWER = "#1b7f5c", "#c0502c"
TICKS = {1 / 8: "1/8", 1 / 4: "1/4", 1 / 2: "1/2", 1: "same", 2: "2", 4: "4"}


def draw(ratios, round_trip_us, path):
    """Draws one bar for each label of `ratios`, the lowest ratio first. The suffix of `path`
    selects the format.
    """
    labels = sorted(ratios, key=ratios.get, reverse=True)
    values = [ratios[label] for label in labels]
    figure = Figure(figsize=(8, 0.9 + 0.3 * len(labels)), layout="constrained")
    axes = figure.subplots()
    colors = [FASTER if value < 1 else SLOWER for value in values]
    bars = axes.barh(labels, [value - 1 for value in values], left=1, height=0.65, color=colors)
    axes.bar_label(bars, [f"{value:.2f}" for value in values], padding=3)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_xscale("log")
    axes.set_xticks(list(TICKS), TICKS.values())
    axes.set_xlim(min(*values, 1) / 1.6, max(*values, 1) * 1.6)
    axes.set_xlabel(f"time of mcomp ÷ time of the other; {round_trip_us} µs for a round trip")
    axes.minorticks_off()
    axes.tick_params(axis="y", length=0)
    axes.spines[["left", "right", "top"]].set_visible(False)
    # With these settings, an SVG file is small, and changes only with the values.
    with matplotlib.rc_context({"svg.fonttype": "none", "svg.hashsalt": "mcomp"}):
        figure.savefig(path, metadata={"Date": None})
