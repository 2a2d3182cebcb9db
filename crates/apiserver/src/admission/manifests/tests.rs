#![allow(clippy::unwrap_used)]
use super::*;
use crate::testing::{MockWebhook, TestApi, within};
use axum::response::IntoResponse;
use serde_json::json;
use tempfile::TempDir;
use tokio_util::task::AbortOnDropHandle;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";
const POLICY: &str = r#"apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: names.static.k8s.io}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: ["*"], apiVersions: ["*"], operations: [CREATE], resources: [configmaps, validatingadmissionpolicybindings]}
  validations:
    - expression: object.metadata.name != 'refused'
"#;
const BINDING: &str = "apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: names.static.k8s.io}
spec: {policyName: names.static.k8s.io, validationActions: [Deny]}
";

/// Writes `manifests` and a configuration that gives their directory to each plugin, and loads it.
async fn load(manifests: &[(&str, &str)]) -> (TempDir, Result<Arc<AdmissionManifests>, String>) {
    let (root, mut plugins) = (tempfile::tempdir().unwrap(), Vec::new());
    for (name, text) in manifests {
        let (directory, plugin) = (root.path().join(name), PLUGINS.into_iter().find(|plugin| plugin.name == *name).unwrap());
        std::fs::create_dir_all(directory.join("skipped.yaml")).unwrap();
        std::fs::write(directory.join("a.yaml"), text).unwrap();
        std::fs::write(directory.join("a.yaml~"), "{").unwrap();
        std::fs::write(directory.join("empty.yml"), "").unwrap();
        let configuration =
            json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": plugin.configuration, "staticManifestsDir": directory});
        plugins.push(json!({"name": name, "configuration": configuration}));
    }
    let loaded = load_plugins(root.path(), &plugins.into()).await;
    (root, loaded)
}

