//! The workloads of `tricorn bench api`.

/// A workload for a Kubernetes API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ApiLoad {
    /// Create every ConfigMap
    Create,
    /// Get every ConfigMap
    Get,
    /// List all ConfigMaps in one response
    List,
    /// List all ConfigMaps in pages of 500
    ListPaged,
    /// List a tenth of the ConfigMaps by label selector
    ListSelected,
    /// Replace every ConfigMap, with its last seen resourceVersion
    Update,
    /// Merge-patch one field of every ConfigMap
    Patch,
    /// Get and patch random ConfigMaps, three gets to one patch
    Mixed,
    /// Deliver every write in the namespace to many watches
    Watch,
    /// Delete every ConfigMap
    Delete,
    /// Create a pod that never runs, patch its status three times, and delete it (not run by default)
    Pods,
    /// Create ConfigMaps through one mutating webhook, which this command serves (not run by default)
    Webhook,
    /// Create ConfigMaps through ten validating admission policies (not run by default)
    Policies,
    /// Create custom objects that have 50 CEL rules (not run by default)
    Rules,
    /// List custom objects through a conversion webhook, which this command serves (not run by default)
    ListConverted,
}

impl ApiLoad {
    /// The ConfigMap workloads, in the order in which they run.
    pub const ON_CONFIG_MAPS: [Self; 10] = [
        Self::Create,
        Self::Get,
        Self::List,
        Self::ListPaged,
        Self::ListSelected,
        Self::Update,
        Self::Patch,
        Self::Mixed,
        Self::Watch,
        Self::Delete,
    ];

    /// The workloads on extension points, in the order in which they run.
    pub const ON_EXTENSIONS: [Self; 4] = [Self::Webhook, Self::Policies, Self::Rules, Self::ListConverted];

    /// The name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Get => "get",
            Self::List => "list",
            Self::ListPaged => "list-paged",
            Self::ListSelected => "list-selected",
            Self::Update => "update",
            Self::Patch => "patch",
            Self::Mixed => "mixed",
            Self::Watch => "watch",
            Self::Delete => "delete",
            Self::Pods => "pods",
            Self::Webhook => "webhook",
            Self::Policies => "policies",
            Self::Rules => "rules",
            Self::ListConverted => "list-converted",
        }
    }

    /// Whether an operation is a list.
    pub(super) fn is_list(self) -> bool {
        matches!(self, Self::List | Self::ListPaged | Self::ListSelected)
    }
}
