#![allow(clippy::unwrap_used)]
use crate::audit::{Audit, AuditLog, AuditMode, Rotation};
use crate::testing::TestApi;
use http::Request;
use http::header::{CONTENT_TYPE, WARNING};
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tricorn_meta::UserInfo;
use tricorn_meta::json::text;
use tricorn_registry::WriteOptions;

const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
/// Costs between a third of the limit for one expression and that limit.
const COSTLY: &str = "lists.range(250).all(a, lists.range(250).all(b, a + b >= 0))";

fn phase(spec: &Value) -> &'static str {
    if spec["mutations"].is_null() { "validating" } else { "mutating" }
}

fn merged(mut base: Value, patch: &Value) -> Value {
    tricorn_patch::merge_patch(&mut base, patch).unwrap();
    base
}

/// A policy for ConfigMaps with the label `policy=NAME`.
fn policy(name: &str, spec: &Value) -> Value {
    let rule = json!({"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"]});
    let constraints = json!({"resourceRules": [rule], "objectSelector": {"matchLabels": {"policy": name}}});
    let defaults = json!({"matchConstraints": constraints, "reinvocationPolicy": (phase(spec) == "mutating").then_some("Never")});
    json!({"metadata": {"name": name}, "spec": merged(defaults, spec)})
}

fn binding(name: &str, spec: &Value) -> Value {
    json!({"metadata": {"name": name}, "spec": merged(json!({"policyName": name, "validationActions": ["Deny"]}), spec)})
}

fn checks(expression: &str) -> Value {
    json!({"validations": [{"expression": expression}]})
}

fn applies(expression: &str) -> Value {
    json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": expression}})
}

fn patches(expression: &str) -> Value {
    json!({"patchType": "JSONPatch", "jsonPatch": {"expression": expression}})
}

/// Creates a policy and a binding of the same name.
async fn install(api: &TestApi, name: &str, spec: &Value, binding_spec: &Value) {
    api.create(&format!("{GROUP}/{}admissionpolicies", phase(spec)), &policy(name, spec)).await;
    api.create(&format!("{GROUP}/{}admissionpolicybindings", phase(spec)), &binding(name, binding_spec)).await;
}

fn map(policy: &str) -> Value {
    json!({"metadata": {"name": "m", "labels": {"policy": policy}}, "data": {"a": "1"}})
}

struct Response {
    code: u16,
    body: Value,
    warnings: Vec<String>,
}

impl Response {
    /// What follows the names of the policy and the binding in a denial.
    fn denial(&self) -> &str {
        text(&self.body, "message").split_once("denied request: ").map_or("", |(_, why)| why)
    }
}

async fn post_as(api: &TestApi, user: UserInfo, path: &str, object: &Value) -> Response {
    let request = Request::post(format!("{path}?dryRun=All")).header(CONTENT_TYPE, "application/json");
    let (head, body) = api.request_as(user, request, object.to_string()).await.into_parts();
    Response {
        code: head.status.as_u16(),
        body: serde_json::from_slice(&body.collect().await.unwrap().to_bytes()).unwrap(),
        warnings: head.headers.get_all(WARNING).iter().map(|warning| warning.to_str().unwrap().to_owned()).collect(),
    }
}

fn eve() -> UserInfo {
    UserInfo::new("eve", ["system:authenticated"])
}

/// Tries to create a ConfigMap that the policy applies to.
async fn attempt(api: &TestApi, policy: &str) -> Response {
    post_as(api, UserInfo::new("admin", ["system:masters"]), MAPS, &map(policy)).await
}

#[tokio::test]
async fn a_policy_applies_from_the_next_request_until_it_is_unbound() {
    let api = TestApi::start().await;
    let rule = json!({"expression": "object.data.a == '2'", "messageExpression": "'a is ' + object.data.a", "reason": "Forbidden"});
    assert_eq!(attempt(&api, "p").await.code, 201);
    install(&api, "p", &json!({"validations": [rule]}), &json!({})).await;
    let denied = attempt(&api, "p").await;
    let message = "configmaps \"m\" is forbidden: ValidatingAdmissionPolicy 'p' with binding 'p' denied request: a is 1";
    assert_eq!((denied.code, text(&denied.body, "reason"), text(&denied.body, "message")), (403, "Forbidden", message));
    assert_eq!(attempt(&api, "other").await.code, 201);

    api.patch(&format!("{GROUP}/validatingadmissionpolicies/p"), &json!({"spec": checks("false")})).await;
    let denied = attempt(&api, "p").await;
    assert_eq!((denied.code, denied.denial()), (422, "failed expression: false"));
    let series = "apiserver_validating_admission_policy_check_total{policy=\"p\",policy_binding=\"p\",error_type=\"invalid_error\",\
                  enforcement_action=\"deny\"} 2";
    assert!(api.server.render_metrics().unwrap().contains(series));

    api.delete(&format!("{GROUP}/validatingadmissionpolicybindings/p")).await;
    assert_eq!(attempt(&api, "p").await.code, 201);
    api.stop().await;
}

