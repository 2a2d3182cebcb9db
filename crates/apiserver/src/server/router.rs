//! Routes an authorized request by its path: to a resource, discovery, OpenAPI, health or metrics.

use super::{Server, debug_pages, health};
use crate::codec::respond;
use crate::context::RequestContext;
use crate::discovery::{self, Served, openapi, version};
use crate::flowcontrol;
use crate::handlers::ResourceHandler;
use crate::http::{HandlerResult, RequestInfo};
use axum::body::Body;
use http::{Method, Request, StatusCode};
use tricorn_meta::Status;
use tricorn_registry::Freshness;

pub(super) async fn dispatch(server: &Server, context: &RequestContext, request: Request<Body>) -> HandlerResult {
    let info = &context.info;
    let find = || server.storage.handler(&info.group, &info.version, &info.resource);
    let mut handler = info.is_resource.then(find).flatten();
    let is_openapi = openapi::is_document(&info.path);
    if !handler.as_ref().is_some_and(|handler| handler.is_builtin()) && (info.is_resource || is_openapi || info.path.starts_with("/apis")) {
        Box::pin(wait_for_routes(server, info, handler.is_some())).await?;
        if let Some(service) = server.aggregator.route(info) {
            return Box::pin(service.proxy(&context.user, info, request)).await;
        }
        if let Some(metrics) = server.resource_metrics.as_ref().filter(|metrics| metrics.serves(context)) {
            return Box::pin(metrics.serve(context)).await;
        }
        handler = find();
    }
    if is_openapi {
        return Box::pin(server.openapi.serve(&server.storage, &server.aggregator.services(), context, request)).await;
    }
    if !info.is_resource && info.path.trim_end_matches('/') == "/metrics" {
        return Ok(respond::text(StatusCode::OK, server.metrics.extended(server.render_metrics()?).await?));
    }
    if !info.is_resource {
        return path(server, context);
    }
    let lacks_namespace = info.is_namespaced && info.namespace.is_empty() && !info.name.is_empty();
    if lacks_namespace && handler.as_ref().is_some_and(|handler| handler.namespaced && handler.is_builtin()) {
        return Err(Status::bad_request("Namespace parameter required."));
    }
    let Some(handler) = handler.filter(|handler| is_route(handler, info)) else { return discovery::not_found(&info.group) };
    check_method(&handler, info, request.method())?;
    if let Some(text) = handler.deprecation() {
        context.warn(text);
        context.with_audit(|record| record.annotate("k8s.io/deprecated", "true"));
        server.metrics.deprecated(&handler, &info.subresource);
    }
    server.resources.serve(context, &handler, request).await
}

/// Waits for the CRDs and APIServices. One may just have been created through another server, or been changed through this one.
async fn wait_for_routes(server: &Server, info: &RequestInfo, has_handler: bool) -> Result<(), Status> {
    match server.aggregator.route(info) {
        Some(service) if service.is_available => server.aggregator.wait_for_sync(Freshness::ReadYourWrites).await,
        None if has_handler && server.aggregator.is_ready() => server.custom_resources.wait_for_sync(Freshness::ReadYourWrites).await,
        _ => {
            let (crds, services) =
                (server.custom_resources.wait_for_sync(Freshness::Latest), server.aggregator.wait_for_sync(Freshness::Latest));
            futures::future::try_join(crds, services).await.map(drop)
        }
    }
}

fn is_read(info: &RequestInfo) -> bool {
    matches!(info.verb.as_str(), "get" | "list" | "watch")
}

/// Whether the path addresses a namespaced resource across all namespaces.
fn is_everywhere(handler: &ResourceHandler, info: &RequestInfo) -> bool {
    handler.namespaced && info.namespace.is_empty()
}

/// Whether the path is valid for the resource. Across all namespaces, custom resources have only read routes.
fn is_route(handler: &ResourceHandler, info: &RequestInfo) -> bool {
    let is_known_everywhere = info.name.is_empty() && (handler.is_builtin() || is_read(info));
    (handler.namespaced || !info.is_namespaced) && (!is_everywhere(handler, info) || is_known_everywhere)
}

/// Checks that the method fits the path. As upstream, custom resources get their less specific errors later.
fn check_method(handler: &ResourceHandler, info: &RequestInfo, method: &Method) -> Result<(), Status> {
    let is_one = !info.name.is_empty();
    let fits = match info.verb.as_str() {
        // HEAD is authorized like GET, but only proxies serve it.
        _ if *method == Method::HEAD && handler.is_builtin() => info.subresource == "proxy",
        _ if !info.subresource.is_empty() || !handler.is_builtin() => true,
        "create" | "deletecollection" => !is_one && !is_everywhere(handler, info),
        "update" | "patch" | "delete" => is_one,
        _ => is_read(info),
    };
    if fits { Ok(()) } else { Err(Status::method_not_allowed()) }
}

