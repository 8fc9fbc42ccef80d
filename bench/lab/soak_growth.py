"""How the soak (soak.py) measures resources, and decides whether they grow.

A *sample* maps the name of each process or folder to its figures. We divide a series of samples
into three parts. A figure is *level* if its median in the last part is at most its maximum in the
first part, plus an allowance.
"""

import os
import statistics
from pathlib import Path

ALLOWANCES = {"KiB": 2048, "descriptors": 3, "threads": 3}
"""KiB are anonymous memory for a process, and used space for a folder."""


def measure_process(pid):
    """Returns the pid and the figures of a process, or None if it has ended."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
        descriptors = os.listdir(f"/proc/{pid}/fd")
    except (FileNotFoundError, ProcessLookupError):
        return None
    status = {line.split(":")[0]: line.split()[1:] for line in lines}
    if "RssAnon" not in status:
        return None
    return {
        "pid": pid,
        "KiB": int(status["RssAnon"][0]) + int(status["VmSwap"][0]),
        "descriptors": len(descriptors),
        "threads": int(status["Threads"][0]),
    }


def judge(samples, survivors, allowances=ALLOWANCES):
    """Returns a table of the samples, and a list of what is wrong with them.
    `survivors` names the processes that must have lived through all of them.
    """
    third = len(samples) // 3
    table = [f"{'':16}{'pids':>5}" + "".join(f"{figure:>20}" for figure in allowances)]
    problems = []
    for name in survivors:
        pids = {sample.get(name, {}).get("pid") for sample in samples}
        if len(pids) > 1 or None in pids:
            problems.append(f"{name} has ended during the measurements")
    for name in sorted(set().union(*samples)):
        first = [sample[name] for sample in samples[:third] if name in sample]
        last = [sample[name] for sample in samples[-third:] if name in sample]
        if not first or not last:
            continue
        pids = {sample[name]["pid"] for sample in samples if name in sample}
        line = f"{name:16}{len(pids):5}"
        for figure, allowance in allowances.items():
            if figure not in first[0]:
                line += " " * 20
            else:
                before = max(figures[figure] for figures in first)
                after = statistics.median_low(figures[figure] for figures in last)
                line += f"{before:,} -> {after:,}".rjust(20)
                is_judged = figure != "KiB" or len(pids) == 1
                if is_judged and after > before + allowance:
                    problems.append(f"{name} has grown from {before:,} to {after:,} {figure}")
        table.append(line.rstrip())
    return table, problems
