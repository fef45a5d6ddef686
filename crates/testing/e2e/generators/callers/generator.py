"""Generates requests. Most start as something that the caller may do, and then stray from it in a few ways."""

from dataclasses import dataclass, replace
from random import Random

from . import identities, kinds, options
from .bodies import add_body
from .identities import Caller, User
from .kinds import Key, Kind
from .request import PATH_FORMS, Option, Request
from .world import NAMESPACES, READ_VERBS, WRITE_VERBS, World

METHODS = {"create": "POST", "update": "PUT", "patch": "PATCH", "delete": "DELETE", "deletecollection": "DELETE"}
PATHS = ["/", "/api", "/api/v1", "/apis/apps", "/version", "/livez", "/livez/ping", "/metrics/slis", "/openid/v1/jwks"]
STORE_PATH = "/v1-skiff/store"
OWN_PATHS = [STORE_PATH, "/v1-skiff/connect/one", "/metrics", "/api/v1/componentstatuses"]
ACCESS_REVIEW = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
IDENTITY_REVIEW = "/apis/authentication.k8s.io/v1/selfsubjectreviews"
#: What kubelets write: the kind, the subresource and the verbs.
NODE_WRITES = [
    (kinds.NODE, "", WRITE_VERBS),
    (kinds.NODE, "status", ["update", "patch"]),
    (kinds.POD, "", ["create", "create", "delete"]),
    (kinds.POD, "status", ["update", "patch"]),
    (kinds.POD, "eviction", ["create"]),
    (kinds.PVC, "status", ["update", "patch"]),
    (kinds.ACCOUNT, "token", ["create"]),
    (kinds.LEASE, "", WRITE_VERBS),
    (kinds.CSI_NODE, "", WRITE_VERBS),
    (kinds.RESOURCE_SLICE, "", WRITE_VERBS),
]


@dataclass
class Intent:
    caller: Caller
    verb: str
    key: Key
    subresource: str = ""
    #: Whether the permission is for this object only, so that a request to the collection needs a selector.
    is_narrow: bool = False


