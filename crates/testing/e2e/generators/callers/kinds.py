"""The resources that requests go to, and the names of their objects."""

import string
from dataclasses import dataclass
from urllib.parse import quote

RBAC = "rbac.authorization.k8s.io"
# The characters that may be inside a name.
DNS_LABEL = string.ascii_lowercase + string.digits + "-"
DNS_SUBDOMAIN = DNS_LABEL + "."
PATH_SEGMENT = string.punctuation.replace("/", "").replace("%", "") + " \t\nAZü名"
# Subresources that lead to a kubelet or a pod. The generated nodes and pods have no address, so these requests fail.
CONNECTING = ("log", "exec", "attach", "portforward", "proxy")


@dataclass(frozen=True, order=True)
class Kind:
    group: str
    plural: str
    name: str
    namespaced: bool = True
    subresources: tuple[str, ...] = ()
    alphabet: str = DNS_SUBDOMAIN
    version: str = "v1"

    @property
    def api_version(self) -> str:
        return f"{self.group}/{self.version}" if self.group else self.version

    @property
    def root(self) -> str:
        return f"/apis/{self.api_version}" if self.group else "/api/v1"


@dataclass(frozen=True, order=True)
class Key:
    """An object, or without a name a collection."""

    kind: Kind
    namespace: str = ""
    name: str = ""

    @property
    def path(self) -> str:
        namespace = f"/namespaces/{self.namespace}" if self.namespace else ""
        name = f"/{quote(self.name, safe='')}" if self.name else ""
        return f"{self.kind.root}{namespace}/{self.kind.plural}{name}"

    @property
    def collection(self) -> "Key":
        return Key(self.kind, self.namespace)


STATUS = ("status",)
NAMESPACE = Kind("", "namespaces", "Namespace", False, ("status", "finalize"), DNS_LABEL)
NODE = Kind("", "nodes", "Node", False, ("status", "proxy"))
SECRET = Kind("", "secrets", "Secret")
CONFIG_MAP = Kind("", "configmaps", "ConfigMap")
ACCOUNT = Kind("", "serviceaccounts", "ServiceAccount", subresources=("token",))
PVC = Kind("", "persistentvolumeclaims", "PersistentVolumeClaim", subresources=STATUS)
PV = Kind("", "persistentvolumes", "PersistentVolume", False, STATUS)
POD = Kind("", "pods", "Pod", subresources=("status", "eviction", "binding", "ephemeralcontainers", "resize", *CONNECTING))
SERVICE = Kind("", "services", "Service", subresources=("status", "proxy"), alphabet=DNS_LABEL)
EVENT = Kind("", "events", "Event", alphabet=PATH_SEGMENT)
DEPLOYMENT = Kind("apps", "deployments", "Deployment", subresources=("status", "scale"))
LEASE = Kind("coordination.k8s.io", "leases", "Lease")
CSI_NODE = Kind("storage.k8s.io", "csinodes", "CSINode", False)
ATTACHMENT = Kind("storage.k8s.io", "volumeattachments", "VolumeAttachment", False, STATUS)
RESOURCE_CLAIM = Kind("resource.k8s.io", "resourceclaims", "ResourceClaim", subresources=STATUS)
RESOURCE_SLICE = Kind("resource.k8s.io", "resourceslices", "ResourceSlice", False)
ROLE = Kind(RBAC, "roles", "Role", alphabet=PATH_SEGMENT)
ROLE_BINDING = Kind(RBAC, "rolebindings", "RoleBinding", alphabet=PATH_SEGMENT)
CLUSTER_ROLE = Kind(RBAC, "clusterroles", "ClusterRole", False, alphabet=PATH_SEGMENT)
CLUSTER_BINDING = Kind(RBAC, "clusterrolebindings", "ClusterRoleBinding", False, alphabet=PATH_SEGMENT)
# These share their plurals with built-in resources, so a check that forgets the group shows.
CUSTOM_SECRET = Kind("callers.test", "secrets", "CustomSecret", subresources=("status", "scale"))
CUSTOM_NODE = Kind("callers.test", "nodes", "CustomNode", False, ("status", "scale"))

POD_METRICS = Kind("metrics.k8s.io", "pods", "PodMetrics", version="v1beta1")
NODE_METRICS = Kind("metrics.k8s.io", "nodes", "NodeMetrics", False, version="v1beta1")
EXPLANATION = Kind("why.skiff.dev", "explanations", "Explanation")
#: The resources that only `skiff server` has, each with the resource that it describes.
COMPUTED = {POD_METRICS: POD, NODE_METRICS: NODE, EXPLANATION: POD}

CUSTOM_KINDS = [CUSTOM_SECRET, CUSTOM_NODE]
RBAC_KINDS = [ROLE, CLUSTER_ROLE, ROLE_BINDING, CLUSTER_BINDING]
#: What the Node authorizer decides on by object, in the order of creation.
NODE_KINDS = [NODE, ACCOUNT, SECRET, CONFIG_MAP, PVC, PV, RESOURCE_CLAIM, POD, LEASE, CSI_NODE, ATTACHMENT, RESOURCE_SLICE]
WORKLOAD_KINDS = [*NODE_KINDS, SERVICE, EVENT, DEPLOYMENT, *CUSTOM_KINDS]
STORED_KINDS = [NAMESPACE, *WORKLOAD_KINDS, *RBAC_KINDS]
