//! What the labels of a namespace ask for: a level of the Pod Security Standards, as a release of Kubernetes had it.

use std::fmt;

use serde_json::Value;

pub(super) const LABEL_PREFIX: &str = "pod-security.kubernetes.io/";

/// How much a namespace allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Privileged,
    Baseline,
    Restricted,
}

impl Level {
    /// A level that cannot be read is the strictest: a typing error must not open a namespace.
    pub(super) fn parse(text: &str) -> Level {
        match text {
            "privileged" => Level::Privileged,
            "baseline" => Level::Baseline,
            _ => Level::Restricted,
        }
    }
}

/// A level, and the `x` of the release `v1.x` whose rules hold; none for the latest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Policy {
    pub(super) level: Level,
    pub(super) minor: Option<u32>,
}

/// The `x` of `v1.x`.
pub(super) fn minor(version: &str) -> Option<u32> {
    version.strip_prefix("v1.")?.parse().ok().filter(|minor| format!("v1.{minor}") == version)
}

fn label<'a>(namespace: &'a Value, name: &str) -> Option<&'a str> {
    namespace.pointer("/metadata/labels")?.get(format!("{LABEL_PREFIX}{name}"))?.as_str()
}

impl Policy {
    /// What pods are refused by.
    pub(super) fn enforced(namespace: &Value) -> Self {
        Self::of(namespace, "enforce", "enforce-version")
    }

    /// What the audit log is told of.
    pub(super) fn audited(namespace: &Value) -> Self {
        Self::of(namespace, "audit", "audit-version")
    }

    fn of(namespace: &Value, level: &str, version: &str) -> Self {
        Self { level: label(namespace, level).map_or(Level::Privileged, Level::parse), minor: label(namespace, version).and_then(minor) }
    }

    /// What their makers are warned by: unless that is said, the same, so that one who makes a Deployment learns why it will have no pods.
    pub(super) fn warned(namespace: &Value) -> Self {
        let usual =
            label(namespace, "warn").map_or_else(|| Self::enforced(namespace), |level| Self { level: Level::parse(level), minor: None });
        Self { minor: label(namespace, "warn-version").map_or(usual.minor, minor), ..usual }
    }

    /// Whether what came with a release holds.
    pub(super) fn since(self, release: u32) -> bool {
        self.minor.is_none_or(|minor| minor >= release)
    }

    /// The same of the restricted level.
    pub(super) fn restricts_since(self, release: u32) -> bool {
        self.level == Level::Restricted && self.since(release)
    }
}

/// `baseline:v1.30`.
impl fmt::Display for Policy {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.level {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        };
        match self.minor {
            Some(minor) => write!(out, "{level}:v1.{minor}"),
            None => write!(out, "{level}:latest"),
        }
    }
}
