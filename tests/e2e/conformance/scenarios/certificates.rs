//! CertificateSigningRequests.

use serde_json::{Value, json};

use super::create;
use crate::conformance::api::{Api, MERGE};
use crate::conformance::case::Case;

const ALL: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

pub async fn run(api: &Api, case: &Case) {
    let sample = crate::conformance::samples::read()["certificates.k8s.io/v1/certificatesigningrequests"].object.clone();
    let request = |name: &str| {
        let mut request = sample.clone();
        request["metadata"] = json!({"name": name});
        request["spec"]["username"] = json!("somebody-else");
        request
    };
    let created = create(api, case, ALL, &request("life-approved")).await;
    case.check(
        "the server sets the username",
        created.text("/spec/username") != "somebody-else" && !created.text("/spec/username").is_empty(),
        &created.body["spec"],
    );
    case.check(
        "the server sets the groups",
        created.body["spec"]["groups"].as_array().is_some_and(|groups| groups.contains(&json!("system:authenticated"))),
        &created.body["spec"],
    );
    let one = format!("{ALL}/life-approved");
    let condition = |kind: &str| json!({"type": kind, "status": "True", "reason": "Suite", "message": "m"});
    let put = async |path: &str, conditions: Value| {
        let mut object = api.get(&one).await.body;
        object["status"]["conditions"] = conditions;
        api.put(path, &object).await
    };
    let read = api.get(&format!("{one}/approval")).await;
    case.equal("the approval is the whole request", (read.code, read.text("/kind")), (200, "CertificateSigningRequest"));
    case.code(
        "approval through the status subresource",
        &put(&format!("{one}/status?dryRun=All"), json!([condition("Approved")])).await,
        422,
    );
    let approved = put(&format!("{one}/approval"), json!([condition("Approved")])).await;
    case.equal("approved", (approved.code, approved.text("/status/conditions/0/type")), (200, "Approved"));
    case.check("lastUpdateTime is set", !approved.text("/status/conditions/0/lastUpdateTime").is_empty(), &approved.body["status"]);
    case.code(
        "approved and denied",
        &put(&format!("{one}/approval?dryRun=All"), json!([condition("Approved"), condition("Denied")])).await,
        422,
    );
    case.code("removing the approval", &put(&format!("{one}/approval?dryRun=All"), json!([])).await, 422);
    let patched = api.patch(&one, MERGE, &json!({"spec": {"usages": ["server auth"]}, "metadata": {"labels": {"a": "b"}}})).await;
    case.check("the spec is immutable", patched.body["spec"]["usages"] == json!(["client auth"]) || patched.code == 422, &patched.body);

    create(api, case, ALL, &request("life-denied")).await;
    let denial = json!({"metadata": {"annotations": {"note": "n"}}, "status": {"conditions": [condition("Denied")]}});
    let denied = api.patch(&format!("{ALL}/life-denied/approval"), MERGE, &denial).await;
    case.equal("denied", (denied.code, denied.text("/status/conditions/0/type")), (200, "Denied"));
    case.equal("with a note", denied.text("/metadata/annotations/note"), "n");
    for (what, field, value) in [
        ("no request", "request", json!("bm8=")),
        ("no usages", "usages", json!([])),
        ("no signer", "signerName", json!("")),
        ("too short", "expirationSeconds", json!(10)),
    ] {
        let mut wrong = request("life-wrong");
        wrong["spec"][field] = value;
        case.code(what, &api.post(&format!("{ALL}?dryRun=All"), &wrong).await, 422);
    }
    for name in ["life-approved", "life-denied"] {
        case.code("it is deleted", &api.delete(&format!("{ALL}/{name}")).await, 200);
    }
}
