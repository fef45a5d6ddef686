"""Compares the sources with the published definitions, as `files.toml` pairs them. Run it in the repository's root."""

import os
import tomllib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from google.protobuf.descriptor_pb2 import DescriptorProto

from .published import Published
from .sources import CONSTANT, Field, RustType, find_methods, find_strings, find_types

TABLE = Path(__file__).with_name("files.toml")


def fold(name: str) -> str:
    """Rust and protobuf spell the same name with different case and underscores."""
    return name.replace("_", "").lower()


class Comparison:
    def __init__(self, sources: dict[Path, str]) -> None:
        self.published = Published()
        self.types = [found for file, text in sources.items() if "prost" in text for found in find_types(file, text)]
        self.counts: Counter[str] = Counter()

        table = tomllib.loads(TABLE.read_text())
        self.entries = {file: entry for end, entry in table.items() for file in sources if file.match(end)}
        self.stale_files = [end for end in table if not any(file.match(end) for file in self.entries)]
        self.unused_names = {(file, name) for file, entry in self.entries.items() for name in entry.get("names", {})}

    def published_names(self, file: Path, name: str) -> list[str]:
        self.unused_names.discard((file, name))
        names: str = self.entries.get(file, {}).get("names", {}).get(name, name.split(".")[-1])
        return names.split()

    def find_published(self, file: Path, name: str) -> list[str]:
        """The full names of the types that `name` stands for, in any of the file's packages."""
        packages = self.entries.get(file, {}).get("packages", [])
        wanted = {f"{package}.{short}".lower() for package in packages for short in name.split()}
        return [full for full in (*self.published.messages, *self.published.enums) if full.lower() in wanted]

    def find_counterparts(self, rust: RustType) -> list[str]:
        """Empty unless each of the type's names is published."""
        found = [self.find_published(rust.file, name) for name in self.published_names(rust.file, rust.name)]
        return [full for names in found for full in names] if all(found) else []

    def find_target(self, owner: RustType, field: Field) -> RustType:
        """Imports are not followed: of several types with one name, the nearest is meant."""
        candidates = [found for found in self.types if found.name == field.target]
        if not candidates:
            raise SystemExit(f"{owner.file}: {owner.name}.{field.name}: {field.target} is not a prost type")
        return max(candidates, key=lambda found: len(os.path.commonpath([found.file, owner.file])))

    def check_field(self, owner: RustType, field: Field, message: DescriptorProto, oneof: str = "") -> Iterator[str]:
        label = f"{owner.name}.{field.name}"
        names = [fold(name) for name in self.published_names(owner.file, label)]
        theirs = next((candidate for candidate in message.field if fold(candidate.name) in names), None)
        if theirs is None:
            yield f"{label}: {field.kind} {field.numbers[0]} is not in {message.name}"
            return

        if field.numbers != [theirs.number]:
            yield f"{label}: has number {field.numbers[0]}, but {theirs.number} in {message.name}"
        if oneof and not (theirs.HasField("oneof_index") and message.oneof_decl[theirs.oneof_index].name == oneof):
            yield f"{label}: is not in the oneof {message.name}.{oneof}"

        kind, target = self.published.describe_type(theirs)
        if oneof:
            kind = kind.removesuffix(" optional")
        # An enum is an int32 on the wire. The table pairs the constants for its values.
        if field.kind not in (kind, kind.replace("enumeration", "int32")):
            yield f"{label}: is {field.kind}, but {kind} in {message.name}"
        elif target and field.kind == kind and target not in self.find_counterparts(self.find_target(owner, field)):
            yield f"{label}: holds {field.target}, but {target} in {message.name}"

    def check_message(self, rust: RustType, message: DescriptorProto) -> Iterator[str]:
        for field in rust.fields:
            if field.kind != "oneof":
                yield from self.check_field(rust, field, message)
                continue

            oneof = self.find_target(rust, field)
            if sorted(field.numbers) != sorted(member.numbers[0] for member in oneof.fields):
                yield f"{rust.name}.{field.name}: its tags are not those of {oneof.name}"
            for member in oneof.fields:
                yield from self.check_field(oneof, member, message, field.name)

    def check_value(self, label: str, number: str, enum: str, name: str) -> Iterator[str]:
        self.counts["enum values"] += 1
        theirs = {fold(key): str(value) for key, value in self.published.enums[enum].items()}.get(fold(name), "missing")
        if number != theirs:
            yield f"{label}: is {number}, but {theirs} in {enum}"

    def check_type(self, rust: RustType) -> Iterator[str]:
        self.counts.update({f"{rust.derive.lower()}s": 1, "fields": len(rust.fields)})
        # A oneof is checked with the message that holds it.
        if rust.derive == "Oneof":
            return

        counterparts = self.find_counterparts(rust)
        if not counterparts:
            yield f"{rust.name}: is not published in the file's packages"
        for full in counterparts:
            if rust.derive == "Message":
                yield from self.check_message(rust, self.published.messages[full])
            for variant, number in rust.variants.items():
                label = f"{rust.name}.{variant}"
                yield from self.check_value(label, number, full, self.published_names(rust.file, label)[0])

    def check_constant(self, file: Path, name: str, number: str) -> Iterator[str]:
        enum, _, value = self.published_names(file, name)[0].rpartition(".")
        counterparts = self.find_published(file, enum)
        if not counterparts:
            yield f"{name}: is not paired with a published enum value"
        for full in counterparts:
            yield from self.check_value(name, number, full, value)

    def check_array(self, name: str, strings: list[str], enum: str, prefix: str = "", first: int = 0) -> Iterator[str]:
        if not strings:
            yield f"{name}: is not an array of names"
        for number, string in enumerate(strings, first):
            yield from self.check_value(f"{name}.{string}", str(number), enum, prefix + string)

    def check_file(self, file: Path, text: str) -> Iterator[str]:
        for rust in self.types:
            if rust.file == file:
                yield from self.check_type(rust)
        if file in self.entries:
            for name, number in CONSTANT.findall(text):
                yield from self.check_constant(file, name, number)
            for name, pairing in self.entries[file].get("arrays", {}).items():
                yield from self.check_array(name, find_strings(text, name), **pairing)

        methods = find_methods(text)
        self.counts["method paths"] += len(methods)
        yield from (f"{method}: is not a published method" for method in methods - self.published.methods)


def main() -> None:
    sources = {file: file.read_text() for file in sorted(Path("crates").rglob("*.rs"))}
    comparison = Comparison(sources)

    problems = []
    for file, text in sources.items():
        entry = comparison.entries.get(file, {})
        if "own" in entry:
            if "#[prost(" not in text:
                problems.append(f"{file}: stale entry: the file has no messages")
            continue

        found = set(comparison.check_file(file, text))
        known = set(entry.get("known", []))
        problems += [f"{file}: {difference}" for difference in sorted(found - known)]
        problems += [f"{file}: stale exception: {difference}" for difference in sorted(known - found)]

    problems += [f"{file}: stale name: {name}" for file, name in sorted(comparison.unused_names)]
    problems += [f"{end}: stale entry: no such file" for end in comparison.stale_files]
    if problems:
        raise SystemExit("\n".join([*problems, f"Correct the source, or {os.path.relpath(TABLE)}."]))
    print("Checked", ", ".join(f"{count} {what}" for what, count in sorted(comparison.counts.items())))


main()