#[tokio::test]
async fn expressions_see_the_request_and_follow_the_failure_policy() {
    let api = TestApi::start().await;
    let with = |expression, more: Value| merged(checks(expression), &more);
    let conditions =
        |all: [&str; 2]| json!({"matchConditions": [{"name": "a", "expression": all[0]}, {"name": "b", "expression": all[1]}]});
    let variables = json!({"variables": [{"name": "bad", "expression": "object.x"}, {"name": "good", "expression": "1 + 1"}]});
    let no_key = "expression 'object.x == 1' resulted in error: no such key: x";
    let cases = [
        (checks("request.operation == 'CREATE' && request.dryRun && request.userInfo.username == 'admin' && oldObject == null"), ""),
        (checks("namespaceObject.metadata.name == request.namespace && !has(request.subResource)"), ""),
        (checks("object.x == 1"), no_key),
        (with("object.x == 1", json!({"failurePolicy": "Ignore"})), ""),
        (with("false", json!({"failurePolicy": "Ignore"})), "failed expression: false"),
        (with("false", conditions(["object.x == 1", "false"])), ""),
        (with("true", conditions(["object.x == 1", "true"])), no_key),
        (with("variables.good == 2", variables.clone()), ""),
        (
            with("variables.bad == 2", variables),
            "expression 'variables.bad == 2' resulted in error: composited variable \"bad\" fails to evaluate: no such key: x",
        ),
        (json!({"validations": [{"expression": "false", "message": "static", "messageExpression": "'' + object.x"}]}), "static"),
        (json!({"validations": [{"expression": "false", "message": "static", "messageExpression": "'two\\nlines'"}]}), "static"),
    ];
    for (index, (spec, expected)) in cases.iter().enumerate() {
        let name = format!("p{index}");
        install(&api, &name, spec, &json!({})).await;
        let response = attempt(&api, &name).await;
        assert_eq!((response.code, response.denial()), (if expected.is_empty() { 201 } else { 422 }, *expected), "{spec}");
    }
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_expression_over_its_cost_is_stopped() {
    let api = TestApi::start().await;
    let endless = "lists.range(999).all(a, lists.range(999).all(b, lists.range(999).all(c, lists.range(999).all(d, a + b + c + d >= 0))))";
    let conditions: Vec<Value> = (0..10).map(|index| json!({"name": format!("c{index}"), "expression": COSTLY})).collect();
    install(&api, "within", &checks(COSTLY), &json!({})).await;
    install(&api, "endless", &checks(endless), &json!({})).await;
    install(&api, "budget", &merged(checks("true"), &json!({"matchConditions": conditions})), &json!({})).await;
    assert_eq!(attempt(&api, "within").await.code, 201);
    assert!(attempt(&api, "endless").await.denial().ends_with("operation cancelled: actual cost limit exceeded"));
    assert!(attempt(&api, "budget").await.denial().starts_with("validation failed due to running out of cost budget"));
    api.stop().await;
}

#[tokio::test]
async fn a_long_chain_of_variables_fails_without_overflowing_the_stack() {
    let api = TestApi::start().await;
    let variable = |index: usize| {
        let expression = index.checked_sub(1).map_or("1".to_owned(), |before| format!("variables.v{before}"));
        json!({"name": format!("v{index}"), "expression": expression})
    };
    let variables: Vec<Value> = (0..5000).map(variable).collect();
    install(&api, "p", &merged(checks("variables.v4999 == 1"), &json!({"variables": variables})), &json!({})).await;
    assert_eq!(attempt(&api, "p").await.code, 422);
    api.stop().await;
}

#[tokio::test]
async fn violations_can_warn_and_annotate_the_audit_event() {
    let folder = tempfile::tempdir().unwrap();
    let (policy_file, path) = (folder.path().join("policy.yaml"), folder.path().join("audit.log"));
    std::fs::write(&policy_file, "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata}]}").unwrap();
    let log = AuditLog { path: path.clone(), mode: AuditMode::Batch, rotation: Rotation::default() };
    let audit = Audit::start(&policy_file, Some(log), None).await.unwrap();
    let api = TestApi::with(|config| config.audit = Some(audit.clone())).await;
    let spec = json!({
        "validations": [{"expression": "true"}, {"expression": "false", "message": "no"}],
        "auditAnnotations": [{"key": "a", "valueExpression": "'a=' + object.data.a"}, {"key": "none", "valueExpression": "null"}],
    });
    install(&api, "p", &spec, &json!({"validationActions": ["Warn", "Audit"]})).await;

    let response = attempt(&api, "p").await;
    assert_eq!(response.code, 201);
    assert_eq!(response.warnings, ["299 - \"Validation failed for ValidatingAdmissionPolicy 'p' with binding 'p': no\""]);
    audit.flush().await;
    let event: Value = serde_json::from_str(std::fs::read_to_string(path).unwrap().lines().last().unwrap()).unwrap();
    let failure = r#"[{"message":"no","policy":"p","binding":"p","expressionIndex":1,"validationActions":["Warn","Audit"]}]"#;
    assert_eq!(event["annotations"]["validation.policy.admission.k8s.io/validation_failure"], failure);
    assert_eq!((&event["annotations"]["p/a"], &event["annotations"]["p/none"]), (&json!("a=1"), &Value::Null));
    api.stop().await;
}

#[tokio::test]
async fn params_are_found_by_name_or_by_labels() {
    let api = TestApi::start().await;
    for (name, allowed) in [("one", "1"), ("two", "2")] {
        api.create(MAPS, &json!({"metadata": {"name": name, "labels": {"param": "yes"}}, "data": {"allowed": allowed}})).await;
    }
    let rule = json!({"expression": "object.data.a == params.data.allowed", "messageExpression": "'see ' + params.metadata.name"});
    let cases = [
        ("ConfigMap", json!({"name": "one"}), ""),
        ("ConfigMap", json!({"name": "two"}), "see two"),
        ("ConfigMap", json!({"selector": {"matchLabels": {"param": "yes"}}}), "see two"),
        ("ConfigMap", json!({"name": "two", "namespace": "other", "parameterNotFoundAction": "Allow"}), ""),
        (
            "ConfigMap",
            json!({"selector": {"matchLabels": {"param": "no"}}}),
            "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction",
        ),
        (
            "Namespace",
            json!({"name": "default", "namespace": "default"}),
            "failed to configure binding: paramRef.namespace must not be provided for a cluster-scoped `paramKind`",
        ),
        (
            "Missing",
            json!({"name": "one"}),
            "failed to configure policy: failed to find resource referenced by paramKind: '/v1, Kind=Missing'",
        ),
    ];
    for (index, (kind, reference, expected)) in cases.into_iter().enumerate() {
        let (name, spec) = (format!("p{index}"), json!({"validations": [rule], "paramKind": {"apiVersion": "v1", "kind": kind}}));
        install(&api, &name, &spec, &json!({"paramRef": merged(json!({"parameterNotFoundAction": "Deny"}), &reference)})).await;
        let response = attempt(&api, &name).await;
        assert_eq!((response.code == 201, response.denial()), (expected.is_empty(), expected), "{reference}");
    }
    api.patch(&format!("{MAPS}/two"), &json!({"data": {"allowed": "1"}})).await;
    assert_eq!(attempt(&api, "p2").await.code, 201);
    api.stop().await;
}

#[tokio::test]
async fn the_authorizer_answers_for_the_requesting_user() {
    let api = TestApi::start().await;
    api.allow_eve(&json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["create"]}]));
    let both = "authorizer.requestResource.check('create').allowed() && authorizer.group('').resource('secrets').check('get').allowed()";
    install(&api, "p", &checks(both), &json!({})).await;
    assert_eq!(attempt(&api, "p").await.code, 201);
    assert_eq!(post_as(&api, eve(), MAPS, &map("p")).await.denial(), format!("failed expression: {both}"));
    api.allow_eve(&json!([{"apiGroups": [""], "resources": ["configmaps", "secrets"], "verbs": ["create", "get"]}]));
    assert_eq!(post_as(&api, eve(), MAPS, &map("p")).await.code, 201);
    api.stop().await;
}