async fn load_plugins(root: &Path, plugins: &Value) -> Result<Arc<AdmissionManifests>, String> {
    let text = format!("\u{feff}apiVersion: apiserver.config.k8s.io/v1\r\nkind: AdmissionConfiguration\r\nplugins: {plugins}\r\n");
    std::fs::write(root.join("admission.yaml"), text).unwrap();
    AdmissionManifests::load(&root.join("admission.yaml"), &PluginSelection::default()).await
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn webhooks(kind: &str, name: &str, client: &Value) -> Value {
    let rule = json!({"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["CREATE"], "resources": ["configmaps", "validatingwebhookconfigurations"]});
    let webhook =
        json!({"name": "a.example.org", "clientConfig": client, "rules": [rule], "sideEffects": "None", "admissionReviewVersions": ["v1"]});
    json!({"apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": name}, "webhooks": [webhook]})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_applies_even_to_bindings_and_survives_a_bad_reload() {
    let saved = format!("\u{feff}# ours\n---\n{POLICY}---\n# nothing\n---\n{BINDING}---\n").replace('\n', "\r\n");
    let (root, manifests) = load(&[("ValidatingAdmissionPolicy", &saved)]).await;
    let manifests = manifests.unwrap();
    let api = TestApi::with(|config| config.admission_manifests = manifests.clone()).await;
    let _reloading = AbortOnDropHandle::new(tokio::spawn(manifests.run()));
    let code = async |name| api.post(&format!("{MAPS}?dryRun=All"), &named(name)).await.0;
    assert_eq!((code("refused").await, code("other").await), (422, 201));
    let binding = json!({"metadata": {"name": "refused"}, "spec": {"policyName": "a", "validationActions": ["Deny"]}});
    let (_, denial) = api.post(&format!("{GROUP}/validatingadmissionpolicybindings"), &binding).await;
    assert!(denial["message"].as_str().unwrap().contains("names.static.k8s.io"), "{denial}");

    let reload = async |text: &str, status: &str, count: u8| {
        std::fs::write(root.path().join("ValidatingAdmissionPolicy/a.yaml"), text).unwrap();
        let is_counted = |line: &str| {
            line.starts_with("apiserver_manifest_admission_config_controller_automatic_reloads_total")
                && line.contains(status)
                && line.ends_with(&format!(" {count}"))
        };
        while !api.server.render_metrics().unwrap().lines().any(is_counted) {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    within(reload(BINDING, "failure", 1)).await;
    assert_eq!(code("refused").await, 422);
    within(reload(&saved.replace("refused", "other"), "success", 2)).await;
    assert_eq!((code("refused").await, code("other").await), (201, 422));
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_four_plugins_run_and_only_manifests_see_configurations() {
    let allow = async |review: Value| {
        let response = json!({"uid": review["request"]["uid"], "allowed": true});
        axum::Json(json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response})).into_response()
    };
    let (from_file, stored) = (MockWebhook::start(allow).await, MockWebhook::start(allow).await);
    let [mutating, validating] = ["MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"]
        .map(|kind| json!({"apiVersion": "v1", "kind": "List", "items": [webhooks(kind, "a.static.k8s.io", &from_file.client_config())]}));
    let mutation = "reinvocationPolicy: Never\n  mutations:\n    - patchType: ApplyConfiguration\n      applyConfiguration: {expression: \"Object{data: {'a': 'b'}}\"}";
    let policy = POLICY.replace("validations:\n    - expression: object.metadata.name != 'refused'", mutation);
    let policy = format!("{policy}---\n{}", BINDING.replace(", validationActions: [Deny]", "")).replace("Validating", "Mutating");
    let (_root, manifests) = load(&[
        ("MutatingAdmissionWebhook", &mutating.to_string()),
        ("ValidatingAdmissionWebhook", &validating.to_string()),
        ("MutatingAdmissionPolicy", &policy),
    ])
    .await;
    let api = TestApi::with(|config| config.admission_manifests = manifests.unwrap()).await;
    for name in ["first", "second"] {
        let configuration = webhooks("ValidatingWebhookConfiguration", name, &stored.client_config());
        api.create(&format!("{GROUP}/validatingwebhookconfigurations"), &configuration).await;
    }
    assert_eq!((from_file.requests().len(), stored.requests().len()), (4, 0));
    assert_eq!(api.create(MAPS, &named("a")).await["data"], json!({"a": "b"}));
    assert_eq!((from_file.requests().len(), stored.requests().len()), (6, 2));
    api.stop().await;
}

#[tokio::test]
async fn invalid_manifests_are_refused_with_their_file() {
    let both = format!("{POLICY}---\n{BINDING}");
    let policies = [
        (both.replace(".static.k8s.io", ""), "must have a name ending with"),
        (both.replace("names.", "Names."), "metadata.name"),
        (format!("{POLICY}---\n{POLICY}"), "duplicate name"),
        (BINDING.to_owned(), "does not exist in the manifest directory"),
        (both.replace("validations", "validation"), "unknown field"),
        (both.replace("[Deny]", "Deny"), "validationActions"),
        (both.replace("[Deny]", "[Other]"), "spec.validationActions"),
        (both.replace("!=", "!!"), "spec.validations[0].expression"),
        (format!("{POLICY}  paramKind: {{apiVersion: v1, kind: ConfigMap}}"), "spec.paramKind is not supported"),
        (both.replace("{policyName", "{paramRef: {name: a}, policyName"), "spec.paramRef is not supported"),
        (both.replace("Validating", "Mutating"), "expected apiVersion"),
        (both.replace("/v1", "/v1beta1"), "expected apiVersion"),
        ("text".to_owned(), "expected apiVersion"),
        (format!("{both}---\n{{"), "invalid YAML"),
    ];
    let webhook = |client| webhooks("ValidatingWebhookConfiguration", "a.static.k8s.io", &client).to_string();
    let configurations = [
        (webhook(json!({"service": {"namespace": "a", "name": "a"}})), "clientConfig.service is not supported"),
        (webhook(json!({"url": "http://a.example.org"})), "clientConfig.url"),
    ];
    for (plugin, cases) in [("ValidatingAdmissionPolicy", &policies[..]), ("ValidatingAdmissionWebhook", &configurations[..])] {
        for (text, expected) in cases {
            let error = load(&[(plugin, text)]).await.1.err().unwrap_or_default();
            assert!(error.contains("a.yaml: ") && error.contains(expected), "{expected}: {error}");
        }
    }
}

#[tokio::test]
async fn settings_without_effect_are_refused() {
    let root = tempfile::tempdir().unwrap();
    let configuration = |field: &str, value: &Path| json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "WebhookAdmissionConfiguration", field: value});
    let plugin = |name: &str, field: &str, value: &Path| json!({"name": name, "configuration": configuration(field, value)});
    let (name, field, missing) = ("MutatingAdmissionWebhook", "staticManifestsDir", root.path().join("missing"));
    std::fs::write(root.path().join("own.json"), configuration(field, &missing).to_string()).unwrap();
    for (plugins, expected) in [
        (json!([{"name": "PodSecurity"}]), "takes no configuration"),
        (json!([{"name": name}, {"name": name}]), "listed twice"),
        (json!([{"name": name, "path": "own.json"}]), "missing: No such file"),
        (json!([plugin(name, field, "relative".as_ref())]), "must be an absolute"),
        (json!([plugin(name, "kubeConfigFile", &missing)]), "kubeConfigFile is not supported"),
        (json!([plugin("MutatingAdmissionPolicy", field, &missing)]), "kind MutatingAdmissionPolicyConfiguration"),
    ] {
        let error = load_plugins(root.path(), &plugins).await.err().unwrap_or_default();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}
