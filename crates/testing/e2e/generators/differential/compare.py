"""Compares two responses, and gives each difference a signature that is the same wherever its cause recurs."""

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass

from .client import Response
from .documents import Edit, Json, Location, edited, lookup

# Values that each server chooses for itself. Generated times are in 2020, and fixed addresses in 10.43.7.0/24.
CHOSEN_BY_SERVER = [
    (re.compile(pattern), placeholder)
    for pattern, placeholder in [
        (r"\b(?!2020|0001)\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z", "TIME"),
        (r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "UID"),
        (r"\b10\.43\.\d+\.\d+", "CLUSTER-IP"),
        (r"kube-api-access-[a-z0-9]{5}", "kube-api-access-SUFFIX"),
        (r"\b3[0-2]\d{3}\b", "30000"),
        (r"X509SHA256=\w+", "CREDENTIAL"),
    ]
]
# Messages that upstream reworded after the stock server's version, as they were then.
REWORDED = [
    (re.compile(pattern), old)
    for pattern, old in [
        (r"(must be no more than \d+) bytes", r"\1 characters"),
        (r"a valid label key must consist", "a qualified name must consist"),
        (r"when pod `restartPolicy` is", "when `restartPolicy` is"),
        (r"^scheduling\.tolerations(?=\[\d+\]\.)", "scheduling.tolerations.tolerations"),
    ]
]
# Controllers inside the API server write the status of these kinds at any time.
ASYNCHRONOUS_STATUS = {"APIService", "CustomResourceDefinition", "FlowSchema", "ValidatingAdmissionPolicy"}
# Fields that differ in every object of a kind because upstream changed after 1.34. Comparing them would end each
# sequence at its first request. `fieldN` is a protobuf field that the stock server's descriptors lack.
SKEWED_FIELDS: dict[str, list[Location]] = {
    "CSIDriver": [("spec", "preventPodSchedulingIfMissing"), ("spec", "field11")],
    "CSINode": [("status",), ("field3",)],
    "HorizontalPodAutoscaler": [("metadata", "generation")],
}
# Internal errors of the stock server whose cause is the same in every kind. A panic has no message, and is listed by kind.
STOCK_FAILURES = [
    (re.compile(pattern), cause)
    for pattern, cause in [
        (r"^map: map\[.*\] does not contain declared merge key: \w+$", "a patched list item without its merge key"),
        (r"^merging an object in json but data type is not struct, instead is: map$", "a patched list inside a map"),
        (
            r"^failed to create manager for existing fields: .* an element that omits all key fields",
            "a stored list item without its key",
        ),
    ]
]
POD_TEMPLATE = re.compile(r"^(spec\.jobTemplate\.)?(spec\.)?template\.(?=spec\b)")
SHOWN_VALUE = re.compile(r"(Invalid|Unsupported|Duplicate) value: ")
# Go prints a list or map that was sent empty as such, and an absent one as null. Skiff's normal form has only absent ones.
EMPTY_VALUE = re.compile(r"value: (\[\]|\{\}):")
# In 1.34, a failed CEL rule shows the type in place of the value. Type errors and evaluation errors still do.
TYPE_OF_FAILED_RULE = re.compile(
    r'^(\S+ (?:Invalid|Duplicate) value): "object"(?!.*(?: in body | evaluating rule: | for rule: ))'
)
UNSUPPORTED_WARNING = re.compile(r"not supported by Skiff: |has no effect in Skiff: ")
POD_LEVEL_RESIZE = "[]: Forbidden: pods with pod-level resources cannot be resized"
DRA_KINDS = {"DeviceClass", "ResourceClaim", "ResourceClaimTemplate", "ResourceSlice"}
# After 1.34, these errors end the validation of their field in those kinds.
FINAL_ERROR = re.compile(r"^spec: .*field is immutable$|^\S+ Too many: |`firstAvailable` is required, but multiple")
MAX_SIGNATURE_LENGTH = 150
MISSING = "(absent)"


@dataclass(frozen=True)
class Difference:
    """The signature starts with one of: refused, stored, accepted, code, error, warning, owner."""

    signature: str
    skiff: str
    stock: str

    @property
    def diverges(self) -> bool:
        """Whether the servers now hold different objects, so that later requests would only repeat this."""
        return self.signature.startswith(("refused", "stored", "accepted", "owner"))


