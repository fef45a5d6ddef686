"""Who may read which object, decided from the RBAC objects and the pods without asking a server's authorizer."""

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from differential.documents import Json

from . import kinds
from .connections import Response
from .generator import STORE_PATH
from .identities import ACCOUNT_PREFIX, Caller, User
from .kinds import Key, Kind
from .manifests import CSI_SECRETS
from .request import Request
from .server import Server
from .world import MARK, World

WATCH_EVENT = re.compile(rb"ADDED|MODIFIED|DELETED")
USERS = Kind("", "users", "User", False)
GROUPS = Kind("", "groups", "Group", False)
GROUPS_WITHOUT_HISTORY = {"system:unauthenticated", "system:bootstrappers", "system:nodes", "skiff:node-network"}
#: The fields of a pod that hold a name, or an object with a name.
REFERENCE_FIELDS = {
    **dict.fromkeys(["secret", "secretName", "secretRef", "secretKeyRef", "nodePublishSecretRef"], kinds.SECRET),
    **dict.fromkeys(["configMap", "configMapRef", "configMapKeyRef"], kinds.CONFIG_MAP),
    "imagePullSecrets": kinds.SECRET,
    "claimName": kinds.PVC,
    "resourceClaimName": kinds.RESOURCE_CLAIM,
    "serviceAccountName": kinds.ACCOUNT,
}
#: Of the other kinds, a node may only get its objects.
WATCHED_BY_NODES = (kinds.SECRET, kinds.CONFIG_MAP, kinds.POD, kinds.NODE, kinds.RESOURCE_SLICE)


@dataclass(frozen=True)
class Grant:
    #: Empty for the whole cluster.
    namespace: str
    rule: Json

    def covers(self, verb: str, key: Key, subresource: str) -> bool:
        resources = {f"{key.kind.plural}/{subresource}", f"*/{subresource}"} if subresource else {key.kind.plural}
        wanted = {"verbs": {verb}, "apiGroups": {key.kind.group}, "resources": resources}
        if any({"*", *values}.isdisjoint(self.rule.get(field, [])) for field, values in wanted.items()):
            return False

        # A Namespace counts as being inside itself.
        namespace = key.name if key.kind is kinds.NAMESPACE else key.namespace
        names = self.rule.get("resourceNames")
        return self.namespace in ("", namespace) and (not names or key.name in names)


def marks_in(response: Response) -> set[str]:
    return {mark.decode() for mark in MARK.findall(response.content)}


def references(namespace: str, value: Json, field: str = "") -> Iterator[Key]:
    if isinstance(value, dict):
        for name, child in value.items():
            yield from references(namespace, child, field if name == "name" else name)
    elif isinstance(value, list):
        for child in value:
            yield from references(namespace, child, field)
    elif field in REFERENCE_FIELDS:
        yield Key(REFERENCE_FIELDS[field], namespace, value)


def objects_of_node(world: World, node: str) -> set[Key]:
    found = {Key(kinds.NODE, "", node), Key(kinds.CSI_NODE, "", node), Key(kinds.LEASE, "kube-node-lease", node)}
    for key, manifest in world.objects.items():
        if manifest.get("spec", {}).get("nodeName") == node:
            found.update([key, *references(key.namespace, manifest["spec"])])

    for key in world.keys_of(kinds.PV):
        spec = world.objects[key]["spec"]
        if Key(kinds.PVC, **spec["claimRef"]) in found:
            found.add(key)
            found.update(Key(kinds.SECRET, **spec["csi"][field]) for field in CSI_SECRETS[:3] if field in spec["csi"])
    return found


def read_grants(server: Server) -> dict[tuple[str, str], list[Grant]]:
    """The grants of each subject, by its kind (`User` or `Group`) and name."""
    roles = server.list_objects(kinds.ROLE) | server.list_objects(kinds.CLUSTER_ROLE)
    bindings = server.list_objects(kinds.ROLE_BINDING) | server.list_objects(kinds.CLUSTER_BINDING)
    grants: dict[tuple[str, str], list[Grant]] = defaultdict(list)
    for key, binding in bindings.items():
        name = binding["roleRef"]["name"]
        role = Key(kinds.ROLE, key.namespace, name) if binding["roleRef"]["kind"] == "Role" else Key(kinds.CLUSTER_ROLE, "", name)
        granted = [Grant(key.namespace, rule) for rule in roles.get(role, {}).get("rules") or []]

        for subject in binding.get("subjects") or []:
            if subject["kind"] == "ServiceAccount":
                grants["User", f"{ACCOUNT_PREFIX}{subject['namespace']}:{subject['name']}"] += granted
            else:
                grants[subject["kind"], subject["name"]] += granted
    return grants


class Model:
    def __init__(self, server: Server, world: World, marks: dict[str, Key], earlier_marks: set[str]) -> None:
        """`marks` are those of all objects that ever existed, and `earlier_marks` those from a namespace's earlier life."""
        self._grants = read_grants(server)
        self._world = world
        self._marks = marks
        self._earlier_marks = earlier_marks

    def leaks(self, request: Request, response: Response) -> list[str]:
        """The objects in the response to a read that its caller may not see."""
        if request.target == STORE_PATH and response.ok:
            # It is compressed, which garbles the marks.
            is_admin = "system:masters" in request.caller.effective_user.groups and self._may_impersonate(request.caller)
            return [] if is_admin else ["the whole store"]

        if WATCH_EVENT.search(response.content):
            verb = "watch"
        else:
            verb = "get" if isinstance(request.target, Key) and request.target.name else "list"

        leaked = [mark for mark in marks_in(response) if not self._may_see(request, verb, mark)]
        return sorted(self._marks[mark].path + (" (earlier life)" if mark in self._earlier_marks else "") for mark in leaked)

    def _may_see(self, request: Request, verb: str, mark: str) -> bool:
        key, user = self._marks[mark], request.caller.effective_user
        route = request.target.kind if isinstance(request.target, Key) else None
        if not self._may_impersonate(request.caller):
            return False
        if route is kinds.EXPLANATION:
            return self._allows(user, "get", key) or self._allows(user, "list", key)
        if route in kinds.COMPUTED:
            return self._allows(user, verb, Key(route, key.namespace, key.name))

        if request.has_option("history") and verb != "watch" and not GROUPS_WITHOUT_HISTORY.isdisjoint(user.groups):
            return False
        if mark in self._earlier_marks:
            return any(not grant.namespace and grant.covers(verb, key, "") for grant in self._grants_of(user))
        return self._allows(user, verb, key, request.subresource)

    def _grants_of(self, user: User) -> Iterator[Grant]:
        yield from self._grants.get(("User", user.name), [])
        for group in user.groups:
            yield from self._grants.get(("Group", group), [])

    def _allows(self, user: User, verb: str, key: Key, subresource: str = "") -> bool:
        if any(grant.covers(verb, key, subresource) for grant in self._grants_of(user)):
            return True

        if not user.node_name or (subresource and key.kind is not kinds.PVC):
            return False
        if key.kind is kinds.SERVICE:
            return True
        return (verb == "get" or key.kind in WATCHED_BY_NODES) and key in objects_of_node(self._world, user.node_name)

    def _may_impersonate(self, caller: Caller) -> bool:
        if not caller.impersonates:
            return True

        name = caller.impersonates.name
        user = Key(kinds.ACCOUNT, *name.split(":")[2:]) if name.startswith(ACCOUNT_PREFIX) else Key(USERS, "", name)
        groups = [Key(GROUPS, "", group) for group in caller.impersonates.groups]
        return all(self._allows(caller.user, "impersonate", key) for key in [user, *groups])
