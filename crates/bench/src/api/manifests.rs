//! What the extension workloads install. Each object is named after the run, and concerns only that run's objects.

use serde_json::{Value, json};

use super::objects::RUN_LABEL;

/// A custom object has this many sections, each with the rules of [`SECTION_RULES`].
const SECTIONS: usize = 10;
const SECTION_RULES: [&str; 5] = [
    "self.min <= self.max",
    "self.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')",
    "self.mode in ['fast', 'safe'] && (self.mode != 'safe' || has(self.timeout))",
    "self.ports.all(a, self.ports.exists_one(b, a == b))",
    "!has(self.timeout) || duration(self.timeout) <= duration('1h')",
];
/// One policy each. The first is the one that an object without data fails.
const POLICY_RULES: [&str; 10] = [
    "has(object.data) && 'data' in object.data",
    "object.metadata.name.matches('^[a-z0-9-]+$')",
    "!object.metadata.name.startsWith('kube-')",
    "object.metadata.labels.all(key, key.size() < 64 && !key.contains('secret'))",
    "!has(object.data) || object.data.all(key, object.data[key].size() < 1000000)",
    "!has(object.immutable) || !object.immutable",
    "request.userInfo.username != 'system:anonymous'",
    "namespaceObject.metadata.name == request.namespace",
    "oldObject == null || oldObject.metadata.labels == object.metadata.labels",
    "object.metadata.?annotations['owner'].orValue('nobody').lowerAscii() != 'root'",
];

const ADMISSION: &str = "/apis/admissionregistration.k8s.io/v1";

/// An object, and the path of its collection.
pub(super) type Manifest = (String, Value);

/// The fields by which a webhook or a policy selects the creation of the run's ConfigMaps. `rules` is the name of its rules field.
fn selection(run: &str, rules: &str) -> Value {
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"], "operations": ["CREATE"]});
    json!({rules: [rule], "objectSelector": {"matchLabels": {RUN_LABEL: run}}})
}

pub(super) fn webhook(run: &str, client_config: Value) -> Vec<Manifest> {
    let mut webhook = selection(run, "rules");
    webhook["name"] = json!("bench.tricorn.example");
    webhook["clientConfig"] = client_config;
    webhook["sideEffects"] = json!("None");
    webhook["admissionReviewVersions"] = json!(["v1"]);
    vec![(format!("{ADMISSION}/mutatingwebhookconfigurations"), json!({"metadata": {"name": run}, "webhooks": [webhook]}))]
}

/// The policy that tells when they are in force comes last.
pub(super) fn policies(run: &str) -> Vec<Manifest> {
    let one = |(number, expression)| {
        let name = format!("{run}-{number}");
        let policy = json!({"matchConstraints": selection(run, "resourceRules"), "validations": [{"expression": expression}]});
        let binding = json!({"policyName": name, "validationActions": ["Deny"]});
        [("validatingadmissionpolicies", policy), ("validatingadmissionpolicybindings", binding)]
            .map(|(plural, spec)| (format!("{ADMISSION}/{plural}"), json!({"metadata": {"name": name}, "spec": spec})))
    };
    POLICY_RULES.into_iter().enumerate().rev().flat_map(one).collect()
}

/// The group of the run's custom resource `widgets`.
pub(super) fn group(run: &str) -> String {
    format!("{run}.tricorn.example")
}

fn definition(run: &str, specs: &[(&str, Value)], conversion: &Value) -> Vec<Manifest> {
    let version = |(name, properties): &(&str, Value)| {
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": properties}}});
        json!({"name": name, "served": true, "storage": *name == "v1", "schema": {"openAPIV3Schema": schema}})
    };
    let spec = json!({
        "group": group(run), "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
        "versions": Vec::from_iter(specs.iter().map(version)), "conversion": conversion,
    });
    let crd = json!({"metadata": {"name": format!("widgets.{}", group(run))}, "spec": spec});
    vec![("/apis/apiextensions.k8s.io/v1/customresourcedefinitions".to_owned(), crd)]
}

fn sections(section: &Value) -> Value {
    (0..SECTIONS).map(|number| (format!("section{number}"), section.clone())).collect()
}

/// A CRD with 50 CEL rules.
pub(super) fn definition_with_rules(run: &str) -> Vec<Manifest> {
    let (number, text) = (json!({"type": "integer"}), json!({"type": "string", "maxLength": 63}));
    let ports = json!({"type": "array", "maxItems": 16, "items": number});
    let section = json!({
        "type": "object", "properties": {"min": number, "max": number, "name": text, "mode": text, "timeout": text, "ports": ports},
        "x-kubernetes-validations": SECTION_RULES.map(|rule| json!({"rule": rule})),
    });
    definition(run, &[("v1", sections(&section))], &json!({"strategy": "None"}))
}

/// A spec that passes those rules.
pub(super) fn spec_with_rules() -> Value {
    sections(&json!({"min": 1, "max": 3, "name": "front-end", "mode": "safe", "timeout": "90s", "ports": [80, 443, 8080]}))
}

/// A CRD with two versions and a conversion webhook. The stored one is preferred, or controllers would convert objects before the lists.
pub(super) fn converted_definition(run: &str, client_config: &Value) -> Vec<Manifest> {
    let conversion = json!({"strategy": "Webhook", "webhook": {"clientConfig": client_config, "conversionReviewVersions": ["v1"]}});
    definition(run, &[("v1", json!({"data": {"type": "string"}})), ("v1beta1", json!({"payload": {"type": "string"}}))], &conversion)
}
