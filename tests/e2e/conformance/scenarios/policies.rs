//! Defaults and validation of admission policies and webhook configurations.

use serde_json::{Value, json};

use super::create;
use crate::conformance::api::{Api, MERGE};
use crate::conformance::case::Case;

const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";

pub async fn run(api: &Api, case: &Case) {
    let samples = crate::conformance::samples::read();
    let sample = |plural: &str| samples[&format!("admissionregistration.k8s.io/v1/{plural}")].object.clone();
    let named = |mut object: Value, name: &str| {
        object["metadata"]["name"] = json!(name);
        object
    };
    let policies = format!("{GROUP}/validatingadmissionpolicies");
    let mut policy = sample("validatingadmissionpolicies");
    policy["spec"].as_object_mut().unwrap().remove("failurePolicy");
    let created = create(api, case, &policies, &named(policy.clone(), "life-policy")).await;
    let constraints = &created.body["spec"]["matchConstraints"];
    case.equal("it fails closed by default", created.text("/spec/failurePolicy"), "Fail");
    case.equal("the default match policy", constraints["matchPolicy"].as_str(), Some("Equivalent"));
    case.equal("the default selectors", (&constraints["namespaceSelector"], &constraints["objectSelector"]), (&json!({}), &json!({})));
    case.equal("the default scope", constraints["resourceRules"][0]["scope"].as_str(), Some("*"));
    for (what, change) in [
        ("no validations", json!({"spec": {"validations": []}})),
        ("an unknown failure policy", json!({"spec": {"failurePolicy": "Perhaps"}})),
        ("no constraints", json!({"spec": {"matchConstraints": null}})),
    ] {
        case.code(what, &api.patch(&format!("{policies}/life-policy"), MERGE, &change).await, 422);
    }
    let bindings = format!("{GROUP}/validatingadmissionpolicybindings");
    let binding = create(api, case, &bindings, &named(sample("validatingadmissionpolicybindings"), "life-binding")).await;
    case.equal("its actions", &binding.body["spec"]["validationActions"], &json!(["Deny"]));
    for (what, actions) in
        [("no action", json!([])), ("both Deny and Warn", json!(["Deny", "Warn"])), ("an unknown action", json!(["Pray"]))]
    {
        case.code(
            what,
            &api.patch(&format!("{bindings}/life-binding"), MERGE, &json!({"spec": {"validationActions": actions}})).await,
            422,
        );
    }
    let policies = format!("{GROUP}/mutatingadmissionpolicies");
    let created = create(api, case, &policies, &named(sample("mutatingadmissionpolicies"), "life-policy")).await;
    case.equal("a mutating one fails closed too", created.text("/spec/failurePolicy"), "Fail");
    case.code("no mutations", &api.patch(&format!("{policies}/life-policy"), MERGE, &json!({"spec": {"mutations": []}})).await, 422);
    for plural in ["validatingwebhookconfigurations", "mutatingwebhookconfigurations"] {
        let created = create(api, case, &format!("{GROUP}/{plural}"), &named(sample(plural), "life-hooks")).await;
        let hook = &created.body["webhooks"][0];
        case.equal(
            "the default timeout and match policy",
            (hook["timeoutSeconds"].as_i64(), hook["matchPolicy"].as_str()),
            (Some(10), Some("Equivalent")),
        );
        case.equal("its port", hook["clientConfig"]["service"]["port"].as_i64(), Some(443));
        let twice = json!({"webhooks": [hook, hook]});
        case.code("a duplicate webhook name", &api.patch(&format!("{GROUP}/{plural}/life-hooks"), MERGE, &twice).await, 422);
    }
    for (plural, name) in [
        ("validatingadmissionpolicies", "life-policy"),
        ("validatingadmissionpolicybindings", "life-binding"),
        ("mutatingadmissionpolicies", "life-policy"),
        ("validatingwebhookconfigurations", "life-hooks"),
        ("mutatingwebhookconfigurations", "life-hooks"),
    ] {
        case.code("it is deleted", &api.delete(&format!("{GROUP}/{plural}/{name}")).await, 200);
    }
}
