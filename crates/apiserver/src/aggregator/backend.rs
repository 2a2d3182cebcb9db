//! The server behind one APIService: proxying to it, and the documents that it last served.

use super::{ApiService, documents, front_proxy};
use crate::blocking;
use crate::codec::respond;
use crate::egress::forward::{outgoing, take_upgrade};
use crate::egress::{ConnectionPool, Egress, ServiceReference, read_response, trusting};
use crate::http::{HandlerResult, RequestInfo};
use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt;
use http::header::{ACCEPT, ETAG, HOST, HeaderValue, IF_NONE_MATCH, LOCATION, UPGRADE};
use http::{Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tricorn_meta::json::{self, flag, text};
use tricorn_meta::{Status, UserInfo};
use tricorn_pki::{RotatingIdentity, unverified_client_config};

/// The timeout of a request for a discovery document. Clients wait for all groups, so one must not delay them for long.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(5);
const OPENAPI_TIMEOUT: Duration = Duration::from_secs(20);
/// The fields of an APIService's spec that decide how the backend is reached.
const CONNECTION_FIELDS: [&str; 3] = ["service", "caBundle", "insecureSkipTLSVerify"];
/// The longest path that authorization reads: `apis/GROUP/VERSION/watch/namespaces/NAMESPACE/RESOURCE/NAME/SUBRESOURCE`.
const MAX_AUTHORIZED_SEGMENTS: usize = 9;

/// What a backend last said about its group version.
#[derive(Clone, Default)]
pub(crate) struct Documents {
    /// Its resources, as in aggregated discovery.
    pub resources: Arc<Vec<Value>>,
    /// Whether the last request for `resources` succeeded.
    pub is_current: bool,
    /// Its paths and definitions in OpenAPI v2, as JSON.
    pub openapi_v2: Option<Bytes>,
    v2_etag: Option<HeaderValue>,
    /// The URL of its OpenAPI v3 document.
    pub openapi_v3: Option<String>,
}

pub(crate) struct Backend {
    egress: Arc<Egress>,
    spec: Value,
    pub(super) service: ServiceReference,
    pool: Result<ConnectionPool, String>,
    documents: Mutex<Documents>,
}

impl Backend {
    /// `None` for the spec of a local APIService.
    pub(super) fn new(egress: &Arc<Egress>, spec: &Value, identity: Option<Arc<RotatingIdentity>>) -> Option<Self> {
        let service = ServiceReference::of(&spec["service"])?;
        let tls = match flag(spec, "insecureSkipTLSVerify") {
            true => unverified_client_config().map_err(|error| error.to_string()),
            false => trusting(text(spec, "caBundle")),
        };
        let pool = tls.and_then(|mut tls| {
            tls.client_auth_cert_resolver = identity.ok_or("this server has no front-proxy certificate")?;
            Ok(ConnectionPool::new(egress, Some(service.clone()), tls))
        });
        Some(Self { egress: egress.clone(), spec: spec.clone(), service, pool, documents: Mutex::default() })
    }

    /// Whether an APIService's spec still leads to this backend.
    pub(super) fn is_described_by(&self, spec: &Value) -> bool {
        CONNECTION_FIELDS.iter().all(|field| self.spec[field] == spec[field])
    }

    pub(super) fn group(&self) -> &str {
        text(&self.spec, "group")
    }

    pub(super) fn version(&self) -> &str {
        text(&self.spec, "version")
    }

    /// `apis/GROUP/VERSION`, which is also the name of its OpenAPI v3 document.
    pub(crate) fn root(&self) -> String {
        format!("apis/{}/{}", self.group(), self.version())
    }

    pub(crate) fn documents(&self) -> Documents {
        self.documents.lock().clone()
    }

    async fn send(&self, path: &str, user: &UserInfo, request: Request<Body>) -> Result<Response<Incoming>, Status> {
        let mut request = outgoing(&(self.service.origin() + path), request)?;
        request.headers_mut().remove(HOST);
        front_proxy::set_user(request.headers_mut(), user)?;
        self.pool.as_ref().map_err(Status::service_unavailable)?.send(request).await.map_err(Status::service_unavailable)
    }

    /// Forwards a client's request for an OpenAPI v3 document, which the backend serves only to the aggregator.
    pub(crate) async fn proxy_openapi(&self, request: Request<Body>) -> HandlerResult {
        self.proxy(&aggregator_user(), request).await
    }

    async fn proxy(&self, user: &UserInfo, mut request: Request<Body>) -> HandlerResult {
        let path = unambiguous_target(request.uri())?;
        let client = take_upgrade(&mut request);
        let response = self.send(&path, user, request).await.map_err(|err| err.with_message_prefix("error trying to reach service: "))?;
        // The client would follow a redirect with its own credentials (CVE-2022-3172). One to a document's current hash is harmless.
        let is_harmless = |to: &HeaderValue| to.as_bytes().starts_with(format!("/openapi/v3/{}?", self.root()).as_bytes());
        if response.status().is_redirection() && response.headers().get(LOCATION).is_some_and(|to| !is_harmless(to)) {
            return Ok(respond::text(StatusCode::BAD_GATEWAY, "the backend attempted to redirect this request, which is not permitted"));
        }
        self.egress.relay(client, response)
    }

    /// Gets a document as the aggregator. Returns `None` if it still has the ETag `known`.
    async fn get(&self, path: &str, known: Option<HeaderValue>, timeout: Duration) -> Result<Option<(Bytes, Option<HeaderValue>)>, String> {
        let mut request = Request::new(Body::empty());
        request.headers_mut().insert(ACCEPT, HeaderValue::from_static("application/json"));
        request.headers_mut().extend(known.map(|tag| (IF_NONE_MATCH, tag)));
        let exchange = async {
            let (head, body) = self.send(path, &aggregator_user(), request).await.map_err(|err| err.message().to_owned())?.into_parts();
            let body = read_response(body).await?;
            match head.status {
                StatusCode::NOT_MODIFIED => Ok(None),
                status if status.is_success() => Ok(Some((body, head.headers.get(ETAG).cloned()))),
                status => Err(format!("bad status from {}{path}: {}", self.service.origin(), status.as_u16())),
            }
        };
        tokio::time::timeout(timeout, exchange).await.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))
    }

    /// Fetches the discovery document, which is also the check of availability. After a failure the last resources are kept, as stale.
    pub(super) async fn refresh_discovery(&self) -> Result<(), String> {
        let path = format!("/{}", self.root());
        let fetched = self.get(&path, None, DISCOVERY_TIMEOUT).await;
        let list = fetched.as_ref().ok().and_then(|document| json::parse(&document.as_ref()?.0).ok());
        let resources = list.and_then(|list| documents::aggregated_resources(&list));
        let mut known = self.documents.lock();
        known.is_current = resources.is_some();
        if let Some(resources) = resources {
            known.resources = Arc::new(resources);
        }
        fetched.map(drop).map_err(|why| format!("failing or missing response from {}{path}: {why}", self.service.origin()))
    }

    pub(super) fn mark_stale(&self) {
        self.documents.lock().is_current = false;
    }

    /// Fetches the OpenAPI documents. A backend need not have them.
    pub(super) async fn refresh_openapi(&self) {
        let (root, known) = (self.root(), self.documents().v2_etag);
        if let Ok(Some((index, _))) = self.get("/openapi/v3", None, OPENAPI_TIMEOUT).await {
            self.documents.lock().openapi_v3 = json::parse(&index).ok().and_then(|index| documents::v3_url(&index, &root));
        }
        if let Ok(Some((whole, tag))) = self.get("/openapi/v2", known, OPENAPI_TIMEOUT).await {
            let own = blocking::run(|| json::parse(&whole).ok().map(|whole| documents::v2_of_group_version(whole, &root).to_string()));
            let mut known = self.documents.lock();
            (known.openapi_v2, known.v2_etag) = (own.map(Bytes::from), tag);
        }
    }
}

