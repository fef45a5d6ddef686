"""Random CEL validation rules, and the CRD that holds them."""

from random import Random

from .documents import Json

GROUP = "generated.example.com"
STRING: Json = {"type": "string", "maxLength": 16}
PART: Json = {"type": "object", "required": ["name"], "properties": {"name": STRING, "size": {"type": "integer"}}}
SPEC: Json = {
    "type": "object",
    "required": ["name"],
    "properties": {
        "name": STRING,
        "color": {"type": "string", "enum": ["red", "blue"], "default": "red"},
        "size": {"type": "integer", "minimum": -1, "maximum": 65535, "default": 1},
        "ratio": {"type": "number"},
        "enabled": {"type": "boolean"},
        "note": {"type": "string", "nullable": True},
        "port": {"x-kubernetes-int-or-string": True},
        "since": {"type": "string", "format": "date-time"},
        "numbers": {"type": "array", "maxItems": 8, "items": {"type": "integer"}},
        "tags": {"type": "array", "maxItems": 8, "items": STRING, "x-kubernetes-list-type": "set"},
        "labels": {"type": "object", "maxProperties": 8, "additionalProperties": STRING},
        "parts": {
            "type": "array",
            "maxItems": 8,
            "items": PART,
            "x-kubernetes-list-type": "map",
            "x-kubernetes-list-map-keys": ["name"],
        },
    },
}
STATUS: Json = {"type": "object", "properties": {"size": {"type": "integer"}, "phase": STRING}}
VALID_SPEC: Json = {
    "name": "web",
    "ratio": 0.5,
    "enabled": True,
    "port": 80,
    "since": "2020-01-02T03:04:05Z",
    "numbers": [1, 2, 3],
    "tags": ["a", "b"],
    "labels": {"a": "b"},
    "parts": [{"name": "a", "size": 1}, {"name": "b"}],
}

# The lists extension (`sort`, `distinct`) is left out: 1.34 does not allow it in new expressions.
# By type: the leaves, and the productions, in which <type> stands for an expression.
GRAMMAR: dict[str, tuple[str, str]] = {
    "bool": (
        "true; self.enabled; has(self.note); has(self.labels.a); self.?note.hasValue(); self.port == 80",
        """!(<bool>); (<bool> && <bool>); (<bool> || <bool>); (<bool> ? <bool> : <bool>); (<int> < <int>);
        (<int> == <int>); (<double> >= <int>); (<string> == <string>); (<string> < <string>); (<int> in <ints>);
        (<string> in self.labels); (<strings> == <strings>); <string>.startsWith(<string>);
        <string>.contains(<string>); <string>.matches('^[a-z]+$'); <ints>.all(x, x < <int>);
        <strings>.exists(x, x == <string>); <ints>.exists_one(x, x > <int>); <ints>.isSorted();
        self.parts.all(p, !has(p.size) || p.size < <int>); self.labels.all(k, v, k != v || <bool>);
        sets.contains(<strings>, <strings>); sets.intersects(<ints>, <ints>); isIP(<string>); isCIDR(<string>);
        isURL(<string>); isQuantity(<string>); isSemver(<string>); (type(self.port) == int);
        format.dns1123Label().validate(<string>).hasValue(); (self.since + duration('1h') > self.since)""",
    ),
    "int": (
        "0; 1; -1; 9223372036854775807; self.size; oldSelf.size; self.parts.size()",
        """(<int> + <int>); (<int> - <int>); (<int> * <int>); (<int> / <int>); (<int> % <int>); size(<string>);
        <ints>.size(); <ints>[<int>]; <ints>.sum(); <ints>.max(); int(<string>); int(<double>);
        <string>.indexOf(<string>); <strings>.indexOf(<string>); (<bool> ? <int> : <int>);
        self.since.getHours('Europe/Paris'); quantity(<string>).asInteger()""",
    ),
    "double": ("0.0; 1.5; self.ratio", "(<double> * <double>); (<double> / <double>); double(<int>)"),
    "string": (
        "''; 'a'; '1'; '10.0.0.1'; self.name; self.color; oldSelf.name; self.?note.orValue('a')",
        """(<string> + <string>); string(<int>); <string>.lowerAscii(); <string>.trim(); <string>.substring(<int>);
        <string>.replace('a', 'b'); <string>.charAt(<int>); <strings>[<int>]; <strings>.join('-');
        self.labels[<string>]; <string>.find('[0-9]+'); (<bool> ? <string> : <string>);
        '%s=%d'.format([<string>, <int>])""",
    ),
    "ints": (
        "[1, 2]; self.numbers",
        "(<ints> + <ints>); <ints>.filter(x, x > <int>); <strings>.map(x, size(x)); [<int>]",
    ),
    "strings": (
        "['a']; self.tags; self.parts.map(p, p.name)",
        "<string>.split('.'); <strings>.filter(x, x != <string>); [<string>, <string>]",
    ),
}
ILL_TYPED = 0.01


def expression(random: Random, type_name: str, depth: int) -> str:
    if random.random() < ILL_TYPED:
        type_name = random.choice(list(GRAMMAR))
    leaves, productions = GRAMMAR[type_name]
    template = random.choice((productions if depth > 0 else leaves).split(";")).strip()
    for name in GRAMMAR:
        pieces = template.split(f"<{name}>")
        operands = [expression(random, name, random.randrange(depth)) for _ in pieces[1:]]
        template = pieces[0] + "".join(operand + piece for operand, piece in zip(operands, pieces[1:], strict=True))
    return template


def rule(random: Random) -> Json:
    validation = {"rule": expression(random, "bool", 3)}
    if random.random() < 0.2:
        validation["messageExpression"] = expression(random, "string", 1)
    if random.random() < 0.2:
        validation["reason"] = random.choice(["FieldValueForbidden", "FieldValueRequired", "FieldValueDuplicate"])
    if random.random() < 0.2:
        validation["fieldPath"] = random.choice([".name", ".labels['a']", ".missing"])
    return validation


def crd(plural: str, rules: list[Json]) -> Json:
    spec = SPEC | ({"x-kubernetes-validations": rules} if rules else {})
    scale = {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "subresources": {"status": {}, "scale": scale},
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec, "status": STATUS}}},
    }
    names = {"plural": plural, "singular": plural[:-1], "kind": plural[:-1].capitalize()}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{GROUP}"},
        "spec": {"group": GROUP, "scope": "Namespaced", "names": names, "versions": [version]},
    }
