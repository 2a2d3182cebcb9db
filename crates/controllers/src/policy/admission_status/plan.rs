//! The status of a ValidatingAdmissionPolicy, given the OpenAPI documents of the kinds that it names.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::{Value, json};
use tricorn_meta::gvk::split_api_version;
use tricorn_meta::json::{int, list, object, text};
use tricorn_meta::{GroupVersionKind, names};
use tricorn_schema::admission_cel::{Compiler, Usage};
use tricorn_schema::kinds::validate_create;
use tricorn_schema::openapi::resolved_schema;

/// A policy is checked against at most this many kinds, as upstream.
const MAX_KINDS: usize = 10;
/// The kinds are looked for among this many combinations of the groups, versions and resources in its rules.
const MAX_CANDIDATES: usize = 256;
/// Starts the warning about a stored expression that would be refused today.
const STALE: &str = "the expression no longer compiles, so the failure policy applies: ";

/// Returns the warnings about expressions that do not compile, unless the status is up to date. An upgrade can change them for a generation
/// that has been checked.
pub(super) fn stale_expressions_if_due(policy: &Value) -> Option<Vec<Value>> {
    let errors = validate_create("admissionregistration.k8s.io", "ValidatingAdmissionPolicy", false, policy);
    let stale: Vec<Value> = errors
        .iter()
        .filter(|error| error.path.as_str().ends_with("xpression"))
        .map(|error| json!({"fieldRef": error.path.as_str(), "warning": format!("{STALE}{}", error.detail)}))
        .collect();
    let reported = list(policy, "status.typeChecking.expressionWarnings").iter().filter(|one| text(one, "warning").starts_with(STALE));
    (int(policy, "metadata.generation") > int(policy, "status.observedGeneration") || !reported.eq(&stale)).then_some(stale)
}

/// The path of a group version in the API, unless its names could not be part of one.
fn path_of(group: &str, version: &str) -> Option<String> {
    let is_valid = names::dns1123_subdomain(version).is_empty() && (group.is_empty() || names::dns1123_subdomain(group).is_empty());
    is_valid.then(|| if group.is_empty() { format!("/api/{version}") } else { format!("/apis/{group}/{version}") })
}

/// The resources that the rules name without wildcards, each with the path of its group version.
fn candidates(policy: &Value) -> impl Iterator<Item = (String, &str)> {
    fn texts<'a>(rule: &'a Value, field: &str) -> impl Iterator<Item = &'a str> + use<'a> {
        list(rule, field).iter().filter_map(Value::as_str)
    }
    let all = list(policy, "spec.matchConstraints.resourceRules").iter().flat_map(|rule| {
        let versions = texts(rule, "apiGroups").flat_map(move |group| texts(rule, "apiVersions").map(move |version| (group, version)));
        versions.flat_map(move |(group, version)| texts(rule, "resources").map(move |resource| (group, version, resource)))
    });
    let named = all.take(MAX_CANDIDATES).filter(|(.., resource)| !resource.contains(['*', '/']));
    named.filter_map(|(group, version, resource)| Some((path_of(group, version)?, resource)))
}

/// The path of the group version of the policy's `paramKind`, and that kind.
fn param_kind(policy: &Value) -> Option<(String, GroupVersionKind)> {
    let (group, version) = split_api_version(text(policy, "spec.paramKind.apiVersion"));
    Some((path_of(group, version)?, GroupVersionKind::new(group, version, text(policy, "spec.paramKind.kind"))))
}

/// The group versions whose OpenAPI documents [`status_patch`] needs, such as `/apis/apps/v1`.
pub(super) fn document_paths(policy: &Value) -> BTreeSet<String> {
    candidates(policy).map(|(path, _)| path).chain(param_kind(policy).map(|(path, _)| path)).collect()
}

