//! From a request that may be made to the handler that makes the answer.

use crate::Answer;
use crate::context::Context;
use crate::endpoint::Endpoint;
use crate::info::RequestInfo;
use crate::server::Server;
use crate::{discovery, flow, health, metrics, openapi, respond, reviews, subresources, verbs};
use axum::body::Body;
use http::{Method, Request, StatusCode};
use serde_json::json;
use std::sync::Arc;
use tricorn_meta::Status;
use tricorn_registry::Version;

pub(crate) async fn dispatch(server: &Arc<Server>, context: &Context, request: Request<Body>) -> Answer {
    if !context.info.is_resource {
        let is_schema = openapi::is_document(&context.info.path);
        if is_schema || context.info.path.starts_with("/apis") {
            Box::pin(server.await_definitions(Version::Latest)).await?;
        }
        return if is_schema { Box::pin(openapi::serve(server, context)).await } else { path(server, context) };
    }
    let info = &context.info;
    let find = || server.endpoint(&info.group, &info.version, &info.resource);
    let endpoint = match find() {
        Some(endpoint) if endpoint.is_builtin() => Some(endpoint),
        // Its definition may just have been established at another server, or been given a field through this one.
        known => Box::pin(server.await_definitions(if known.is_some() { Version::Own } else { Version::Latest })).await.map(|()| find())?,
    };
    let lacks_namespace = info.is_namespaced && info.namespace.is_empty() && !info.name.is_empty();
    if lacks_namespace && endpoint.as_ref().is_some_and(|endpoint| endpoint.namespaced && endpoint.is_builtin()) {
        return Err(Status::bad_request("Namespace parameter required."));
    }
    let Some(endpoint) = endpoint.filter(|endpoint| is_route(endpoint, info)) else { return discovery::nowhere(&info.group) };
    check_method(&endpoint, info, request.method())?;
    if let Some(text) = endpoint.deprecation() {
        context.warn(text);
        context.note(|record| record.annotate("k8s.io/deprecated", "true"));
        server.metrics.deprecated(&endpoint, &info.subresource);
    }
    if !info.subresource.is_empty() {
        Box::pin(subresources::serve(server, context, &endpoint, request)).await
    } else if reviews::is_review(&info.group, &info.resource) {
        Box::pin(reviews::serve(server, context, &endpoint, request)).await
    } else {
        verbs::serve(server, context, &endpoint, request).await
    }
}

fn is_read(info: &RequestInfo) -> bool {
    matches!(info.verb.as_str(), "get" | "list" | "watch")
}

/// Whether the path goes through all namespaces.
fn is_everywhere(endpoint: &Endpoint, info: &RequestInfo) -> bool {
    endpoint.namespaced && info.namespace.is_empty()
}

/// Whether the path is one of the kind's. Custom kinds have none in all namespaces but to read them.
fn is_route(endpoint: &Endpoint, info: &RequestInfo) -> bool {
    let is_known_everywhere = info.name.is_empty() && (endpoint.is_builtin() || is_read(info));
    (endpoint.namespaced || !info.is_namespaced) && (!is_everywhere(endpoint, info) || is_known_everywhere)
}

/// Whether the method fits the path. Custom kinds have no routes of their own, and say less of what is wrong.
fn check_method(endpoint: &Endpoint, info: &RequestInfo, method: &Method) -> Result<(), Status> {
    let is_one = !info.name.is_empty();
    let fits = match info.verb.as_str() {
        // Who may read may ask for it, and gets it from behind a proxy alone.
        _ if *method == Method::HEAD && endpoint.is_builtin() => info.subresource == "proxy",
        _ if !info.subresource.is_empty() || !endpoint.is_builtin() => true,
        "create" | "deletecollection" => !is_one && !is_everywhere(endpoint, info),
        "update" | "patch" | "delete" => is_one,
        _ => is_read(info),
    };
    if fits { Ok(()) } else { Err(Status::method_not_allowed()) }
}

