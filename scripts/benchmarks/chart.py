"""Prints the chart of the benchmarks page as SVG, from the directory of tables that scripts/bench-stock has written."""

import re
import sys
from pathlib import Path
from typing import NamedTuple


class Bar(NamedTuple):
    label: str
    part: str
    figure: str
    side: str = "skiff"
    upstream: str = "stock"


BARS = [
    Bar("Whole machine: CPU per pod started", "machine", "whole node: CPU per pod start", "all", "stock-all"),
    Bar("Whole machine: memory without pods", "machine", "whole node: idle memory", "all", "stock-all"),
    Bar("Whole machine: memory with 110 pods", "machine", "whole node: memory at rest", "all", "stock-all"),
    Bar("Whole machine: CPU when idle", "idle", "cpu"),
    Bar("Control plane: CPU per pod rolled", "fleet", "fleet: roll-cpu"),
    Bar("Control plane: CPU per pod deployed", "fleet", "fleet: deploy-cpu"),
    Bar("Control plane: memory with 1,000 pods", "fleet", "fleet: peak-memory"),
    Bar("Custom resources: CPU", "operators", "operators, synthetic CRDs: total-cpu"),
    Bar("Custom resources: memory", "operators", "operators, synthetic CRDs: peak-memory"),
]

LABEL_WIDTH = 280
STOCK_WIDTH = 420
ROW_HEIGHT = 28
BAR_HEIGHT = 20
MARGIN = 12


def share_of_stock(directory: Path, bar: Bar) -> float:
    """The ratio of the medians, with which the cells of summary.py begin."""
    rows = [re.split(r" {2,}", line) for line in (directory / f"{bar.part}.txt").read_text().splitlines()]
    sides = next(row for row in rows if row[0] == "")
    for row in rows:
        if row[0].startswith(f"{bar.figure} ["):
            cells = dict(zip(sides, row))
            return float(cells[bar.side].split()[0]) / float(cells[bar.upstream].split()[0])
    raise SystemExit(f"chart: {bar.part}.txt has no figure {bar.figure!r}")


def draw_bar(top: int, label: str, share: float) -> str:
    width = share * STOCK_WIDTH
    baseline = top + BAR_HEIGHT - 5
    fraction = f"1/{1 / share:.1f}" if share > 0.1 else f"1/{1 / share:.0f}"
    return (
        f'<text x="{LABEL_WIDTH - MARGIN}" y="{baseline}" text-anchor="end">{label}</text>'
        f'<rect x="{LABEL_WIDTH}" y="{top}" width="{STOCK_WIDTH}" height="{BAR_HEIGHT}" fill="#e2e5e9"/>'
        f'<rect x="{LABEL_WIDTH}" y="{top}" width="{width:.1f}" height="{BAR_HEIGHT}" fill="#1c63b7"/>'
        f'<text x="{LABEL_WIDTH + width + 6:.1f}" y="{baseline}" font-weight="bold">{fraction}</text>'
    )


def print_chart(directory: Path) -> None:
    width = LABEL_WIDTH + STOCK_WIDTH + MARGIN
    height = (len(BARS) + 1) * ROW_HEIGHT + MARGIN
    print(f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}"')
    print('  font-family="sans-serif" font-size="13" fill="#1b1f24">')

    # The page may be dark.
    print(f'<rect width="{width}" height="{height}" fill="#fff"/>')
    print(f'<text x="{LABEL_WIDTH}" y="{BAR_HEIGHT}" fill="#1c63b7" font-weight="bold">Skiff</text>')
    print(f'<text x="{LABEL_WIDTH + STOCK_WIDTH}" y="{BAR_HEIGHT}" text-anchor="end">Upstream Kubernetes 1.34: the whole bar</text>')

    for row, bar in enumerate(BARS, start=1):
        print(draw_bar(row * ROW_HEIGHT + 4, bar.label, share_of_stock(directory, bar)))
    print("</svg>")


print_chart(Path(sys.argv[1]))
