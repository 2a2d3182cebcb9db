//! Routing errors, pretty printing and delete responses.

use serde_json::json;

use crate::conformance::api::{Api, JSON, MERGE, Response};
use crate::conformance::case::Case;
use crate::conformance::scenarios::{config_map, core, create, create_namespace};

const NOT_FOUND: &str = "the server could not find the requested resource";
const METHOD_NOT_ALLOWED: &str = "the server does not allow this method on the requested resource";

pub async fn routes(api: &Api, case: &Case) {
    let namespace = create_namespace(api, case, "life-routes").await;
    let (all, all_namespaces) = (core(&namespace, "configmaps"), "/api/v1/configmaps");
    create(api, case, &all, &config_map("kept", json!({}))).await;
    for path in [
        "/api/v1/pods/a",
        "/api/v1/pods/a/status",
        "/apis/apps/v1/deployments/a",
        &core(&namespace, "nodes"),
        &core(&namespace, "namespaces"),
        "/api/v1/foos",
    ] {
        case.rejected("an unknown path", &api.get(path).await, 404, "NotFound", NOT_FOUND);
    }
    let (one, object) = (format!("{all}/kept"), config_map("new", json!({})));
    for rejection in [
        api.delete(all_namespaces).await,
        api.post(all_namespaces, &object).await,
        api.post(&one, &object).await,
        api.put(&all, &object).await,
        api.patch(&all, MERGE, &json!({})).await,
        api.delete("/api/v1/componentstatuses").await,
    ] {
        case.rejected("a method that does not fit the path", &rejection, 405, "MethodNotAllowed", METHOD_NOT_ALLOWED);
    }
    case.code("nothing has been deleted", &api.get(&one).await, 200);
    let widgets = "/apis/conformance.example.com/v1/widgets";
    for (what, response) in [
        ("a deletion of custom objects in all namespaces", api.delete(widgets).await),
        ("a custom object without its namespace", api.get(&format!("{widgets}/a")).await),
        ("an unknown group", api.get("/apis/no.such.group/v1").await),
        ("a path outside the API", api.get("/nothing").await),
    ] {
        case.code(what, &response, 404);
        case.equal(what, &*response.bytes, b"404 page not found\n".as_slice());
    }

    for (path, words) in [
        (all.as_str(), "\"spec.a\" is not a known field selector: only \"metadata.name\", \"metadata.namespace\""),
        (&core(&namespace, "pods"), "field label not supported: spec.a"),
        ("/apis/batch/v1/jobs", "field label \"spec.a\" not supported for Job"),
    ] {
        let rejection = api.get(&format!("{path}?fieldSelector=spec.a%3D1")).await;
        case.code("an unsupported field selector", &rejection, 400);
        case.equal("why", rejection.text("/message"), words);
    }
}

pub async fn pretty_printing(api: &Api, case: &Case) {
    let all = core(&create_namespace(api, case, "life-looks").await, "configmaps");
    create(api, case, &all, &config_map("a", json!({}))).await;
    let one = format!("{all}/a");
    let is_pretty = |response: &Response| response.bytes.starts_with(b"{\n  \"");
    for (path, agent, expected) in [
        (one.clone(), "curl/8.5.0", true),
        (one.clone(), "Mozilla/5.0 (X11)", true),
        (one.clone(), "kubectl/v1.37.0", false),
        (format!("{one}?pretty=true"), "kubectl/v1.37.0", true),
        (format!("{one}?pretty=0"), "curl/8.5.0", false),
        (all.clone(), "curl/8.5.0", true),
        (all.clone(), "kubectl/v1.37.0", false),
        (format!("{all}/none"), "Wget/1.21", true),
        ("/apis".to_owned(), "curl/8.5.0", true),
        ("/version".to_owned(), "kubectl/v1.37.0", true),
        ("/".to_owned(), "kubectl/v1.37.0", true),
    ] {
        let response = api.send("GET", &path, &[("accept", JSON), ("user-agent", agent)], Vec::new()).await;
        case.equal(&format!("{path} is pretty-printed for {agent}"), is_pretty(&response), expected);
        case.check("it is JSON", response.body.is_object(), &response.body);
    }
}

pub async fn deleted(api: &Api, case: &Case) {
    let namespace = create_namespace(api, case, "life-deleted").await;
    let named = json!({"metadata": {"name": "a"}});
    for (plural, kind) in [("serviceaccounts", "ServiceAccount"), ("resourcequotas", "ResourceQuota"), ("secrets", "Status")] {
        let all = core(&namespace, plural);
        create(api, case, &all, &named).await;
        case.equal(&format!("the response to deleting {plural}"), api.delete(&format!("{all}/a")).await.text("/kind"), kind);
    }
}
