//! Logs, exec, attach and port-forward, which are forwarded to the kubelet of the pod's node.

use super::stream_translator;
use super::stream_translator::Streams;
use crate::context::RequestContext;
use crate::egress::{Egress, MAX_ERROR_BODY_BYTES, RESPONSE_HEADER_TIMEOUT, Upstream};
use crate::handlers::{ResourceHandler, Target};
use crate::http::{HandlerResult, websocket};
use crate::object_meta;
use crate::rest::{Admission, WritePipeline};
use axum::body::Body;
use axum::extract::ws::Message;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use form_urlencoded::Serializer;
use futures::StreamExt;
use http::header::CONTENT_TYPE;
use http::{Request, StatusCode};
use serde_json::{Map, Value, json};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tricorn_admission::Operation;
use tricorn_meta::{FieldError, Reason, Status, Timestamp};
use tricorn_registry::Registry;

/// Returns the pod, its node and the requested container.
async fn locate(registry: &Registry, context: &RequestContext, handler: &ResourceHandler) -> Result<(Arc<Value>, String, String), Status> {
    let target = Target::new(handler, context);
    let pod = registry.read(&handler.stored, target.namespace, target.name).await?;
    let node = pod.value()["spec"]["nodeName"].as_str().unwrap_or_default().to_owned();
    let container = container(context, target.name, pod.value())?;
    Ok((pod.shared_value(), node, container))
}

fn container(context: &RequestContext, pod_name: &str, pod: &Value) -> Result<String, Status> {
    let names = |part: &str| -> Vec<String> {
        pod["spec"][part].as_array().into_iter().flatten().filter_map(|one| one["name"].as_str().map(str::to_owned)).collect()
    };
    let (containers, inits, ephemerals) = (names("containers"), names("initContainers"), names("ephemeralContainers"));
    match context.query.get("container") {
        Some(wanted) if [&containers, &inits, &ephemerals].iter().any(|names| names.iter().any(|name| name == wanted)) => {
            Ok(wanted.to_owned())
        }
        Some(wanted) => Err(Status::bad_request(format!("container {wanted} is not valid for pod {pod_name}"))),
        None => {
            let default = pod["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"].as_str();
            match (default.filter(|name| containers.iter().any(|one| one == name)), containers.as_slice()) {
                (Some(name), _) => Ok(name.to_owned()),
                (None, [only]) => Ok(only.clone()),
                (None, _) => {
                    let choice = [inits, containers, ephemerals].concat().join(" ");
                    Err(Status::bad_request(format!("a container name must be specified for pod {pod_name}, choose one of: [{choice}]")))
                }
            }
        }
    }
}

const LOG_FLAGS: [&str; 3] = ["follow", "previous", "timestamps"];
const LOG_OPTIONS: [&str; 5] = ["sinceSeconds", "sinceTime", "tailLines", "limitBytes", "stream"];

/// Serves `pods/log`.
pub(super) async fn log(
    registry: &Registry,
    egress: &Egress,
    context: &RequestContext,
    handler: &ResourceHandler,
    request: Request<Body>,
) -> HandlerResult {
    check_log_options(context)?;
    let (pod, node, container) = locate(registry, context, handler).await?;
    if node.is_empty() {
        // An unscheduled pod has no log.
        return http::Response::builder().status(StatusCode::NO_CONTENT).body(Body::empty()).map_err(Status::internal);
    }
    let metadata = &pod["metadata"];
    let (namespace, name) = (metadata["namespace"].as_str().unwrap_or_default(), metadata["name"].as_str().unwrap_or_default());
    let path = format!("/containerLogs/{namespace}/{name}/{container}?{}", log_query(context));
    let response = forward_to_kubelet(egress, egress.kubelet(&node).await?, &path, Request::default()).await?;
    if !response.status().is_success() {
        return Err(kubelet_error(response.status(), response.into_body()).await);
    }
    if websocket::is_requested(&context.headers) {
        return log_over_websocket(&egress.stop, request, response.into_body()).await;
    }
    // Always plain text, whatever content type the node claims.
    http::Response::builder().header(CONTENT_TYPE, "text/plain").body(response.into_body()).map_err(Status::internal)
}

