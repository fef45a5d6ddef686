"""Prints a table of medians and ranges from a file of figures, with one line of side, name, value and unit for each run."""

import sys
from collections import defaultdict
from pathlib import Path
from statistics import median_low


def cell(runs: dict[str, list[float]], side: str) -> str:
    """A side's result. Skiff's has its ratio to stock on as many etcd members."""
    if side not in runs:
        return "-"
    median = median_low(runs[side])
    text = f"{median:g} ({min(runs[side]):g} to {max(runs[side]):g})"
    stock = median_low(runs.get("stock-etcd3" if side.endswith("etcd3") else "stock", [0]))
    return f"{text} x{median / stock:.3g}" if stock and not side.startswith("stock") else text


def print_table(figures: str) -> None:
    lines = [line.split("\t") for line in figures.splitlines()]
    sides = list(dict.fromkeys(side for side, *_ in lines))
    results: dict[str, dict[str, list[float]]] = defaultdict(dict)
    for side, name, value, unit in lines:
        results[f"{name} [{unit}]"].setdefault(side, []).append(float(value))
    rows = [["", *sides]] + [[name, *(cell(runs, side) for side in sides)] for name, runs in results.items()]
    widths = [max(map(len, column)) for column in zip(*rows)]
    for row in rows:
        print("  ".join(text.ljust(width) for text, width in zip(row, widths)).rstrip())


print_table(Path(sys.argv[1]).read_text())
