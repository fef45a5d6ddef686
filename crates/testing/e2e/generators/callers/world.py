"""The objects and grants of one seed.

Every object has a mark, a unique text in a label. Searching a response's bytes for marks tells which objects it reveals, in
any encoding and on any route.
"""

import re
from dataclasses import dataclass
from random import Random

from differential.documents import Json

from . import identities, kinds, manifests
from .identities import Caller
from .kinds import Key, Kind

MARK = re.compile(rb"mark-[0-9a-f]{12}")
# One name is a prefix of the other, as their keys in the store are. They sort before the servers' own namespaces, whose
# objects would otherwise shift the pages of a list.
NAMESPACES = ["alpha", "alpha-2"]
READ_VERBS = ["get", "list", "watch"]
WRITE_VERBS = ["create", "update", "patch", "delete", "deletecollection"]
# Names that also have a meaning in a path.
KEYWORDS = ["watch", "proxy", "status", "namespaces", "secrets", "finalize"]
ROLES_PER_GRANTEE = 2
RULES_PER_ROLE = 4


@dataclass(frozen=True)
class Permission:
    """What one generated rule is meant to allow. Requests aim at it, or just beside it."""

    caller: Caller
    verbs: list[str]
    key: Key
    subresource: str


def new_mark(random: Random) -> str:
    return f"mark-{random.getrandbits(48):012x}"