/// Sends a log over a WebSocket: as bytes, or for browsers as base64 text.
async fn log_over_websocket(stop: &CancellationToken, request: Request<Body>, log: Body) -> HandlerResult {
    const BINARY: &str = "binary.k8s.io";
    const BASE64: &str = "base64.binary.k8s.io";
    let protocol = websocket::offered(request.headers()).find_map(|offered| [BINARY, BASE64].into_iter().find(|known| *known == offered));
    if protocol.is_none() && websocket::offered(request.headers()).next().is_some() {
        return Err(Status::custom(
            403,
            Reason::Forbidden,
            format!("unsupported WebSocket subprotocol for logs: offer {BINARY}, {BASE64} or none"),
            None,
        ));
    }
    let message = if protocol == Some(BASE64) { |chunk| Message::text(BASE64_STANDARD.encode(chunk)) } else { Message::Binary };
    // Clients wait for a first message, even an empty one.
    let chunks = futures::stream::iter([Ok(Bytes::new())]).chain(log.into_data_stream());
    websocket::respond(stop, request, protocol, Body::from_stream(chunks), message).await
}

/// Forwards a request and rejects redirects. A node is less trusted than the client, which would send its token to the redirect's target.
async fn forward_to_kubelet(egress: &Egress, kubelet: Upstream, path: &str, request: Request<Body>) -> HandlerResult {
    let response = egress.forward(kubelet, path, request, Some(RESPONSE_HEADER_TIMEOUT)).await?;
    if response.status().is_redirection() { Err(Status::internal("redirects forbidden")) } else { Ok(response) }
}

fn check_log_options(context: &RequestContext) -> Result<(), Status> {
    let (query, mut errors) = (&context.query, Vec::new());
    for (name, minimum, words) in [("tailLines", 0, "or equal to 0"), ("limitBytes", 1, "0"), ("sinceSeconds", 1, "0")] {
        if let Some(number) = crate::rest::options::number(query, name)?.filter(|number| *number < minimum) {
            errors.push(FieldError::invalid(&name.into(), number, format!("must be greater than {words}")));
        }
    }
    if let Some(time) = query.get("sinceTime").filter(|time| Timestamp::parse(time).is_none()) {
        return Err(Status::bad_request(format!("parsing time {time:?}: sinceTime must be a time of RFC 3339")));
    }
    if query.get("sinceSeconds").is_some() && query.get("sinceTime").is_some() {
        errors.push(FieldError::forbidden(&"[]".into(), "at most one of `sinceTime` or `sinceSeconds` may be specified"));
    }
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid("", "PodLogOptions", &context.info.name, errors)) }
}

/// Converts a kubelet's error response for a log into a Status.
async fn kubelet_error(code: StatusCode, body: Body) -> Status {
    let message = axum::body::to_bytes(body, MAX_ERROR_BODY_BYTES).await.unwrap_or_default();
    let message = String::from_utf8_lossy(&message).trim().to_owned();
    match code {
        StatusCode::BAD_REQUEST => Status::bad_request(message),
        StatusCode::NOT_FOUND => {
            Status::custom(404, Reason::NotFound, format!("the server could not find the requested resource: {message}"), None)
        }
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Status::internal(format!("the kubelet refused this server: {message}")),
        _ => Status::internal(message),
    }
}

fn log_query(context: &RequestContext) -> String {
    let mut query = Serializer::new(String::new());
    for name in LOG_FLAGS.into_iter().filter(|name| context.query.flag(name)) {
        query.append_pair(name, "true");
    }
    for name in LOG_OPTIONS {
        if let Some(value) = context.query.get(name) {
            query.append_pair(name, value);
        }
    }
    query.finish()
}

