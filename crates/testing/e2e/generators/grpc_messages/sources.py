"""Finds prost types, integer constants and gRPC paths in Rust sources, as rustfmt formats them."""

import re
from dataclasses import dataclass
from pathlib import Path

TYPE = re.compile(
    r"^( *)#\[derive\([^)]*\b(Message|Oneof)\b.*?^ *(?:pub\S* )?(?:struct|enum) (\w+)( \{\}|;|.*?^\1\})",
    re.DOTALL | re.MULTILINE,
)
FIELD = re.compile(r'#\[prost\((.*), tags? = "([\d, ]+)"\)\]\n(?:\s*(?://|#\[).*\n)*\s*(?:pub\S* )?(?:r#)?(\w+)[:(].*?(\w+)\W*\n')
ENUM = re.compile(r"^( *)(?:pub\S* )?enum (\w+) \{\n(.*?)^\1\}", re.DOTALL | re.MULTILINE)
VARIANT = re.compile(r"^ *(\w+) = (.+),", re.MULTILINE)
CONSTANT = re.compile(r"const (\w+): i32 = (.+);")
METHOD = re.compile(r'"(/(?:[a-z]\w*\.)+[A-Z]\w+/\w+)"')
#: A macro that puts the service before a method's name.
METHOD_MACRO = re.compile(r'macro_rules! (\w+) \{\n.*\n *concat!\("(/[\w.]+/)"')


@dataclass
class Field:
    name: str
    #: Several for a oneof.
    numbers: list[int]
    #: Such as `string repeated` or `map string message`.
    kind: str
    #: The Rust message, enum or oneof that it holds, if it holds one.
    target: str


@dataclass
class RustType:
    file: Path
    #: `Message`, `Oneof` or `Enumeration`.
    derive: str
    name: str
    fields: list[Field]
    variants: dict[str, str]


def parse_field(attribute: str, numbers: str, name: str, rust_type: str) -> Field:
    if named := re.search(r'(?:enumeration|oneof) = "(\w+)"', attribute):
        rust_type = named[1]

    # These choose the Rust type, and make no difference on the wire.
    kind = re.sub(r' = "\w+"|(?<=message), optional|btree_|hash_', "", attribute)
    return Field(name, [int(number) for number in numbers.split(",")], " ".join(re.findall(r"\w+", kind)), rust_type)


def find_types(file: Path, text: str) -> list[RustType]:
    types = []
    for _, derive, name, body in TYPE.findall(text):
        fields = [parse_field(*parts) for parts in FIELD.findall(body)]
        types.append(RustType(file, derive, name, fields, {}))

    # An enum with numbers counts even without prost's derive, since it can be cast to an int32 field.
    for _, name, body in ENUM.findall(text):
        if variants := dict(VARIANT.findall(body)):
            types.append(RustType(file, "Enumeration", name, [], variants))

    attributes = text.count("#[prost(") - text.count("#[prost(skip_debug)]")
    if attributes != sum(len(found.fields) for found in types):
        raise SystemExit(f"{file}: a #[prost] attribute has a form that {__file__} cannot read")
    return types


def find_strings(text: str, constant: str) -> list[str]:
    """The strings in a constant array."""
    array = re.search(rf"const {constant}: .*? = \[(.*?)\];", text, re.DOTALL)
    return re.findall(r'"(\w+)"', array[1]) if array else []


def find_methods(text: str) -> set[str]:
    methods = set(METHOD.findall(text))
    for macro, service in METHOD_MACRO.findall(text):
        methods.update(service + name for name in re.findall(rf'\b{macro}!\("(\w+)"\)', text))
    return methods