def masked(text: str) -> str:
    for pattern, placeholder in CHOSEN_BY_SERVER:
        text = pattern.sub(placeholder, text)
    return text


def signature(category: str, kind: str, text: str) -> str:
    """Drops indices, keys and values. A pod template counts as a Pod, and every container list as `containers`."""
    if POD_TEMPLATE.match(text):
        kind, text = "Pod", POD_TEMPLATE.sub("", text)
    elif re.match(r"metadata\.(?!name|generat)", text) and category in ("refused", "accepted", "error"):
        kind = "ObjectMeta"
    text = re.sub(r"^spec\.initContainers", "spec.containers", text)
    text = re.sub(
        r"^(spec\.versions\[\d*\]\.schema|spec\.validation)\.openAPIV3Schema(\.(properties\[.*?\]|items|"
        r"additionalProperties))*",
        "SCHEMA",
        text,
    )
    text = re.sub(r" \((e\.g\.|regex used).*", "", text)
    text = re.sub(r'"(\\.|[^"\\])*"', "S", text)
    text = re.sub(r"(compilation failed|must consist of|has invalid value|by factor of).*", r"\1", text)
    text = re.sub(r"(one step|a given step) .*", r"\1", text)
    text = re.sub(r"\[[^\[\]]*\]", "[]", text)
    text = re.sub(r"(?<![\w.])-?\d+(\.\d+)?\b", "N", text)
    text = re.sub(r"value: (S|N|\{\}|\[\]|null|true|false)", "value", text)
    text = re.sub(r"S(, S)+", "S", re.sub(r"\bgen\d+\w*", "NAME", text, flags=re.IGNORECASE))
    return f"{category} {kind} {text}"[:MAX_SIGNATURE_LENGTH].rstrip()


def without_structure(error: str) -> str:
    """The first line, without a struct value: upstream prints its internal Go types and diffs of them.

    The error of a patch shows the patched object as a string, with each server's own order of fields and revision.
    """
    error = error.split("\n")[0]
    shown = SHOWN_VALUE.search(error)
    starts = ('"{',) if error.startswith("patch: ") else ("{", "[{")
    if not shown or not error.startswith(starts, shown.end()):
        return error
    try:
        _, end = json.JSONDecoder().raw_decode(error, shown.end())
    except ValueError:
        return error
    return error[: shown.end()] + "{}" + error[end:]


def errors(response: Response) -> set[str]:
    """A set, because upstream's order comes from Go maps, and its message leaves out repeated errors."""
    if response.ok:
        return set()
    causes = (response.body.get("details") or {}).get("causes") or []
    texts = [f"{cause.get('field', '')}: {cause.get('message', '')}" for cause in causes]
    # After it has reported an invalid address, upstream fails to find out the address's family too.
    texts = [text for text in texts if not re.search(r"Internal error: .*dual stack with error", text)]
    texts = texts or [response.body.get("message", "")]
    for pattern, old in REWORDED:
        texts = [pattern.sub(old, text) for text in texts]
    return {EMPTY_VALUE.sub("value: null:", masked(without_structure(text))) for text in texts}


def without_rule_types(kind: str, stock_texts: set[str]) -> set[str]:
    """The stock server's messages, with those of failed CEL rules as later versions word them."""
    if kind != "CustomResource":
        return stock_texts
    return {TYPE_OF_FAILED_RULE.sub(r"\1", text) for text in stock_texts}