impl ApiService {
    /// Forwards a request of `user`, who has been authorized.
    pub(crate) async fn proxy(&self, user: &UserInfo, info: &RequestInfo, request: Request<Body>) -> HandlerResult {
        let unavailable = || Ok(respond::text(StatusCode::SERVICE_UNAVAILABLE, "service unavailable\n"));
        match (self.is_available, !info.is_resource) {
            (false, _) => unavailable(),
            (true, true) => {
                tokio::time::timeout(DISCOVERY_TIMEOUT, self.backend.proxy(user, request)).await.unwrap_or_else(|_| unavailable())
            }
            // Like a local watch, it ends at shutdown, which would otherwise wait for it.
            (true, false) if info.verb == "watch" && !request.headers().contains_key(UPGRADE) => {
                let response = self.backend.proxy(user, request).await?;
                let stop = self.backend.egress.stop.child_token();
                Ok(response.map(|body| Body::from_stream(body.into_data_stream().take_until(stop.cancelled_owned()))))
            }
            (true, false) => self.backend.proxy(user, request).await,
        }
    }
}

/// The path and query for the backend, which must read them as authorization has.
///
/// Go decodes a path before it splits it, so to a backend the object `a%2Fexec` is a subresource. It also drops a parameter that contains
/// `;` or a bad escape, such as the field selector that limits a list to one name.
fn unambiguous_target(uri: &Uri) -> Result<String, Status> {
    for (place, segment) in uri.path().trim_start_matches('/').split('/').enumerate() {
        let segment = percent_decode_str(segment).decode_utf8_lossy();
        if matches!(&*segment, "." | "..") || (place < MAX_AUTHORIZED_SEGMENTS && segment.contains('/')) {
            return Err(Status::bad_request(format!("the path segment {segment:?} cannot be passed to an aggregated API server")));
        }
    }
    let Some(query) = uri.query() else { return Ok(uri.path().to_owned()) };
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(form_urlencoded::parse(query.as_bytes())).finish();
    Ok(format!("{}?{query}", uri.path()))
}

fn aggregator_user() -> UserInfo {
    UserInfo::new("system:kube-aggregator", ["system:masters"])
}