/// The kind that the operations on a resource's collection name.
fn kind_of(document: &Value, path: &str, resource: &str) -> Option<GroupVersionKind> {
    let collections = [format!("{path}/{resource}"), format!("{path}/namespaces/{{namespace}}/{resource}")];
    let mut operations = collections.iter().filter_map(|collection| document["paths"][collection].as_object()).flat_map(|all| all.values());
    serde_json::from_value(operations.find_map(|operation| operation.get("x-kubernetes-group-version-kind"))?.clone()).ok()
}

/// The schema of a kind, without references.
fn schema_of(document: &Value, kind: &GroupVersionKind) -> Option<Value> {
    let (schemas, kind) = (object(document, "components.schemas")?, json!(kind));
    let (name, _) = schemas.iter().find(|(_, schema)| list(schema, "x-kubernetes-group-version-kind").contains(&kind))?;
    resolved_schema(schemas, name)
}

/// The merge patch that sets the status. `stale` comes from [`stale_expressions_if_due`], and `documents` are keyed by [`document_paths`].
pub(super) fn status_patch(policy: &Value, stale: Vec<Value>, documents: &HashMap<String, Value>) -> Value {
    let spec = &policy["spec"];
    let params = param_kind(policy).and_then(|(path, kind)| Some((schema_of(documents.get(&path)?, &kind)?, kind)));
    let compiler_for = |(path, resource): (String, &str)| {
        let document = documents.get(&path)?;
        let kind = kind_of(document, &path, resource)?;
        let mut compiler = Compiler::for_policy(spec).with_kind(&["object", "oldObject"], &kind.kind, &schema_of(document, &kind)?);
        if let Some((schema, kind)) = &params {
            compiler = compiler.with_kind(&["params"], &format!("{}Params", kind.kind), schema);
        }
        // As upstream, a variable that does not fit the kind is not reported, and is `dyn` from then on.
        list(spec, "variables").iter().for_each(|one| _ = compiler.add_variable(text(one, "name"), text(one, "expression")));
        Some((kind, compiler))
    };
    let compilers: BTreeMap<GroupVersionKind, Compiler> = candidates(policy).filter_map(compiler_for).take(MAX_KINDS).collect();

    let mut warnings = Vec::new();
    for (index, validation) in list(spec, "validations").iter().enumerate() {
        for (field, usage) in [("expression", Usage::Validation), ("messageExpression", Usage::Message)] {
            let (source, field_ref) = (text(validation, field), format!("spec.validations[{index}].{field}"));
            if source.is_empty() || stale.iter().any(|warning| warning["fieldRef"] == field_ref) {
                continue;
            }
            let problem = |(kind, compiler): (_, &Compiler)| Some(format!("{kind}: {}\n", compiler.check(usage, source).err()?));
            let problems: Vec<String> = compilers.iter().filter_map(problem).collect();
            warnings.extend((!problems.is_empty()).then(|| json!({"fieldRef": field_ref, "warning": problems.join("\n")})));
        }
    }
    let warnings = Some([stale, warnings].concat()).filter(|warnings| !warnings.is_empty());
    json!({
        "metadata": {"uid": policy["metadata"]["uid"]},
        "status": {"observedGeneration": policy["metadata"]["generation"], "typeChecking": {"expressionWarnings": warnings}},
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_stored_expression_that_no_longer_compiles_is_reported_once() {
        let spec = json!({"validations": [{"expression": "true"}], "matchConditions": [{"name": "c", "expression": "gone()"}]});
        let mut policy = json!({"metadata": {"name": "p", "generation": 1}, "spec": spec, "status": {"observedGeneration": 1}});
        let stale = stale_expressions_if_due(&policy).unwrap();
        policy["status"] = status_patch(&policy, stale, &HashMap::new())["status"].take();
        let [warning] = list(&policy, "status.typeChecking.expressionWarnings") else { panic!("{policy}") };
        assert_eq!(warning["fieldRef"], "spec.matchConditions[0].expression");
        assert!(text(warning, "warning").contains("undeclared reference to 'gone'"), "{warning}");
        assert_eq!(stale_expressions_if_due(&policy), None);
    }
}