def compare(kind: str, skiff: Response, stock: Response) -> list[Difference]:
    ours, theirs = errors(skiff), without_rule_types(kind, errors(stock))
    if skiff.ok and stock.code == 500:
        for pattern, cause in STOCK_FAILURES:
            if pattern.search(message := stock.body.get("message", "")):
                return [Difference(f"accepted the stock server fails on {cause}", str(skiff.code), f"500 {message}")]
    if skiff.ok != stock.ok:
        category = "accepted" if skiff.ok else "refused"
        return [
            Difference(
                signature(category, kind, error), f"{skiff.code} {error * stock.ok}", f"{stock.code} {error * skiff.ok}"
            )
            for error in sorted(ours | theirs)
        ]
    if theirs == {POD_LEVEL_RESIZE} and skiff.code == stock.code:
        # The stock server checks nothing else, so none of Skiff's errors has a counterpart.
        return [Difference(f"error- {kind} {POD_LEVEL_RESIZE}", str(sorted(ours)), POD_LEVEL_RESIZE)]
    if skiff.code != stock.code:
        reason = min(theirs, default="")
        text = signature("code", kind, reason) + f" ({skiff.code} for {stock.code})"
        if stock.code in (0, 500) and 400 <= skiff.code < 500:
            text = "code a client error where the stock server fails"
        return [Difference(text, f"{skiff.code} {sorted(ours)}", f"{stock.code} {sorted(theirs)}")]
    if ours != theirs and names_one_undeclared_field(skiff, stock):
        text = "error~ the stock server names one of several undeclared fields"
        return [Difference(text, skiff.body["message"], stock.body["message"])]
    nested = below_final_errors(ours, theirs) if kind in DRA_KINDS else set()
    differences = list(compare_texts("error", kind, ours, theirs - nested))
    differences += [Difference("error- inside a DRA field that is refused whole", MISSING, text) for text in sorted(nested)]
    if skiff.ok:
        differences += compare_objects(kind, skiff.body, stock.body)
    our_warnings, their_warnings = (set(map(masked, response.warnings)) for response in (skiff, stock))
    their_warnings = without_rule_types(kind, their_warnings)
    unsupported = set(filter(UNSUPPORTED_WARNING.search, our_warnings))
    differences += [Difference("warning+ a field or kind has no effect", text, MISSING) for text in sorted(unsupported)]
    return [*differences, *compare_texts("warning", kind, our_warnings - unsupported, their_warnings)]


def below_final_errors(ours: set[str], theirs: set[str]) -> set[str]:
    """The errors that only the stock server has, inside a field for which both have a final error."""
    fields = [text.partition(": ")[0] for text in ours & theirs if FINAL_ERROR.search(text)]
    prefixes = tuple(field + separator for field in fields for separator in ".[")
    return {text for text in theirs - ours if text.startswith(prefixes)}


def names_one_undeclared_field(skiff: Response, stock: Response) -> bool:
    """Whether the stock server's only error for an apply is one of Skiff's, all of which are about undeclared fields."""
    lines = skiff.body.get("message", "").split("\n  ")[1:]
    is_undeclared = all(line.endswith(": field not declared in schema") for line in lines)
    return is_undeclared and stock.body.get("message", "").partition("): ")[2] in lines


def compare_texts(category: str, kind: str, ours: set[str], theirs: set[str]) -> Iterator[Difference]:
    extra = {signature(category, kind, text): text for text in sorted(ours - theirs)}
    missing = {signature(category, kind, text): text for text in sorted(theirs - ours)}
    for key in sorted(extra.keys() | missing.keys()):
        mark = "~" if key in extra and key in missing else "+" if key in extra else "-"
        yield Difference(key.replace(" ", f"{mark} ", 1), extra.get(key, MISSING), missing.get(key, MISSING))


def compare_objects(kind: str, skiff: Json, stock: Json) -> list[Difference]:
    if is_blank(stock) and not is_blank(skiff):
        return [Difference("stored the stock server returns a blank object", json.dumps(skiff), json.dumps(stock))]
    if kind == "TokenReview" and is_anonymous(stock) and not lookup(skiff, ("status", "authenticated")):
        return [Difference("stored the stock server authenticates a token as anonymous", MISSING, json.dumps(stock))]
    if has_hidden_traffic_policy(stock) and not has_hidden_traffic_policy(skiff):
        return [Difference("stored the stock server shows a field that it hides elsewhere", MISSING, json.dumps(stock))]
    if skiff.get("kind") != stock.get("kind"):
        return [Difference(signature("stored", kind, "kind"), str(skiff.get("kind")), str(stock.get("kind")))]
    (ours, our_owners), (theirs, their_owners) = comparable(kind, skiff), comparable(kind, stock)
    differences = [
        Difference(signature("stored", kind, path), json.dumps(left), json.dumps(right))
        for path, left, right in unequal(ours, theirs, "")
    ]
    if differences:
        return differences
    if our_owners and not their_owners:
        return [Difference("owner the stock server has no managedFields", str(sorted(our_owners)), MISSING)]
    if repeated := repeated_managers(stock) - repeated_managers(skiff):
        return [Difference("owner the stock server has two entries for one manager", MISSING, str(sorted(repeated)))]
    only = {path: MISSING for _, path in our_owners ^ their_owners}
    return [
        Difference(
            signature("owner", kind, path),
            str(sorted(manager for manager, owned in our_owners if owned == path)),
            str(sorted(manager for manager, owned in their_owners if owned == path)),
        )
        for path in sorted(only)
        if not any(path.startswith((f"{other}.", f"{other}[")) for other in only)
    ]


