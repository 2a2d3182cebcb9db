//! Logs, exec, attach and port-forward, which are forwarded to the kubelet of the pod's node.

use super::stream_translator;
use super::stream_translator::Streams;
use crate::context::RequestContext;
use crate::egress::{Egress, MAX_ERROR_BODY_BYTES, RESPONSE_HEADER_TIMEOUT, Upstream};
use crate::handlers::{ResourceHandler, Target};
use crate::http::{HandlerResult, websocket};
use crate::object_meta;
use crate::rest::WritePipeline;
use axum::body::Body;
use axum::extract::ws::Message;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use form_urlencoded::Serializer;
use futures::StreamExt;
use http::header::CONTENT_TYPE;
use http::{Request, StatusCode};
use serde_json::{Value, json};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tricorn_meta::json::{flag, list, text};
use tricorn_meta::{FieldError, Reason, Status, Timestamp};
use tricorn_registry::Registry;

/// Returns the pod, its node, and the `wanted` or else the default container.
async fn locate(registry: &Registry, target: Target<'_>, wanted: Option<&str>) -> Result<(Arc<Value>, String, String), Status> {
    let pod = registry.read(&target.handler.stored, target.namespace, target.name).await?;
    let node = pod.value()["spec"]["nodeName"].as_str().unwrap_or_default().to_owned();
    let container = container(wanted, target.name, pod.value())?;
    Ok((pod.shared_value(), node, container))
}

fn container(wanted: Option<&str>, pod_name: &str, pod: &Value) -> Result<String, Status> {
    let names = |part: &str| -> Vec<String> {
        pod["spec"][part].as_array().into_iter().flatten().filter_map(|one| one["name"].as_str().map(str::to_owned)).collect()
    };
    let (containers, inits, ephemerals) = (names("containers"), names("initContainers"), names("ephemeralContainers"));
    match wanted {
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
    let (pod, node, container) = locate(registry, Target::new(handler, context), context.query.get("container")).await?;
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
    let options = pipeline.admission.admit_connect(context, target, options(context, action)?).await?;
    let (pod, node, container) = if action == "portforward" {
        let pod = pipeline.storage.registry.read(&handler.stored, target.namespace, target.name).await?;
        let node = pod.value()["spec"]["nodeName"].as_str().unwrap_or_default().to_owned();
        (pod.shared_value(), node, String::new())
    } else {
        locate(&pipeline.storage.registry, target, Some(text(&options, "container")).filter(|name| !name.is_empty())).await?
    };
    if node.is_empty() {
        return Err(Status::bad_request(format!("pod {} does not have a host assigned", target.name)));
    }
    let (uid, wanted) = (object_meta::text(&pod, "uid"), streams(&options));
    let path = match action {
        "portforward" => {
            let ports: Vec<String> = list(&options, "ports").iter().filter_map(Value::as_u64).map(|port| port.to_string()).collect();
            let ports = ports.join(",");
            let query = if ports.is_empty() { String::new() } else { format!("?port={ports}") };
            format!("/portForward/{}/{}{query}", target.namespace, target.name)
        }
        _ => format!("/{action}/{}/{}/{container}?{}", target.namespace, target.name, stream_query(&options, wanted)),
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

/// Parses the ports, which become part of the kubelet's URL.
fn ports(context: &RequestContext) -> Result<Vec<u16>, Status> {
    let parse = |port: &str| {
        port.parse().map_err(|_| {
            let why = if port.bytes().all(|byte| byte.is_ascii_digit()) { "value out of range" } else { "invalid syntax" };
            Status::bad_request(format!("cannot convert to []int32: strconv.ParseUint: parsing {port:?}: {why}"))
        })
    };
    context.query.all("ports").iter().flat_map(|list| list.split(',')).filter(|port| !port.is_empty()).map(parse).collect()
}

/// All streams default to off, because client-go omits those that it does not want.
fn streams(options: &Value) -> Streams {
    let on = |name| flag(options, name);
    Streams { stdin: on("stdin"), stdout: on("stdout"), stderr: on("stderr"), tty: on("tty") }
}

/// The kubelet's query for the requested streams and the command.
fn stream_query(options: &Value, wanted: Streams) -> String {
    let mut query = Serializer::new(String::new());
    let names = [(wanted.stdin, "input"), (wanted.stdout, "output"), (wanted.stderr, "error"), (wanted.tty, "tty")];
    for (_, name) in names.into_iter().filter(|(on, _)| *on) {
        query.append_pair(name, "1");
    }
    for word in list(options, "command").iter().filter_map(Value::as_str) {
        query.append_pair("command", word);
    }
    query.finish()
}

/// The fields of the request's PodExecOptions, PodAttachOptions or PodPortForwardOptions, as Go would serialize them.
fn options(context: &RequestContext, action: &str) -> Result<Value, Status> {
    if action == "portforward" {
        let ports = ports(context)?;
        return Ok(if ports.is_empty() { json!({}) } else { json!({"ports": ports}) });
    }
    let mut options = json!({});
    for name in ["stdin", "stdout", "stderr", "tty"].into_iter().filter(|name| context.query.flag(name)) {
        options[name] = true.into();
    }
    if let Some(container) = context.query.get("container") {
        options["container"] = container.into();
    }
    if action == "exec" {
        options["command"] = json!(Some(context.query.all("command")).filter(|command| !command.is_empty()));
    }
    Ok(options)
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
