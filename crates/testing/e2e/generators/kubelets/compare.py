"""The differences between two views, and the list of known ones."""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import zip_longest
from pathlib import Path

from .view import CallView, Fields, View

#: Keys that a signature leaves out: the names of containers, variables, mounts and files.
ITEM_KEY = re.compile(r"(?<!conditions)\[[^\]]*\]")


@dataclass(frozen=True)
class Difference:
    #: The same for all differences of one sort, such as `CreateContainer config.working_dir`.
    signature: str
    skiff: str
    stock: str


class KnownDifferences:
    """The indented lines of known.txt. `*` stands for any text, and a line matches in any situation unless it names one."""

    def __init__(self) -> None:
        lines = (Path(__file__).parent / "known.txt").read_text().splitlines()
        self._patterns = [line.strip() for line in lines if line.startswith("  ")]
        self._matches: dict[str, str | None] = {}

    def match(self, signature: str) -> str | None:
        if signature not in self._matches:
            situations, _, subject = signature.rpartition(": ")
            texts = [subject, *(f"{situation}: {subject}" for situation in situations.split(", "))]
            matching = (line for line in self._patterns if any(fnmatchcase(text, line.replace("[", "[[]")) for text in texts))
            self._matches[signature] = next(matching, None)
        return self._matches[signature]


def compare_fields(prefix: str, skiff: Fields, stock: Fields) -> Iterator[Difference]:
    for path in sorted(skiff.keys() | stock.keys()):
        if skiff.get(path) != stock.get(path):
            signature = prefix + ITEM_KEY.sub("", path).strip()
            yield Difference(signature, f"{path} = {skiff.get(path)!r}", f"{path} = {stock.get(path)!r}")


def _compare_calls(skiff: list[CallView], stock: list[CallView]) -> Iterator[Difference]:
    for ours, theirs in zip_longest(skiff, stock):
        if ours is None or theirs is None or ours.label != theirs.label:
            skiff_operation, stock_operation = (call.operation if call else "nothing" for call in (ours, theirs))
            orders = (", ".join(call.label for call in calls) for calls in (skiff, stock))
            yield Difference(f"order {skiff_operation} instead of {stock_operation}", *orders)
            break
    stock_by_label = {call.label: call for call in reversed(stock)}
    for call in skiff:
        if counterpart := stock_by_label.pop(call.label, None):
            yield from compare_fields(f"{call.operation} ", call.fields, counterpart.fields)


def compare_views(situations: list[str], skiff: View, stock: View) -> list[Difference]:
    shared_reasons = skiff.waiting_messages.keys() & stock.waiting_messages.keys()
    messages = ({reason: view.waiting_messages[reason] for reason in shared_reasons} for view in (skiff, stock))
    differences = [
        *_compare_calls(skiff.calls, stock.calls),
        *compare_fields("", skiff.state, stock.state),
        *compare_fields("message ", *messages),
    ]
    for probe in sorted(skiff.probes.keys() & stock.probes.keys()):
        differences += compare_fields(f"probe {ITEM_KEY.sub('', probe)} ", skiff.probes[probe], stock.probes[probe])
    prefix = f"{', '.join(situations)}: " if situations else ""
    return [Difference(prefix + difference.signature, difference.skiff, difference.stock) for difference in differences]
