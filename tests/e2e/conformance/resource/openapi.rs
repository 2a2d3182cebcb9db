//! The resource's schema and paths in OpenAPI v3.

use serde_json::Value;

use super::ResourceTest;

pub async fn published(test: &ResourceTest<'_>) {
    let (kind, case) = (test.kind, test.case);
    let group = if kind.group.is_empty() { format!("api/{}", kind.version) } else { format!("apis/{}/{}", kind.group, kind.version) };
    let mut document = Value::Null;
    // Retry, because another scenario may define a kind in the group between the two requests, which changes the URL.
    let found = case.eventually("OpenAPI v3 has the group", async || {
        let index = test.api.get("/openapi/v3").await.body;
        let address = index["paths"][&group]["serverRelativeURL"].as_str().filter(|url| url.contains("hash="));
        let Some(address) = address else { return Err(index["paths"][&group].to_string()) };
        let response = test.api.get(address).await;
        if response.code != 200 {
            return Err(format!("{address} returned {}", response.code));
        }
        document = response.body;
        Ok(())
    });
    if !found.await {
        return;
    }
    let is_it = |schema: &Value| {
        schema["x-kubernetes-group-version-kind"].as_array().into_iter().flatten().any(|one| {
            one["group"].as_str() == Some(&kind.group)
                && one["version"].as_str() == Some(&kind.version)
                && one["kind"].as_str() == Some(&kind.kind)
        })
    };
    let schema = document["components"]["schemas"].as_object().into_iter().flatten().find(|(_, schema)| is_it(schema));
    case.check("OpenAPI v3 has its schema, with properties", schema.is_some_and(|(_, schema)| schema["properties"].is_object()), schema);
    let collection = kind.collection("{namespace}");
    for (verb, method, one) in [
        ("list", "get", false),
        ("create", "post", false),
        ("deletecollection", "delete", false),
        ("get", "get", true),
        ("update", "put", true),
        ("patch", "patch", true),
        ("delete", "delete", true),
    ] {
        let path = if one { format!("{collection}/{{name}}") } else { collection.clone() };
        let there = document["paths"][&path].get(method).is_some();
        case.equal(&format!("OpenAPI v3 has {method} of {path}"), there, kind.has(verb));
    }
    for below in &kind.subresources {
        let path = format!("{collection}/{{name}}/{}", below.name);
        case.check(&format!("OpenAPI v3 has {path}"), document["paths"].get(&path).is_some(), ());
    }
}