/// Paths that are no resource.
fn path(server: &Server, context: &Context) -> Answer {
    let path = context.info.path.as_str();
    let only_reads = matches!(context.info.verb.as_str(), "get" | "head");
    let trimmed = path.trim_end_matches('/');
    match trimmed {
        // Upstream has a route with a method for these. The others answer whatever the method is.
        "/version" | "/.well-known/openid-configuration" | "/openid/v1/jwks" | "/api" if !only_reads => Err(Status::method_not_allowed()),
        _ if health::is_health_path(path) => health::serve(server, context),
        "/version" => respond::page(context, &version()),
        "/metrics" => Ok(respond::text(StatusCode::OK, metrics::all(server)?)),
        flow::DUMP => Ok(server.limits.flow.as_ref().map_or_else(respond::no_page, |flow| respond::text(StatusCode::OK, flow.dump()))),
        "/metrics/slis" => Ok(respond::text(StatusCode::OK, metrics::of_health(server)?)),
        "/.well-known/openid-configuration" => {
            let keys = format!("https://{}:{}/openid/v1/jwks", server.config.advertise_address, server.config.advertise_port);
            respond::json_document(context, &server.config.service_account_verifier.discovery(&keys))
        }
        "/openid/v1/jwks" => {
            let keys = server.config.service_account_verifier.key_set().to_string();
            Ok(respond::bytes(context, StatusCode::OK, tricorn_schema::openapi::KEY_SET, keys.into()))
        }
        "" => respond::page(context, &discovery::root(server)),
        "/api" | "/apis" => discovery::serve(server, context),
        _ if path.starts_with("/api/") || path.starts_with("/apis/") => match discovery::serve(server, context)? {
            found if found.status() != StatusCode::NOT_FOUND && !only_reads => Err(Status::method_not_allowed()),
            answer => Ok(answer),
        },
        _ => Ok(respond::no_page()),
    }
}

fn version() -> serde_json::Value {
    json!({
        "major": "1",
        "minor": "36",
        "emulationMajor": "1",
        "emulationMinor": "36",
        "minCompatibilityMajor": "1",
        "minCompatibilityMinor": "35",
        "gitVersion": crate::git_version(),
        "gitCommit": option_env!("TRICORN_COMMIT").unwrap_or_default(),
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "",
        "compiler": "rustc",
        "platform": format!("{}/{}", std::env::consts::OS, match std::env::consts::ARCH { "x86_64" => "amd64", "aarch64" => "arm64", other => other }),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::testing::{World, within};
    use http::Method;
    use http_body_util::BodyExt;

    #[tokio::test(flavor = "multi_thread")]
    async fn paths_are_answered_as_upstreams_routers_do() {
        const NO_PAGE: &str = "404 page not found\n";
        const NOWHERE: &str = "the server could not find the requested resource";
        const NOT_SO: &str = "the server does not allow this method on the requested resource";
        let world = World::start().await;
        for (method, path, code, words) in [
            (Method::GET, "/nothing", 404, NO_PAGE),
            (Method::GET, "/apis/no.such.group", 404, NO_PAGE),
            (Method::GET, "/apis/no.such.group/v1", 404, NO_PAGE),
            (Method::POST, "/apis/no.such.group/v1", 404, NO_PAGE),
            (Method::GET, "/apis/no.such.group/v1/things", 404, NO_PAGE),
            (Method::GET, "/apis/apps/v9", 404, NOWHERE),
            (Method::GET, "/apis/apps/v1/things", 404, NOWHERE),
            (Method::GET, "/api/v1/things", 404, NOWHERE),
            (Method::GET, "/api/v1/namespaces/default/configmaps/a%2Fb", 400, "Name parameter invalid: "),
            (Method::HEAD, "/api/v1/namespaces/default", 405, NOT_SO),
            (Method::HEAD, "/api/v1/namespaces/default/configmaps", 405, NOT_SO),
            // Who may make them in one namespace is not to ask about the whole cluster.
            (Method::POST, "/apis/authentication.k8s.io/v1/namespaces/default/tokenreviews", 404, NOWHERE),
            (Method::POST, "/apis/authorization.k8s.io/v1/namespaces/default/subjectaccessreviews", 404, NOWHERE),
            (Method::POST, "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews/a", 405, NOT_SO),
            (Method::POST, "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews/a/b", 404, NOWHERE),
            // Who may watch all there is may not have it changed.
            (Method::POST, "/api/v1/watch/nodes/a/proxy/run", 405, NOT_SO),
            (Method::GET, "/api/v1/watch/namespaces/default/pods/a/proxy/x", 405, NOT_SO),
            (Method::POST, "/apis/apps/v1", 405, NOT_SO),
            (Method::POST, "/version", 405, NOT_SO),
            (Method::POST, "/api", 405, NOT_SO),
            (Method::POST, "/apis", 200, "APIGroupList"),
            (Method::POST, "/livez", 200, "ok"),
            (Method::PUT, "/", 200, "/apis/apps/v1"),
        ] {
            let (found, body) = world.send(method.clone(), path, "application/json", None).await;
            let bytes = within(body.collect()).await.unwrap().to_bytes();
            let text = String::from_utf8_lossy(&bytes);
            assert!(found.as_u16() == code && text.contains(words), "{method} {path}: {found} {text}");
        }
        world.stop().await;
    }
}