def repeated_managers(document: Json) -> set[tuple[str, ...]]:
    entries = lookup(document, ("metadata", "managedFields")) or []
    keys = [tuple(entry.get(key, "") for key in ("manager", "operation", "apiVersion", "subresource")) for entry in entries]
    return {key for key in keys if keys.count(key) > 1}


def has_hidden_traffic_policy(service: Json) -> bool:
    return lookup(service, ("spec", "type")) == "ExternalName" and "internalTrafficPolicy" in service["spec"]


def is_anonymous(review: Json) -> bool:
    return bool(lookup(review, ("status", "user", "username")) == "system:anonymous")


def is_blank(document: Json) -> bool:
    """Whether an object has no metadata. That is normal for a Status and for reviews."""
    # Converting a DaemonSet adds an annotation even to a blank one.
    metadata = (document.get("metadata") or {}) | ({"annotations": None} if document.get("kind") == "DaemonSet" else {})
    return document.get("kind") != "Status" and not any(metadata.values())


def comparable(kind: str, document: Json) -> tuple[Json, set[tuple[str, str]]]:
    """The object without what each server chooses, and its managed fields as pairs of manager and path."""
    document = json.loads(masked(json.dumps(document)))
    skewed = SKEWED_FIELDS.get(kind, [])
    document = edited(document, [Edit(field, remove=True) for field in skewed if lookup(document, field) is not None])
    metadata = document.get("metadata") or {}
    metadata.pop("resourceVersion", None)
    entries = metadata.pop("managedFields", None) or []
    if kind in ASYNCHRONOUS_STATUS:
        document.pop("status", None)
        entries = [entry for entry in entries if entry.get("subresource") != "status"]
    if kind == "SelfSubjectRulesReview":
        # The order of the rules is unspecified.
        for name in ("resourceRules", "nonResourceRules"):
            document.get("status", {}).get(name, []).sort(key=lambda rule: json.dumps(rule, sort_keys=True))
    owners = {
        (f"{entry.get('manager')}/{entry.get('operation')}/{entry.get('subresource', '')}", path.lstrip("."))
        for entry in entries
        for path in owned_paths(entry.get("fieldsV1") or {}, "")
        if tuple(path.split(".")[1:]) not in skewed
    }
    return document, owners


def owned_paths(fields: Json, path: str) -> Iterator[str]:
    if path and (not fields or "." in fields):
        yield path
    for key, below in fields.items():
        if key != ".":
            yield from owned_paths(below, path + (step(key[2:]) if key.startswith("f:") else f"[{key}]"))


def step(name: str) -> str:
    """Keys of maps are told from field names by their look; the short generated keys are listed."""
    is_field = re.fullmatch(r"[a-z$][\w-]{1,62}", name) and name not in ("app", "cpu", "memory", "pods")
    return f".{name}" if is_field else f"[{name}]"


def unequal(ours: Json, theirs: Json, path: str) -> Iterator[tuple[str, Json, Json]]:
    if isinstance(ours, dict) and isinstance(theirs, dict):
        for key in sorted(ours.keys() | theirs.keys()):
            yield from unequal(ours.get(key, MISSING), theirs.get(key, MISSING), path + step(key))
    elif isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        for index, (left, right) in enumerate(zip(ours, theirs, strict=True)):
            yield from unequal(left, right, f"{path}[{index}]")
    elif ours != theirs or isinstance(ours, bool) != isinstance(theirs, bool):
        yield path.lstrip("."), ours, theirs