/// Serves `pods/exec`, `pods/attach` and `pods/portforward`.
pub(super) async fn stream(
    pipeline: &WritePipeline,
    egress: &Arc<Egress>,
    context: &RequestContext,
    handler: &ResourceHandler,
    request: Request<Body>,
) -> HandlerResult {
    // A WebSocket handshake is a GET, but permission to read must not allow running commands.
    if context.info.verb == "get" {
        pipeline.authorization.authorize_create(context).await?;
    }
    let action = context.info.subresource.as_str();
    let target = Target::new(handler, context);
    let (pod, node, container) = if action == "portforward" {
        check_ports(context)?;
        let pod = pipeline.storage.registry.read(&handler.stored, target.namespace, target.name).await?;
        let node = pod.value()["spec"]["nodeName"].as_str().unwrap_or_default().to_owned();
        (pod.shared_value(), node, String::new())
    } else {
        locate(&pipeline.storage.registry, context, handler).await?
    };
    pipeline
        .admission
        .admit_unstored(Admission::request(context, target, Operation::Connect, false), options(context, action, &container))
        .await?;
    if node.is_empty() {
        return Err(Status::bad_request(format!("pod {} does not have a host assigned", target.name)));
    }
    let (uid, wanted) = (object_meta::text(&pod, "uid"), streams(context));
    let path = match action {
        "portforward" => {
            let ports = context.query.all("ports").join(",");
            let query = if ports.is_empty() { String::new() } else { format!("?port={ports}") };
            format!("/portForward/{}/{}{query}", target.namespace, target.name)
        }
        _ => format!("/{action}/{}/{}/{container}?{}", target.namespace, target.name, stream_query(context, wanted)),
    };
    tracing::debug!(uid, action, node, "forwarding a stream to the kubelet");
    let kubelet = egress.kubelet(&node).await?;
    let tunnelled = stream_translator::tunnelled(&context.headers);
    if action == "portforward" && !tunnelled.is_empty() {
        stream_translator::tunnel(egress, kubelet, &path, tunnelled, request).await
    } else if action != "portforward" && stream_translator::wants_channels(&context.headers) {
        stream_translator::command(egress, kubelet, path, wanted, request).await
    } else {
        forward_to_kubelet(egress, kubelet, &path, request).await
    }
}

/// Validates the ports, which become part of the kubelet's URL.
fn check_ports(context: &RequestContext) -> Result<(), Status> {
    let lists = context.query.all("ports");
    let wrong = lists.iter().flat_map(|list| list.split(',')).find(|port| !port.is_empty() && port.parse::<u16>().is_err());
    let Some(port) = wrong else { return Ok(()) };
    let why = if port.bytes().all(|byte| byte.is_ascii_digit()) { "value out of range" } else { "invalid syntax" };
    Err(Status::bad_request(format!("cannot convert to []int32: strconv.ParseUint: parsing {port:?}: {why}")))
}

/// All streams default to off, because client-go omits those that it does not want.
fn streams(context: &RequestContext) -> Streams {
    let on = |name| context.query.flag(name);
    Streams { stdin: on("stdin"), stdout: on("stdout"), stderr: on("stderr"), tty: on("tty") }
}

/// The kubelet's query for the requested streams and the command.
fn stream_query(context: &RequestContext, wanted: Streams) -> String {
    let mut query = Serializer::new(String::new());
    let names = [(wanted.stdin, "input"), (wanted.stdout, "output"), (wanted.stderr, "error"), (wanted.tty, "tty")];
    for (_, name) in names.into_iter().filter(|(on, _)| *on) {
        query.append_pair(name, "1");
    }
    for word in context.query.all("command") {
        query.append_pair("command", &word);
    }
    query.finish()
}

fn options(context: &RequestContext, action: &str, container: &str) -> Value {
    let kind = match action {
        "exec" => "PodExecOptions",
        "attach" => "PodAttachOptions",
        _ => "PodPortForwardOptions",
    };
    let mut options = Map::new();
    options.insert("apiVersion".to_owned(), json!("v1"));
    options.insert("kind".to_owned(), json!(kind));
    if action == "portforward" {
        options.insert(
            "ports".to_owned(),
            json!(context.query.all("ports").iter().filter_map(|port| port.parse::<u16>().ok()).collect::<Vec<_>>()),
        );
    } else {
        options.insert("container".to_owned(), json!(container));
        for flag in ["stdin", "stdout", "stderr", "tty"] {
            options.insert(flag.to_owned(), json!(context.query.flag(flag)));
        }
    }
    if action == "exec" {
        options.insert("command".to_owned(), json!(context.query.all("command")));
    }
    Value::Object(options)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn kubelet_redirects_and_wrong_node_names_are_rejected() {
        use crate::testing::{TestApi, within};
        let tls = Arc::new(tricorn_pki::unverified_client_config().unwrap());
        let api = TestApi::start().await;
        for (user, why) in [("pod", "redirects forbidden"), ("system:node:n", "invalid node name")] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let port = listener.local_addr().unwrap().port();
            let site = tokio::spawn(crate::resources::proxy::tests::redirect_one(listener));
            let kubelet = Upstream { host: "127.0.0.1".into(), port, tls: Some(tls.clone()), user: Some(user.into()), tunnel: None };
            let err = within(forward_to_kubelet(&api.server.resources.egress, kubelet, "/containerLogs/n/p/c", Request::default()))
                .await
                .unwrap_err();
            site.abort();
            assert!(err.message().contains(why), "{err}");
        }
        api.stop().await;
    }
}
