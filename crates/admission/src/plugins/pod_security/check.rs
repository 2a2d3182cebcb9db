//! What the rules look at, and how violations are told.

use serde_json::{Map, Value};

use super::policy::Policy;

/// One rule that a pod breaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Violation {
    /// Short name, as it is told.
    pub(super) reason: String,
    /// What exactly.
    pub(super) detail: String,
}

impl Violation {
    pub(super) fn told(&self) -> String {
        if self.detail.is_empty() { self.reason.clone() } else { format!("{} ({})", self.reason, self.detail) }
    }
}

pub(super) fn violation(reason: impl Into<String>, detail: impl Into<String>) -> Option<Violation> {
    Some(Violation { reason: reason.into(), detail: detail.into() })
}

/// What a pod does against a rule, if anything.
pub(super) type Rule = fn(&Pod<'_>) -> Option<Violation>;

/// A pod or a pod template, and what it is held to.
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

    /// Who has a `bad` value in a field that pod and containers both have in their security contexts, and those values.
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

    pub(super) fn is_windows(&self) -> bool {
        self.spec.get("os").and_then(|os| os.get("name")).and_then(Value::as_str) == Some("windows")
    }
}

/// All containers of a pod's spec, of all three lists.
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
    several("container", names)
}

/// The noun with its quoted names, in plural where there are several.
pub(super) fn several(noun: &str, names: &[&str]) -> String {
    format!("{} {}", plural(noun, names.len()), quoted(names))
}

/// The noun for so many.
pub(super) fn plural(noun: &str, count: usize) -> String {
    format!("{noun}{}", if count == 1 { "" } else { "s" })
}

/// `"a", "b"`.
pub(super) fn quoted(names: &[&str]) -> String {
    names.iter().map(|n| format!("\"{n}\"")).collect::<Vec<_>>().join(", ")
}
