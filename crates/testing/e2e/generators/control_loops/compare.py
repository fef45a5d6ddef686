"""Differences between the two clusters: in their settled objects, and in how they got there."""

from collections.abc import Iterator
from dataclasses import dataclass

from .scenario import RolloutLimits, Step
from .summary import Fields, Summary
from .view import StepTrace

# Controllers make and remove these as they go, so their number says nothing about safety.
TRANSIENT_KINDS = ("EndpointSlice",)


@dataclass(frozen=True)
class Difference:
    #: The same for all differences of one sort, such as `field Job status.ready`.
    signature: str
    skiff: str
    stock: str


def compare_objects(skiff: Summary, stock: Summary) -> Iterator[Difference]:
    for kind, identity in sorted(skiff.keys() | stock.keys()):
        in_skiff = skiff.get((kind, identity), [])
        in_stock = stock.get((kind, identity), [])
        if len(in_skiff) != len(in_stock):
            sort = "extra" if len(in_skiff) > len(in_stock) else "missing"
            yield Difference(f"{sort} {kind}", f"{len(in_skiff)} × {identity}", f"{len(in_stock)} × {identity}")
            continue
        for skiff_fields, stock_fields in zip(_without(in_skiff, in_stock), _without(in_stock, in_skiff), strict=True):
            for path in sorted(skiff_fields.keys() | stock_fields.keys()):
                if skiff_fields.get(path) != stock_fields.get(path):
                    values = (f"{identity}: {fields.get(path)}" for fields in (skiff_fields, stock_fields))
                    yield Difference(f"field {kind} {path}", *values)


def _without(objects: list[Fields], others: list[Fields]) -> list[Fields]:
    """The objects that have no equal among the others."""
    remaining = list(objects)
    for other in others:
        if other in remaining:
            remaining.remove(other)
    return remaining


def compare_safety(step: Step, skiff: StepTrace, stock: StepTrace) -> Iterator[Difference]:
    for kind, count in skiff.deletions.items():
        if count > stock.deletions[kind] and kind not in TRANSIENT_KINDS:
            yield Difference(f"deleted {kind}", f"{count} deleted", f"{stock.deletions[kind]} deleted")
    if step.ordered and skiff.pod_operations != stock.pod_operations:
        yield Difference("order of pods", ", ".join(skiff.pod_operations), ", ".join(stock.pod_operations))
    if step.limits:
        yield from _compare_limits(step.limits, skiff, stock)


def _compare_limits(limits: RolloutLimits, skiff: StepTrace, stock: StepTrace) -> Iterator[Difference]:
    """How close a rollout comes to its limits depends on timing, so Skiff may go as far as the limit or as stock did."""
    if skiff.fewest_available < min(limits.min_available, skiff.initially_available, stock.fewest_available):
        yield Difference("too few available", str(skiff.fewest_available), str(stock.fewest_available))
    if skiff.most_active > max(limits.max_active, skiff.initially_active, stock.most_active):
        yield Difference("too many pods", str(skiff.most_active), str(stock.most_active))
