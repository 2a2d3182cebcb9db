//! API discovery: `/api`, `/apis` and the paths below them, in the legacy and the aggregated format.

mod groups;
pub(crate) mod openapi;
pub(crate) mod version;

pub(crate) use groups::{CUSTOM_PRIORITIES, Served};

use crate::codec::media::{Encoding, Offer, View};
use crate::codec::{media, respond};
use crate::context::RequestContext;
use crate::http::HandlerResult;
use http::StatusCode;
use http::header::{ACCEPT, CACHE_CONTROL, ETAG, HeaderValue, IF_NONE_MATCH, VARY};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tricorn_meta::Status;
use tricorn_schema::discovery;

/// The media types of the aggregated discovery document.
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const AGGREGATED_PROTOBUF: &str = "application/vnd.kubernetes.protobuf;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Serves `/api`, `/apis` and the groups and versions below them. `address` is the server's advertised `host:port`.
pub(crate) fn serve(served: Served<'_>, address: &str, context: &RequestContext) -> HandlerResult {
    let groups = served.groups();
    let parts: Vec<&str> = context.info.path.trim_matches('/').split('/').collect();
    match parts.as_slice() {
        ["api"] | ["apis"] => {
            let core = parts == ["api"];
            let format = media::negotiate(context.header(ACCEPT), Offer::Discovery)?;
            let groups: Vec<_> = groups.into_iter().filter(|(group, _)| group.is_empty() == core).collect();
            if format.view == View::Discovery {
                let document = served.aggregated_document(&groups);
                let (media, bytes) = if format.encoding == Encoding::Protobuf {
                    (AGGREGATED_PROTOBUF, tricorn_schema::protobuf::encode(&document).map_err(Status::internal)?)
                } else {
                    (AGGREGATED, serde_json::to_vec(&document).map_err(Status::internal)?)
                };
                let tag = hash(&bytes);
                let mut response = with_etag(context, &tag, || Ok(respond::bytes(context, StatusCode::OK, media, bytes.into())))?;
                response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("public"));
                return Ok(response);
            }
            let document = if core { discovery::api_versions(address) } else { discovery::api_group_list(&groups) };
            respond::value(context, StatusCode::OK, &document)
        }
        ["api", version] => resources(context, served, "", version),
        ["apis", group] => {
            let Some((_, versions)) = groups.iter().find(|(name, _)| name == group) else { return not_found(group) };
            let mut document = discovery::api_group(group, versions);
            document["kind"] = json!("APIGroup");
            document["apiVersion"] = json!("v1");
            respond::value(context, StatusCode::OK, &document)
        }
        ["apis", group, version] => resources(context, served, group, version),
        _ => Err(Status::path_not_found()),
    }
}

/// The response for an unknown path. As upstream, it is a Status below a built-in group and plain text elsewhere.
pub(crate) fn not_found(group: &str) -> HandlerResult {
    let is_builtin = tricorn_schema::catalog().resources().any(|resource| resource.group == group);
    if is_builtin { Err(Status::path_not_found()) } else { Ok(respond::page_not_found()) }
}

fn resources(context: &RequestContext, served: Served<'_>, group: &str, version: &str) -> HandlerResult {
    if !served.resources().any(|resource| resource.group == group && resource.version == version) {
        return not_found(group);
    }
    respond::value(context, StatusCode::OK, &discovery::api_resource_list(group, version, served.resources()))
}

/// The body of `/`: a list of all paths.
pub(crate) fn root(served: Served<'_>) -> Value {
    let mut paths = vec!["/.well-known/openid-configuration".to_owned(), "/api".to_owned(), "/api/v1".to_owned(), "/apis".to_owned()];
    for (group, versions) in served.groups().iter().filter(|(group, _)| !group.is_empty()) {
        paths.push(format!("/apis/{group}"));
        paths.extend(versions.iter().map(|version| format!("/apis/{group}/{version}")));
    }
    for path in [
        "/flagz",
        "/healthz",
        "/livez",
        "/metrics",
        "/metrics/slis",
        "/openapi/v2",
        "/openapi/v3",
        "/openid/v1/jwks",
        "/readyz",
        "/statusz",
        "/version",
    ] {
        paths.push(path.to_owned());
    }
    json!({"paths": paths})
}

/// A content hash for ETags and URLs.
fn hash(bytes: &[u8]) -> String {
    data_encoding::HEXUPPER.encode(&Sha256::digest(bytes))
}

/// Adds `tag` as the ETag, which all encodings of a document share. Returns 304 instead if `If-None-Match` has it.
fn with_etag(context: &RequestContext, tag: &str, respond: impl FnOnce() -> HandlerResult) -> HandlerResult {
    let tag = format!("\"{tag}\"");
    let is_known = context.header(IF_NONE_MATCH).split(',').any(|known| known.trim().trim_start_matches("W/") == tag);
    let mut response = if is_known { respond::empty(StatusCode::NOT_MODIFIED) } else { respond()? };
    let headers = response.headers_mut();
    headers.append(VARY, HeaderValue::from_static("Accept"));
    headers.insert(ETAG, HeaderValue::try_from(tag).map_err(Status::internal)?);
    Ok(response)
}
