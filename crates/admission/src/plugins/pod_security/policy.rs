//! The policy that a namespace's labels select: a level of the Pod Security Standards, as defined in one Kubernetes version.

use std::fmt;

use serde_json::Value;

pub(super) const LABEL_PREFIX: &str = "pod-security.kubernetes.io/";

/// A level of the Pod Security Standards, from the most to the least permissive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Privileged,
    Baseline,
    Restricted,
}

impl Level {
    /// An unknown level counts as the strictest, so that a typo does not leave a namespace unprotected.
    pub(super) fn parse(text: &str) -> Level {
        match text {
            "privileged" => Level::Privileged,
            "baseline" => Level::Baseline,
            _ => Level::Restricted,
        }
    }
}

/// A level, and the `x` of the version `v1.x` whose rules apply. `None` means `latest`.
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
    /// The policy whose violations are rejected.
    pub(super) fn enforced(namespace: &Value) -> Self {
        Self::of(namespace, "enforce", "enforce-version")
    }

    /// The policy whose violations are recorded in the audit log.
    pub(super) fn audited(namespace: &Value) -> Self {
        Self::of(namespace, "audit", "audit-version")
    }

    fn of(namespace: &Value, level: &str, version: &str) -> Self {
        Self { level: label(namespace, level).map_or(Level::Privileged, Level::parse), minor: label(namespace, version).and_then(minor) }
    }

    /// The policy whose violations cause warnings. It defaults to the enforced one, so that the author of a Deployment learns why it gets no pods.
    pub(super) fn warned(namespace: &Value) -> Self {
        let fallback =
            label(namespace, "warn").map_or_else(|| Self::enforced(namespace), |level| Self { level: Level::parse(level), minor: None });
        Self { minor: label(namespace, "warn-version").map_or(fallback.minor, minor), ..fallback }
    }

    /// Whether a rule that was added in version `v1.{release}` applies.
    pub(super) fn since(self, release: u32) -> bool {
        self.minor.is_none_or(|minor| minor >= release)
    }

    /// Like [`Policy::since`], for a rule of the restricted level.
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