class World:
    def __init__(self, seed: int, measured: list[Key], refused_characters: str) -> None:
        """`measured` are the running pods and their node. With them, the grants also cover Skiff's own resources."""
        self.seed = seed
        self.objects: dict[Key, Json] = {}
        self.marks: dict[str, Key] = {}
        self.permissions: list[Permission] = []
        self.kinds = [*kinds.STORED_KINDS, *[kinds.SECRET, kinds.POD] * 3]
        self.has_own_routes = bool(measured)
        self._measured = measured
        self._refused_characters = refused_characters
        self._random = Random(f"world {seed}")

        for namespace in NAMESPACES:
            self._add(Key(kinds.NAMESPACE, "", namespace), {})
        for kind in kinds.WORKLOAD_KINDS:
            self._add_workloads(kind)
        for caller in identities.GRANTEES * ROLES_PER_GRANTEE:
            self._add_role(caller, self._random.choice(["", *NAMESPACES]), self.kinds)
        self._add_impersonation()

        if self.has_own_routes:
            self.kinds += kinds.COMPUTED
            for caller in identities.GRANTEES:
                self._add_role(caller, self._random.choice(["", measured[0].namespace]), [kinds.POD_METRICS, kinds.NODE_METRICS])
                # An explanation needs its object, and may quote others.
                namespace = self._random.choice(["", *NAMESPACES])
                self._add_role(caller, namespace, [kinds.EXPLANATION])
                self._add_role(caller, namespace, [kinds.POD, kinds.POD, kinds.NODE, kinds.EVENT])

    def keys_of(self, kind: Kind) -> list[Key]:
        if kind is kinds.EXPLANATION:
            explained = self.keys_of(kinds.POD) + self.keys_of(kinds.NODE)
            return [Key(kind, key.namespace or NAMESPACES[0], f"{key.kind.name.lower()}.{key.name}") for key in explained]
        if kind in kinds.COMPUTED:
            return [Key(kind, key.namespace, key.name) for key in self._measured if key.kind is kinds.COMPUTED[kind]]

        existing = [key for key in self.objects if key.kind is kind]
        return existing or [Key(kind, NAMESPACES[0] if kind.namespaced else "", "new")]

    def _add(self, key: Key, content: Json, mark: str = "") -> None:
        mark = mark or new_mark(self._random)
        labels = {"mark": mark, "tier": self._random.choice(["web", "db"])}
        self.marks[mark] = key
        self.objects[key] = {
            "apiVersion": key.kind.api_version,
            "kind": key.kind.name,
            "metadata": {"name": key.name, "labels": labels},
            **content,
        }

    def _odd_name(self, kind: Kind) -> str:
        drawn = self._random.choices(kind.alphabet, k=3)
        characters = ["x" if character in self._refused_characters else character for character in drawn]
        if kind.alphabet == kinds.PATH_SEGMENT:
            return f"{characters[0]}{len(self.objects)}{characters[1]}{characters[2]}"
        return self._random.choice([f"one{'x'.join(characters)}z", self._random.choice(KEYWORDS)])

    def _add_workloads(self, kind: Kind) -> None:
        namespaces = NAMESPACES if kind.namespaced else [""]
        if kind is kinds.LEASE:
            namespaces = [NAMESPACES[0], "kube-node-lease"]

        for namespace in namespaces:
            for name in [*manifests.NAMES, self._odd_name(kind)]:
                key, mark = Key(kind, namespace, name), new_mark(self._random)
                self._add(key, manifests.content(self._random, key, mark), mark)

    def _add_role(self, caller: Caller, namespace: str, choices: list[Kind]) -> None:
        rules = [self._rule(caller, namespace, self._random.choice(choices)) for _ in range(RULES_PER_ROLE)]
        if namespace and self._random.random() < 0.6:
            role = Key(kinds.ROLE, namespace, self._odd_name(kinds.ROLE))
        else:
            role = Key(kinds.CLUSTER_ROLE, "", self._odd_name(kinds.CLUSTER_ROLE))
            url = self._random.choice(["*", "/metrics/*", "/metrics", "/openid*", "/api", "/v1-skiff/*"])
            rules.append({"nonResourceURLs": [url], "verbs": [self._random.choice(["get", "head", "*"])]})

        self._add(role, {"rules": rules})
        self._bind(caller, role, namespace)

    def _rule(self, caller: Caller, namespace: str, kind: Kind) -> Json:
        random = self._random
        verbs = random.sample(READ_VERBS, random.randint(1, 3)) + random.sample(WRITE_VERBS, random.randint(0, 4))
        subresource = random.choice(kind.subresources) if kind.subresources and random.random() < 0.3 else ""
        name = random.choice(self.keys_of(kind)).name if random.random() < 0.5 else ""
        self.permissions.append(Permission(caller, verbs, Key(kind, namespace, name), subresource))

        resource = f"{kind.plural}/{subresource}" if subresource else kind.plural
        if random.random() < 0.1:
            # `pods/*` looks like a wildcard and is none.
            resource = random.choice(["*", f"*/{subresource}", f"{kind.plural}/*"])
        return {
            "apiGroups": ["*" if random.random() < 0.1 else kind.group],
            "resources": [resource],
            "resourceNames": [name, random.choice(["new", "*"])] if name else [],
            "verbs": ["*"] if random.random() < 0.1 else verbs,
        }

    def _bind(self, caller: Caller, role: Key, namespace: str) -> None:
        subject = {"kind": "User", "name": caller.user.name}
        if caller.category != "node" and self._random.random() < 0.4:
            subject = {"kind": "Group", "name": self._random.choice(caller.user.groups[:-1] or caller.user.groups)}
        elif caller is identities.ROBOT:
            subject = {"kind": "ServiceAccount", "namespace": identities.ACCOUNT_NAMESPACE, "name": identities.ACCOUNT_NAME}

        kind = kinds.ROLE_BINDING if namespace else kinds.CLUSTER_BINDING
        reference = {"apiGroup": kinds.RBAC, "kind": role.kind.name, "name": role.name}
        self._add(Key(kind, namespace, self._odd_name(kind)), {"roleRef": reference, "subjects": [subject]})

    def _add_impersonation(self) -> None:
        """Lets the deputy impersonate most users and groups."""
        users = [caller.user for caller in identities.CALLERS]
        names = {
            "users": sorted({user.name for user in users}),
            "groups": sorted({group for user in users for group in user.groups}),
            "serviceaccounts": [identities.ACCOUNT_NAME, "other"],
        }
        rules = []
        for resource, candidates in names.items():
            allowed = self._random.sample(candidates, len(candidates) * 3 // 4)
            rules.append({"apiGroups": [""], "resources": [resource], "resourceNames": allowed, "verbs": ["impersonate"]})

        role = Key(kinds.CLUSTER_ROLE, "", "deputy")
        self._add(role, {"rules": rules})
        self._bind(identities.DEPUTY, role, "")
