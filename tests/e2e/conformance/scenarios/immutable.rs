//! Immutable ConfigMaps and Secrets.

use serde_json::json;

use super::{core, create, create_namespace};
use crate::conformance::api::{Api, MERGE};
use crate::conformance::case::Case;

pub async fn run(api: &Api, case: &Case) {
    let name = create_namespace(api, case, "life-immutable").await;
    for (plural, more) in [("configmaps", json!({"data": {"b": "2"}})), ("secrets", json!({"data": {"b": "Mg=="}}))] {
        let (all, one) = (core(&name, plural), format!("{}/x", core(&name, plural)));
        create(api, case, &all, &json!({"metadata": {"name": "x"}, "data": {"a": "MQ=="}})).await;
        case.code("it changes", &api.patch(&one, MERGE, &more).await, 200);
        case.code("it is made immutable", &api.patch(&one, MERGE, &json!({"immutable": true})).await, 200);
        let rejected = api.patch(&one, MERGE, &json!({"data": {"c": "Mw=="}})).await;
        case.rejected("its data is immutable", &rejected, 422, "Invalid", "field is immutable when `immutable` is set");
        case.code("it cannot be made mutable again", &api.patch(&one, MERGE, &json!({"immutable": false})).await, 422);
        case.code("its labels are mutable", &api.patch(&one, MERGE, &json!({"metadata": {"labels": {"a": "b"}}})).await, 200);
        case.code("it can be deleted", &api.delete(&one).await, 200);
        create(api, case, &all, &json!({"metadata": {"name": "x"}, "immutable": true})).await;
    }
    let secrets = core(&name, "secrets");
    let created =
        create(api, case, &secrets, &json!({"metadata": {"name": "s"}, "stringData": {"a": "text"}, "data": {"b": "Yg=="}})).await;
    case.equal("stringData is merged into data", &created.body["data"], &json!({"a": "dGV4dA==", "b": "Yg=="}));
    case.check("stringData is not stored", created.body.get("stringData").is_none(), &created.body);
    case.equal("its type", created.text("/type"), "Opaque");
    case.code("its type is immutable", &api.patch(&format!("{secrets}/s"), MERGE, &json!({"type": "example.com/other"})).await, 422);
    for (what, object) in [
        ("an empty key", json!({"metadata": {"name": "e"}, "data": {"": "YQ=="}})),
        ("no base64", json!({"metadata": {"name": "e"}, "data": {"a": "%"}})),
        ("TLS without its key", json!({"metadata": {"name": "e"}, "type": "kubernetes.io/tls", "data": {"tls.crt": "YQ=="}})),
    ] {
        let rejected = api.post(&secrets, &object).await;
        case.check(what, matches!(rejected.code, 400 | 422), &rejected.body);
    }
    let empty = api.post(&core(&name, "configmaps"), &json!({"metadata": {"name": "e"}, "data": {"": "a"}})).await;
    case.code("an empty key of a config map", &empty, 422);
}