/// Serves non-resource paths.
fn path(server: &Server, context: &RequestContext) -> HandlerResult {
    let path = context.info.path.as_str();
    let only_reads = matches!(context.info.verb.as_str(), "get" | "head");
    let trimmed = path.trim_end_matches('/');
    let address = || std::net::SocketAddr::new(server.config.advertise_address, server.config.advertise_port).to_string();
    let handlers = server.storage.handlers.load();
    let computed = server.resource_metrics.as_ref().map(|metrics| metrics.resources(&handlers)).unwrap_or_default();
    let served = Served { handlers: &handlers, computed, aggregated: &server.aggregator.services() };
    let discover = || discovery::serve(served, &address(), context);
    match trimmed {
        // Upstream restricts the method on these paths only.
        "/version" | "/.well-known/openid-configuration" | "/openid/v1/jwks" | "/api" if !only_reads => Err(Status::method_not_allowed()),
        _ if health::is_health_path(path) => health::serve(context, &server.metrics, || server.ready_checks()),
        "/version" => respond::pretty_document(context, &version::info()),
        flowcontrol::DUMP_PATH => {
            Ok(server.limits.flow.as_ref().map_or_else(respond::page_not_found, |flow| respond::text(StatusCode::OK, flow.dump())))
        }
        "/statusz" => debug_pages::status(context),
        "/flagz" => debug_pages::flags(context, &server.config.flags),
        "/metrics/slis" => Ok(respond::text(StatusCode::OK, server.metrics.render_slis()?)),
        "/.well-known/openid-configuration" => {
            let keys = format!("https://{}/openid/v1/jwks", server.config.jwks_address.map_or_else(address, |other| other.to_string()));
            respond::json_document(context, &server.config.service_account_verifier.discovery(&keys))
        }
        "/openid/v1/jwks" => {
            let keys = server.config.service_account_verifier.key_set().to_string();
            Ok(respond::bytes(context, StatusCode::OK, tricorn_schema::openapi::JWKS_MEDIA_TYPE, keys.into()))
        }
        "" => respond::pretty_document(context, &discovery::root(served)),
        "/api" | "/apis" => discover(),
        _ if path.starts_with("/api/") || path.starts_with("/apis/") => match discover()? {
            found if found.status() != StatusCode::NOT_FOUND && !only_reads => Err(Status::method_not_allowed()),
            response => Ok(response),
        },
        _ => Ok(respond::page_not_found()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use crate::testing::{TestApi, within};
    use http::Method;
    use http_body_util::BodyExt;

    #[tokio::test(flavor = "multi_thread")]
    async fn openid_discovery_can_name_another_address_than_the_advertised_one() {
        let api = TestApi::with(|config| config.jwks_address = "[fd00:43::1]:443".parse().ok()).await;
        let (_, document) = api.get("/.well-known/openid-configuration", "application/json").await;
        assert_eq!(document["jwks_uri"], "https://[fd00:43::1]:443/openid/v1/jwks");
        api.stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn unknown_paths_and_methods_get_upstreams_responses() {
        const NOT_FOUND_TEXT: &str = "404 page not found\n";
        const NOT_FOUND_STATUS: &str = "the server could not find the requested resource";
        const NOT_ALLOWED: &str = "the server does not allow this method on the requested resource";
        let api = TestApi::start().await;
        for (method, path, code, words) in [
            (Method::GET, "/nothing", 404, NOT_FOUND_TEXT),
            (Method::GET, "/apis/no.such.group", 404, NOT_FOUND_TEXT),
            (Method::GET, "/apis/no.such.group/v1", 404, NOT_FOUND_TEXT),
            (Method::POST, "/apis/no.such.group/v1", 404, NOT_FOUND_TEXT),
            (Method::GET, "/apis/no.such.group/v1/things", 404, NOT_FOUND_TEXT),
            (Method::GET, "/apis/apps/v9", 404, NOT_FOUND_STATUS),
            (Method::GET, "/apis/apps/v1/things", 404, NOT_FOUND_STATUS),
            (Method::GET, "/api/v1/things", 404, NOT_FOUND_STATUS),
            (Method::GET, "/api/v1/namespaces/default/configmaps/a%2Fb", 400, "Name parameter invalid: "),
            (Method::HEAD, "/api/v1/namespaces/default", 405, NOT_ALLOWED),
            (Method::HEAD, "/api/v1/namespaces/default/configmaps", 405, NOT_ALLOWED),
            // Permission to create reviews in one namespace must not allow cluster-wide reviews.
            (Method::POST, "/apis/authentication.k8s.io/v1/namespaces/default/tokenreviews", 404, NOT_FOUND_STATUS),
            (Method::POST, "/apis/authorization.k8s.io/v1/namespaces/default/subjectaccessreviews", 404, NOT_FOUND_STATUS),
            (Method::POST, "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews/a", 405, NOT_ALLOWED),
            (Method::POST, "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews/a/b", 404, NOT_FOUND_STATUS),
            // Permission to watch must not reach a proxy through the legacy watch paths.
            (Method::POST, "/api/v1/watch/nodes/a/proxy/run", 405, NOT_ALLOWED),
            (Method::GET, "/api/v1/watch/namespaces/default/pods/a/proxy/x", 405, NOT_ALLOWED),
            (Method::POST, "/apis/apps/v1", 405, NOT_ALLOWED),
            (Method::POST, "/version", 405, NOT_ALLOWED),
            (Method::POST, "/api", 405, NOT_ALLOWED),
            (Method::POST, "/apis", 200, "APIGroupList"),
            (Method::POST, "/livez", 200, "ok"),
            (Method::PUT, "/", 200, "/apis/apps/v1"),
        ] {
            let (found, body) = api.send(method.clone(), path, "application/json", None).await;
            let bytes = within(body.collect()).await.unwrap().to_bytes();
            let text = String::from_utf8_lossy(&bytes);
            assert!(found.as_u16() == code && text.contains(words), "{method} {path}: {found} {text}");
        }
        api.stop().await;
    }
}
