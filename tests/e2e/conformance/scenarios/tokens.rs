//! Service account tokens: issuing, review and authorization.

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use serde_json::{Value, json};

use super::{core, create, create_namespace, gone, group, pod};
use crate::conformance::api::Api;
use crate::conformance::case::Case;

const REVIEWS: &str = "/apis/authentication.k8s.io/v1/tokenreviews";

pub async fn run(api: &Api, case: &Case) {
    let name = create_namespace(api, case, "life-tokens").await;
    let accounts = core(&name, "serviceaccounts");
    create(api, case, &accounts, &json!({"metadata": {"name": "robot"}})).await;
    let tokens = format!("{accounts}/robot/token");
    let request = |spec: Value| json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
    let review = async |token: &str, audiences: Value| {
        api.post(REVIEWS, &json!({"spec": {"token": token, "audiences": audiences}})).await.body["status"].clone()
    };
    let given = api.post(&tokens, &request(json!({"expirationSeconds": 1200}))).await;
    if !case.code("a token", &given, 201) {
        return;
    }
    case.equal("the response", (given.text("/kind"), given.body["spec"]["expirationSeconds"].as_i64()), ("TokenRequest", Some(1200)));
    case.check("its expiration", !given.text("/status/expirationTimestamp").is_empty(), &given.body["status"]);
    let token = given.text("/status/token").to_owned();
    published(api, case, &token).await;
    let status = review(&token, json!(null)).await;
    case.equal(
        "its user",
        (&status["authenticated"], &status["user"]["username"]),
        (&json!(true), &json!(format!("system:serviceaccount:{name}:robot"))),
    );
    let groups = json!(["system:serviceaccounts", format!("system:serviceaccounts:{name}"), "system:authenticated"]);
    case.equal("its groups", &status["user"]["groups"], &groups);
    case.check("its credential id", status["user"]["extra"].get("authentication.kubernetes.io/credential-id").is_some(), &status);
    let other = api.post(&tokens, &request(json!({"audiences": ["somewhere"]}))).await.text("/status/token").to_owned();
    case.check("a token for another audience", review(&other, json!(null)).await["authenticated"] != true, ());
    let there = review(&other, json!(["somewhere", "elsewhere"])).await;
    case.equal("a token for a matching audience", (&there["authenticated"], &there["audiences"]), (&json!(true), &json!(["somewhere"])));
    let corrupted = review(&format!("{}x", &token[..token.len() - 2]), json!(null)).await;
    case.check("a corrupted token", corrupted["authenticated"] != true && corrupted["error"].is_string(), corrupted);
    case.code("too short an expiration", &api.post(&tokens, &request(json!({"expirationSeconds": 10}))).await, 422);
    case.code("an account that does not exist", &api.post(&format!("{accounts}/nobody/token"), &request(json!({}))).await, 404);

    let mut object = pod("p", json!({}));
    object["spec"]["serviceAccountName"] = json!("robot");
    let uid = create(api, case, &core(&name, "pods"), &object).await.text("/metadata/uid").to_owned();
    let bound = json!({"boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "p", "uid": uid}});
    let bound = api.post(&tokens, &request(bound)).await;
    case.code("a token bound to a pod", &bound, 201);
    let token_of_pod = bound.text("/status/token").to_owned();
    let status = review(&token_of_pod, json!(null)).await;
    case.equal("it names the pod", &status["user"]["extra"]["authentication.kubernetes.io/pod-name"], &json!(["p"]));
    api.delete(&format!("{}/p", core(&name, "pods"))).await;
    gone(api, case, &format!("{}/p", core(&name, "pods"))).await;
    case.eventually("it is invalid after the pod is deleted", async || match review(&token_of_pod, json!(null)).await {
        status if status["authenticated"] == true => Err(status),
        _ => Ok(()),
    })
    .await;
    rights(api, case, &name).await;
    api.delete(&format!("{accounts}/robot")).await;
    case.eventually("it is invalid after the account is deleted", async || match review(&token, json!(null)).await {
        status if status["authenticated"] == true => Err(status),
        _ => Ok(()),
    })
    .await;
}

/// An external verifier finds the token's issuer and key through OpenID discovery.
async fn published(api: &Api, case: &Case, token: &str) {
    let part = |number| serde_json::from_slice::<Value>(&BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(number).unwrap()).unwrap());
    let (header, claims) = (part(0).unwrap(), part(1).unwrap());
    let issuer = api.get("/.well-known/openid-configuration").await;
    case.equal("its issuer", &issuer.body["issuer"], &claims["iss"]);
    case.equal("how it is signed", &issuer.body["id_token_signing_alg_values_supported"], &json!([header["alg"]]));
    case.check("where the keys are", issuer.text("/jwks_uri").ends_with("/openid/v1/jwks"), &issuer.body);
    let keys = api.get("/openid/v1/jwks").await.body;
    case.equal("its key", (&keys["keys"][0]["kid"], &keys["keys"][0]["alg"]), (&header["kid"], &header["alg"]));
}

/// The account's permissions, by SubjectAccessReview and by request.
async fn rights(api: &Api, case: &Case, name: &str) {
    let user = format!("system:serviceaccount:{name}:robot");
    let headers = [("accept", "application/json"), ("impersonate-user", &*user)];
    let maps = core(name, "configmaps");
    let rejected = api.send("GET", &maps, &headers, Vec::new()).await;
    case.rejected("without rights", &rejected, 403, "Forbidden", &format!("User \"{user}\" cannot list resource \"configmaps\""));
    let may = async || {
        let access_review =
            json!({"spec": {"user": user, "resourceAttributes": {"namespace": name, "verb": "list", "resource": "configmaps"}}});
        api.post("/apis/authorization.k8s.io/v1/subjectaccessreviews", &access_review).await.body["status"]["allowed"] == true
    };
    case.check("the review denies it", !may().await, ());
    let rbac = "rbac.authorization.k8s.io";
    create(
        api,
        case,
        &group(rbac, name, "roles"),
        &json!({"metadata": {"name": "r"}, "rules": [{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["list"]}]}),
    )
    .await;
    let binding = json!({"metadata": {"name": "b"}, "roleRef": {"apiGroup": rbac, "kind": "Role", "name": "r"}, "subjects": [{"kind": "ServiceAccount", "name": "robot", "namespace": name}]});
    create(api, case, &group(rbac, name, "rolebindings"), &binding).await;
    case.eventually("with rights", async || match api.send("GET", &maps, &headers, Vec::new()).await {
        response if response.code == 200 => Ok(()),
        response => Err(response.body),
    })
    .await;
    case.check("the review allows it", may().await, ());
    let role = api
        .patch(&format!("{}/b", group(rbac, name, "rolebindings")), crate::conformance::api::MERGE, &json!({"roleRef": {"name": "other"}}))
        .await;
    case.code("a binding's roleRef is immutable", &role, 422);
}
