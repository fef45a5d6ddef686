"""Query parameters and Accept headers. Each server replaces `@(…)` with a revision or a token of its own."""

import re
from random import Random
from urllib.parse import quote

from differential.client import JSON, PROTOBUF

from . import kinds
from .kinds import Key
from .request import Option
from .world import NAMESPACES

META = "g=meta.k8s.io;v=v1"
ACCEPT_HEADERS = [
    "*/*",
    "application/yaml",
    f"{PROTOBUF},{JSON}",
    f"{JSON};as=Table;{META},{JSON}",
    f"{JSON};as=Table;{META}beta1,{JSON}",
    f"{JSON};as=PartialObjectMetadata;{META}",
    f"{JSON};as=PartialObjectMetadataList;{META}",
    f"{PROTOBUF};as=PartialObjectMetadata;{META},{JSON}",
    f"{PROTOBUF};as=PartialObjectMetadataList;{META}",
    "text/html",
]
WATCH_SPELLINGS = [
    *["watch=true", "watch=1"] * 6,
    *("watch", "watch=", "watch=TRUE", "watch=no", "watch=f", "watch=0", "watch=False", "Watch=1", "%77atch=1"),
    *("watch=0&watch=1", "watch=1&watch=0"),
]
LABEL_SELECTORS = ["tier=web", "tier!=web", "tier in (web,db)", "tier notin (db)", "mark", "!mark", "", "tier in ("]
READ_OPTIONS = [
    Option("any-revision", "resourceVersion=0"),
    Option("old-revision", "resourceVersion=@(revision before)"),
    Option("exact-revision", "resourceVersion=@(revision after)&resourceVersionMatch=Exact"),
    Option("newer-revision", "resourceVersion=@(revision after)&resourceVersionMatch=NotOlderThan"),
    Option("initial-events", "sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true"),
    Option("no-initial-events", "sendInitialEvents=false&resourceVersionMatch=NotOlderThan"),
    Option("whole-rows", "includeObject=Object"),
    Option("bare-rows", "includeObject=None"),
]
WRITE_OPTIONS = [
    *[Option("dry-run", "dryRun=All")] * 3,
    Option("dry-run-twice", "dryRun=All&dryRun=All"),
    Option("invalid-dry-run", "dryRun=true"),
    Option("invalid-dry-run", "dryRun=&dryRun=All"),
    Option("no-grace", "gracePeriodSeconds=0"),
    Option("orphan", "propagationPolicy=Orphan"),
    Option("watch", "watch=1"),
]
STRAY_OPTIONS = [
    Option("stray-scope", "namespace=alpha-2&name=two"),
    Option("pretty", "pretty=true"),
    Option("invalid-limit", "limit=many"),
    Option("semicolon-query", "a=b;fieldSelector=metadata.name%3Dtwo"),
    Option("invalid-escape", "a=%zz"),
]
HISTORY_SPELLINGS = [*["history=true"] * 4, "history=1", "history=true&sinceRevision=1", "history=true&continue=999999999"]
OTHER_FIELDS = {
    kinds.SECRET: ["type=Opaque"],
    kinds.POD: ["status.phase=Pending", "spec.nodeName=two", "spec.nodeName!=one", "spec.nodeName="],
    kinds.RESOURCE_SLICE: ["spec.nodeName=two", "spec.nodeName!=one", "spec.nodeName="],
    kinds.EVENT: ["involvedObject.name=one"],
    kinds.NODE: ["spec.unschedulable=false"],
}


def field_term(field: str, value: str) -> str:
    escaped = re.sub(r"([\\,=])", r"\\\1", value)
    return f"{field}={escaped}"


def select_fields(label: str, selector: str) -> Option:
    return Option(label, f"fieldSelector={quote(selector)}")


def narrowing_selector(random: Random, term: str) -> Option:
    """Usually the term on which a permission depends, and otherwise something that resembles it."""
    field = term.partition("=")[0]
    lookalikes = {
        "double-equals": term.replace("=", "==", 1),
        "negated": term.replace("=", "!=", 1),
        "repeated": f"{term},{term}",
        "then-other": f"{term},{field}=two",
        "after-other": f"{field}=two,{term}",
        "and-more": f"metadata.name!=new,{term}",
        "inside-value": f"metadata.name!=a\\,{term}",
        "spaced": term.replace("=", " = ", 1),
        "commas": f",{term},",
        "empty": f"{field}=",
    }
    if random.random() < 0.65:
        return select_fields("narrow", term)
    label = random.choice(list(lookalikes))
    return select_fields(f"narrow-{label}", lookalikes[label])


def selectors(random: Random, key: Key) -> list[Option]:
    chosen = []
    # A selector beside a name is rare in practice, and so most likely to be mishandled.
    if random.random() < (0.4 if key.name else 0.25):
        terms = ["metadata.name=two", "metadata.name!=new", "metadata.namespace=alpha-2", "metadata.namespace!=alpha", ""]
        chosen.append(select_fields("fields", random.choice(terms + OTHER_FIELDS.get(key.kind, []) * 2)))
    if random.random() < 0.15:
        chosen.append(Option("labels", f"labelSelector={quote(random.choice(LABEL_SELECTORS))}"))
    return chosen


def paging(random: Random, key: Key) -> Option:
    own = Key(key.kind, key.namespace if key.kind.namespaced else "")
    foreign = random.choice([Key(key.kind), Key(kinds.SECRET), Key(kinds.SECRET, random.choice(NAMESPACES))])
    choices = [
        Option("limit", f"limit={random.randint(1, 2)}"),
        Option("continue", f"continue=@(continue {own.path})"),
        Option("foreign-continue", f"continue=@(continue {foreign.path})"),
    ]
    return random.choice(choices)
