//! The labels and annotations on which the Helm controller and the API server's checks of its objects must agree.
//!
//! They are stored in clusters, so none may change.

/// The API group of HelmCharts and HelmChartConfigs.
pub const GROUP: &str = "helm.cattle.io";
/// The namespace of every Job that has cluster-admin.
pub const SYSTEM_NAMESPACE: &str = "kube-system";

/// The label, with the value `true`, of the CRDs that Skiff's controller acts on.
pub const CRD_LABEL: &str = "skiff.dev/helm-controller";
/// The annotation of a chart that names the ServiceAccount as which Helm runs. Without it, Helm has cluster-admin.
pub const SERVICE_ACCOUNT: &str = "skiff.dev/helm-service-account";
/// The annotation of a chart that no controller acts on.
pub const UNMANAGED: &str = "helmcharts.helm.cattle.io/unmanaged";

/// As a label of a Job, its pod, its Secret and its ServiceAccount: the hash of the chart's namespace and name. As an
/// annotation of the Job: those themselves.
pub const CHART_KEY: &str = "skiff.dev/helm-chart";
/// The `generateName` of a Job's Secret and ServiceAccount.
pub const NAME_PREFIX: &str = "skiff-helm-";

/// The annotation of a release record that someone other than an administrator has written. It holds that user's name.
pub const WRITTEN_BY: &str = "skiff.dev/written-by";

/// The label of a server's Node.
pub const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// The Node label that says, with `true` or `false`, whether Jobs with cluster-admin may run there. Without it, only
/// servers run them.
pub const NODE_LABEL: &str = "node-restriction.kubernetes.io/helm-jobs";
