//! `resourceVersion` semantics of lists and watches.

use serde_json::json;

use crate::conformance::api::{Api, is};
use crate::conformance::case::Case;
use crate::conformance::scenarios::{config_map, core, create, create_namespace, gone};

pub async fn lists(api: &Api, case: &Case) {
    let all = core(&create_namespace(api, case, "life-versions").await, "configmaps");
    let name = |response: &crate::conformance::api::Response| {
        response.names().into_iter().filter(|name| name != "kube-root-ca.crt").collect::<Vec<_>>()
    };
    create(api, case, &all, &config_map("old", json!({}))).await;
    let then = api.get(&all).await.version();
    api.delete(&format!("{all}/old")).await;
    create(api, case, &all, &config_map("new", json!({}))).await;
    let now = api.get(&all).await.version();

    for (query, expected) in [
        (String::new(), "new"),
        ("resourceVersion=0".to_owned(), "new"),
        (format!("resourceVersion={then}"), "new"),
        (format!("resourceVersion={then}&resourceVersionMatch=NotOlderThan"), "new"),
        (format!("resourceVersion={then}&resourceVersionMatch=Exact"), "old"),
        (format!("resourceVersion={now}&resourceVersionMatch=Exact"), "new"),
        (format!("resourceVersion={then}&limit=100"), "old"),
        (format!("resourceVersion={then}&limit=100&resourceVersionMatch=NotOlderThan"), "new"),
        ("resourceVersion=0&resourceVersionMatch=NotOlderThan".to_owned(), "new"),
    ] {
        let response = api.get(&format!("{all}?{query}")).await;
        if case.code(&query, &response, 200) {
            case.equal(&query, name(&response), vec![expected.to_owned()]);
        }
    }
    let exact = api.get(&format!("{all}?resourceVersion={then}&resourceVersionMatch=Exact")).await;
    case.equal("the version of an exact list", exact.version(), then.clone());

    for (query, reason) in [
        ("resourceVersionMatch=Exact".to_owned(), "Invalid"),
        ("resourceVersionMatch=NotOlderThan".to_owned(), "Invalid"),
        ("resourceVersion=0&resourceVersionMatch=Exact".to_owned(), "Invalid"),
        (format!("resourceVersion={then}&resourceVersionMatch=Nonsense"), "Invalid"),
        ("sendInitialEvents=true".to_owned(), "Invalid"),
        ("resourceVersion=nonsense".to_owned(), "BadRequest"),
    ] {
        let response = api.get(&format!("{all}?{query}")).await;
        case.rejected(&query, &response, if reason == "Invalid" { 422 } else { 400 }, reason, "");
    }
    let future = format!("{}", now.parse::<i64>().unwrap_or(0) + 1_000_000);
    for path in [format!("{all}?resourceVersion={future}"), format!("{all}/new?resourceVersion={future}")] {
        let response = api.get(&path).await;
        case.rejected("a future version", &response, 504, "Timeout", "Too large resource version");
        case.check("retryAfterSeconds is set", response.body["details"]["retryAfterSeconds"].is_i64(), &response.body);
    }
}

pub async fn watches(api: &Api, case: &Case) {
    let all = core(&create_namespace(api, case, "life-watches").await, "configmaps");
    let begin = api.get(&all).await.version();
    create(api, case, &all, &config_map("a", json!({"color": "red"}))).await;
    let middle = api.get(&all).await.version();
    let paint = |color: &str| json!({"metadata": {"labels": {"color": color}}});
    api.patch(&format!("{all}/a"), crate::conformance::api::MERGE, &paint("green")).await;
    api.patch(&format!("{all}/a"), crate::conformance::api::MERGE, &paint("red")).await;
    api.delete(&format!("{all}/a")).await;
    gone(api, case, &format!("{all}/a")).await;
    let types = async |query: &str| {
        let mut watch = api.watch(&format!("{all}?watch=true&timeoutSeconds=30&fieldSelector=metadata.name%3Da&{query}")).await;
        let events = watch.until(|event| is(event, "DELETED")).await;
        events.iter().map(|event| event["type"].as_str().unwrap_or_default().to_owned()).collect::<Vec<_>>()
    };
    case.equal(
        "from before",
        types(&format!("resourceVersion={begin}")).await,
        ["ADDED", "MODIFIED", "MODIFIED", "DELETED"].map(str::to_owned).to_vec(),
    );
    case.equal(
        "from between",
        types(&format!("resourceVersion={middle}")).await,
        ["MODIFIED", "MODIFIED", "DELETED"].map(str::to_owned).to_vec(),
    );
    // An object that leaves the selector is DELETED for the watcher, and ADDED when it returns.
    let query = format!("resourceVersion={begin}&labelSelector=color%3Dred");
    case.equal("an object leaves the selector", types(&query).await, ["ADDED", "DELETED"].map(str::to_owned).to_vec());
    let query = format!("resourceVersion={middle}&labelSelector=color%3Dgreen");
    case.equal("an object enters the selector", types(&query).await, ["ADDED", "DELETED"].map(str::to_owned).to_vec());

    // Two watches from the same version see the same events in the same order.
    let versions = async || {
        let mut watch = api.watch(&format!("{all}?watch=true&timeoutSeconds=30&resourceVersion={begin}")).await;
        let events = watch.until(|event| is(event, "DELETED")).await;
        events.iter().map(|event| event["object"]["metadata"]["resourceVersion"].to_string()).collect::<Vec<_>>()
    };
    case.equal("two watches from the same version", versions().await, versions().await);
    let one = format!("{}/kube-root-ca.crt?timeoutSeconds=1", all.replacen("/namespaces/", "/watch/namespaces/", 1));
    case.eventually("a watch of one object", async || match &*api.watch(&one).await.until(|_| false).await {
        [only] if only["object"]["metadata"]["name"] == "kube-root-ca.crt" => Ok(()),
        events => Err(events.to_vec()),
    })
    .await;
    for query in [
        "resourceVersionMatch=NotOlderThan",
        "resourceVersion=nonsense",
        "sendInitialEvents=true&resourceVersionMatch=Exact&resourceVersion=5",
    ] {
        let response = api.get(&format!("{all}?watch=true&timeoutSeconds=1&{query}")).await;
        case.check(&format!("a watch with {query} is refused"), matches!(response.code, 400 | 422), &response.body);
    }
}