#[tokio::test]
async fn an_author_must_be_allowed_to_read_the_params() {
    let api = TestApi::start().await;
    api.allow_eve(&json!([
        {"apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"], "verbs": ["create"]},
        {"apiGroups": [""], "resources": ["secrets"], "resourceNames": ["own"], "verbs": ["get"]},
    ]));
    let (policies, bindings) = (format!("{GROUP}/validatingadmissionpolicies"), format!("{GROUP}/validatingadmissionpolicybindings"));
    let spec = merged(checks("true"), &json!({"paramKind": {"apiVersion": "v1", "kind": "Secret"}}));
    let refused = post_as(&api, eve(), &policies, &policy("p", &spec)).await;
    assert_eq!((refused.code, &refused.body["details"]["causes"][0]["field"]), (422, &json!("spec.paramKind")));
    api.create(&policies, &policy("p", &spec)).await;
    for (policy, secret, code) in [("p", "own", 201), ("p", "other", 422), ("not-yet", "own", 422)] {
        let spec = json!({"paramRef": {"name": secret, "parameterNotFoundAction": "Deny"}});
        assert_eq!(post_as(&api, eve(), &bindings, &binding(policy, &spec)).await.code, code, "{policy} {secret}");
    }
    api.stop().await;
}

#[tokio::test]
async fn a_stored_policy_that_does_not_compile_is_readable_and_follows_its_failure_policy() {
    let api = TestApi::start().await;
    let (broken, policies) = (policy("p", &checks("gone()")), format!("{GROUP}/validatingadmissionpolicies"));
    assert_eq!(api.post(&policies, &broken).await.0, 422);
    let handler = api.server.storage.any_version("admissionregistration.k8s.io", "validatingadmissionpolicies").unwrap();
    let stored =
        merged(broken, &json!({"apiVersion": handler.api_version(), "kind": handler.kind, "metadata": {"uid": "u", "generation": 1}}));
    api.server.storage.registry.create(&handler.stored, "", "p", stored, WriteOptions::default()).await.unwrap();
    api.create(&format!("{GROUP}/validatingadmissionpolicybindings"), &binding("p", &json!({}))).await;

    assert_eq!(api.get(&format!("{policies}/p"), "application/json").await.0, 200);
    assert!(
        attempt(&api, "p").await.denial().starts_with("compilation error: compilation failed: ERROR: <input>:1:5: undeclared reference")
    );
    assert_eq!(attempt(&api, "other").await.code, 201);
    assert_eq!(api.patch(&format!("{policies}/p"), &json!({"spec": {"failurePolicy": "Ignore"}})).await.0, 200);
    assert_eq!(attempt(&api, "p").await.code, 201);
    api.stop().await;
}

