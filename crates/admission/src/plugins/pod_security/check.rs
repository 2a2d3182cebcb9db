//! Helpers for the rules of both levels: access to a pod's fields, and the formatting of violations.

use serde_json::{Map, Value};

use super::policy::Policy;

/// A rule that a pod violates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Violation {
    /// The short name of the violation.
    pub(super) reason: String,
    /// The offending fields and values.
    pub(super) detail: String,
}

impl Violation {
    pub(super) fn message(&self) -> String {
        if self.detail.is_empty() { self.reason.clone() } else { format!("{} ({})", self.reason, self.detail) }
    }
}

pub(super) fn violation(reason: impl Into<String>, detail: impl Into<String>) -> Option<Violation> {
    Some(Violation { reason: reason.into(), detail: detail.into() })
}

/// Checks a pod against one rule.
pub(super) type Rule = fn(&Pod<'_>) -> Option<Violation>;

/// A pod or pod template, and the policy that it is checked against.
pub(super) struct Pod<'a> {
    pub(super) policy: Policy,
    pub(super) spec: &'a Map<String, Value>,
    pub(super) annotations: Option<&'a Map<String, Value>>,
}

impl<'a> Pod<'a> {
    pub(super) fn at(object: &'a Value, prefix: &str, policy: Policy) -> Option<Pod<'a>> {
        let pod = object.pointer(prefix)?;
        let annotations = pod.pointer("/metadata/annotations").and_then(Value::as_object);
        Some(Pod { policy, spec: pod.get("spec")?.as_object()?, annotations })
    }

    pub(super) fn containers(&self) -> impl Iterator<Item = &'a Value> {
        containers_of(self.spec)
    }

    /// A field of the pod's own security context.
    pub(super) fn security(&self, field: &str) -> Option<&'a Value> {
        self.spec.get("securityContext")?.get(field).filter(|v| !v.is_null())
    }

    /// Names of the containers for which `bad` holds.
    pub(super) fn bad_containers(&self, bad: impl Fn(&Value) -> bool) -> Vec<&'a str> {
        self.containers().filter(|c| bad(c)).map(name).collect()
    }

    /// Finds `bad` values of a field that exists in the security contexts of both the pod and its containers. Returns who sets them, as `pod` and
    /// `container "a"`, and the values.
    pub(super) fn setters(&self, field: &str, bad: impl Fn(&Value) -> bool) -> (Vec<String>, Vec<&'a Value>) {
        let path = format!("/{field}");
        let of_pod = self.security(field).filter(|value| bad(value));
        let of_containers = self.containers().filter_map(|c| Some((name(c), security(c, &path).filter(|value| bad(value))?)));
        let (names, mut values): (Vec<&str>, Vec<&Value>) = of_containers.unzip();
        values.extend(of_pod);
        (of_pod.map(|_| "pod".to_owned()).into_iter().chain((!names.is_empty()).then(|| containers(&names))).collect(), values)
    }

    pub(super) fn volumes(&self) -> impl Iterator<Item = &'a Value> {
        self.spec.get("volumes").and_then(Value::as_array).into_iter().flatten()
    }

    /// Whether root in the pod is an unprivileged user of the host, which the standards take into account since 1.35.
    pub(super) fn is_relaxed_by_user_namespace(&self) -> bool {
        self.policy.since(35) && self.spec.get("hostUsers").and_then(Value::as_bool) == Some(false)
    }

    pub(super) fn is_windows(&self) -> bool {
        self.spec.get("os").and_then(|os| os.get("name")).and_then(Value::as_str) == Some("windows")
    }
}

/// The init, regular and ephemeral containers of a pod spec.
pub(super) fn containers_of(spec: &Map<String, Value>) -> impl Iterator<Item = &Value> {
    ["initContainers", "containers", "ephemeralContainers"].into_iter().filter_map(|list| spec.get(list)?.as_array()).flatten()
}

pub(super) fn name(object: &Value) -> &str {
    object.get("name").and_then(Value::as_str).unwrap_or_default()
}

/// A field of a container's security context.
pub(super) fn security<'a>(container: &'a Value, path: &str) -> Option<&'a Value> {
    container.get("securityContext")?.pointer(path).filter(|v| !v.is_null())
}

/// `container "a"` or `containers "a", "b"`.
pub(super) fn containers(names: &[&str]) -> String {
    noun_with_names("container", names)
}

/// The noun followed by the quoted names, such as `volumes "a", "b"`.
pub(super) fn noun_with_names(noun: &str, names: &[&str]) -> String {
    format!("{} {}", plural(noun, names.len()), quoted(names))
}

/// The noun in singular or plural, depending on `count`.
pub(super) fn plural(noun: &str, count: usize) -> String {
    format!("{noun}{}", if count == 1 { "" } else { "s" })
}

/// `"a", "b"`.
pub(super) fn quoted(names: &[&str]) -> String {
    names.iter().map(|n| format!("\"{n}\"")).collect::<Vec<_>>().join(", ")
}