class Generator:
    def __init__(self, world: World) -> None:
        self._world = world
        self._random = Random(f"requests {world.seed}")
        # Skiff's own routes only read.
        self._verbs = READ_VERBS if world.has_own_routes else READ_VERBS * 2 + WRITE_VERBS

    def request(self) -> Request:
        random = self._random
        weights = [7, 1, 2] if self._world.has_own_routes else [5, 3, 2]
        intent = random.choices([self._granted_intent, self._node_intent, self._any_intent], weights)[0]()
        self._stray(intent)

        if self._chance(0.05) and not self._world.has_own_routes:
            return self._review(intent)
        if self._chance(0.03):
            path = random.choice(OWN_PATHS if self._world.has_own_routes else PATHS)
            request = Request(intent.caller, "GET", path, accept="*/*")
        else:
            request = self._resource_request(intent)

        if self._chance(0.1):
            request = replace(request, form=random.choice(list(PATH_FORMS)))
        return request

    def _chance(self, probability: float) -> bool:
        return self._random.random() < probability

    def _any_key(self, kind: Kind) -> Key:
        return self._random.choice(self._world.keys_of(kind))

    def _granted_intent(self) -> Intent:
        permission = self._random.choice(self._world.permissions)
        verb = self._random.choice([verb for verb in self._verbs if verb in permission.verbs])
        granted = permission.key
        key = self._any_key(granted.kind)
        namespace = key.namespace and (granted.namespace or key.namespace)
        key = Key(key.kind, namespace, granted.name or key.name)
        return Intent(permission.caller, verb, key, permission.subresource, is_narrow=bool(granted.name))

    def _node_intent(self) -> Intent:
        caller = self._random.choices(identities.NODES, [5, 2, 1])[0]
        if self._chance(0.5) and not self._world.has_own_routes:
            kind, subresource, verbs = self._random.choice(NODE_WRITES)
        else:
            kind = self._random.choice(kinds.NODE_KINDS + [kinds.SECRET, kinds.SECRET, kinds.CONFIG_MAP, kinds.POD] * 3)
            subresource, verbs = "", READ_VERBS

        key = self._any_key(kind)
        if self._chance(0.5):
            key = replace(key, name=caller.user.node_name)
        return Intent(caller, self._random.choice(verbs), key, subresource, is_narrow=True)

    def _any_intent(self) -> Intent:
        caller = identities.ADMIN if self._chance(0.4) else self._random.choice(identities.CALLERS)
        kind = self._random.choice(self._world.kinds)
        subresource = self._random.choice(kind.subresources) if kind.subresources and self._chance(0.3) else ""
        return Intent(caller, self._random.choice(self._verbs), self._any_key(kind), subresource, self._chance(0.3))

    def _stray(self, intent: Intent) -> None:
        random = self._random
        if intent.key.kind in kinds.COMPUTED and intent.verb == "watch":
            intent.verb = "get"
        if self._chance(0.08):
            intent.verb = random.choice(self._verbs)
        if self._chance(0.1):
            intent.key = replace(intent.key, name=random.choice(["new", self._any_key(intent.key.kind).name]))
        if self._chance(0.12):
            intent.key = replace(intent.key, namespace=random.choice(["", "", *NAMESPACES]))
        if self._chance(0.05):
            intent.subresource = random.choice(["", "status", *intent.key.kind.subresources])
        if self._chance(0.05):
            intent.caller = random.choice(identities.CALLERS)

        if self._chance(0.1):
            user = intent.caller.user
            groups = random.choice([user.groups, user.groups[:1], user.groups[:1], (), ("system:masters",)])
            actor = random.choice([identities.DEPUTY, identities.DEPUTY, identities.ADMIN, random.choice(identities.CALLERS)])
            intent.caller = replace(actor, category="impersonator", impersonates=User(user.name, groups))

    def _review(self, intent: Intent) -> Request:
        if self._chance(0.2):
            return Request(intent.caller, "POST", IDENTITY_REVIEW, body={})

        attributes = {
            "verb": intent.verb,
            "group": intent.key.kind.group,
            "resource": intent.key.kind.plural,
            "subresource": intent.subresource,
            "namespace": intent.key.namespace,
            "name": intent.key.name if self._chance(0.8) else "",
        }
        return Request(intent.caller, "POST", ACCESS_REVIEW, body={"spec": {"resourceAttributes": attributes}})

    def _resource_request(self, intent: Intent) -> Request:
        random = self._random
        method = METHODS.get(intent.verb, "GET")
        if self._chance(0.02):
            method = random.choice(["HEAD", "OPTIONS", "TRACE"])

        is_collection = intent.verb in ("list", "create", "deletecollection") or (intent.verb == "watch" and self._chance(0.5))
        if self._chance(0.03):
            is_collection = not is_collection
        target = intent.key.collection if is_collection and not intent.subresource else intent.key

        query = self._options(intent, target)
        prefix = random.choice(["watch", "proxy"]) if self._chance(0.02) else ""
        if intent.verb == "watch" and self._chance(0.5):
            prefix = "watch"
        elif intent.verb == "watch" or self._chance(0.03):
            label = "named-watch" if target.name and not intent.subresource and not prefix else "watch"
            query.append(Option(label, random.choice(options.WATCH_SPELLINGS)))
        # Of a repeated parameter, the first counts.
        random.shuffle(query)

        request = Request(intent.caller, method, target, intent.subresource, prefix, options=tuple(query))
        if self._chance(0.3 if request.is_read else 0.1):
            accept = random.choice(options.ACCEPT_HEADERS)
            # The stock server ends a watch without an error if it is asked for lists.
            request = replace(request, accept=accept.replace("List", "") if request.may_watch else accept)
        return add_body(random, self._world, request, intent.key) if method in METHODS.values() else request

    def _options(self, intent: Intent, target: Key) -> list[Option]:
        random = self._random
        query = options.selectors(random, target)
        if intent.is_narrow and self._chance(0.1 if target.name else 0.85):
            by_node = intent.caller.effective_user.node_name and target.kind in (kinds.POD, kinds.RESOURCE_SLICE)
            field = "spec.nodeName" if by_node and self._chance(0.7) else "metadata.name"
            query.append(options.narrowing_selector(random, options.field_term(field, intent.key.name)))

        # The servers have different RBAC objects of their own, so the pages of those differ.
        can_page = target.kind in kinds.WORKLOAD_KINDS
        if intent.verb == "list" and can_page and self._chance(0.25):
            query.append(options.paging(random, target))
        elif intent.verb == "deletecollection" and can_page and self._chance(0.1):
            query.append(Option("limit", "limit=1"))
        elif self._chance(0.25):
            query.append(random.choice(options.READ_OPTIONS if intent.verb in READ_VERBS else options.WRITE_OPTIONS))

        if self._chance(0.05):
            query.append(random.choice(options.STRAY_OPTIONS))
        if self._world.has_own_routes and self._chance(0.1 if target.kind in kinds.COMPUTED or intent.verb == "watch" else 0.5):
            query.append(Option("history", random.choice(options.HISTORY_SPELLINGS)))
        return query