#[tokio::test]
async fn mutations_apply_in_order_and_follow_the_failure_policy() {
    let api = TestApi::start().await;
    let append = applies("Object{data: {'a': object.data.a + '+'}}");
    let (failing, failed_test) =
        (patches("[JSONPatch{op: 'add', path: '/x/y', value: 1}]"), "JSONPatch{op: 'test', path: '/kind', value: 'Pod'}");
    let cases = [
        (
            json!({"mutations": [append, patches("[JSONPatch{op: 'copy', from: '/data/a', path: '/data/b'}]")]}),
            json!({"a": "1+", "b": "1+"}),
        ),
        (json!({"mutations": [append], "reinvocationPolicy": "IfNeeded"}), json!({"a": "1++"})),
        (json!({"mutations": [append], "matchConditions": [{"name": "c", "expression": "false"}]}), json!({"a": "1"})),
        (json!({"mutations": [patches(&format!("[JSONPatch{{op: 'remove', path: '/data/a'}}, {failed_test}]"))]}), json!({"a": "1"})),
        (json!({"mutations": [failing, append], "failurePolicy": "Ignore"}), json!({"a": "1+"})),
    ];
    for (index, (spec, expected)) in cases.iter().enumerate() {
        let name = format!("p{index}");
        install(&api, &name, spec, &json!({})).await;
        let response = attempt(&api, &name).await;
        assert_eq!(response.body["data"], *expected, "{spec}: {}", response.body);
    }
    install(&api, "fails", &json!({"mutations": [failing, append]}), &json!({})).await;
    let denied = attempt(&api, "fails").await;
    let why = "JSON Patch: add operation does not apply: doc is missing path: \"/x/y\": missing value";
    assert_eq!((denied.code, text(&denied.body, "reason"), denied.denial()), (403, "Invalid", why));

    // A policy that matches every operation sees a DELETE, which has nothing to mutate.
    api.create(MAPS, &map("p0")).await;
    assert_eq!(api.delete(&format!("{MAPS}/m")).await.0, 200);
    api.stop().await;
}

#[tokio::test]
async fn mutations_cannot_grow_an_object_without_bound() {
    let api = TestApi::start().await;
    let fourfold = patches("[JSONPatch{op: 'add', path: '/data/a', value: object.data.a + object.data.a + object.data.a + object.data.a}]");
    install(&api, "p", &json!({"mutations": vec![fourfold; 12]}), &json!({})).await;
    assert!(attempt(&api, "p").await.denial().ends_with("more than the limit of 4194304"));
    api.stop().await;
}
