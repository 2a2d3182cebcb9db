//! Forwarding a client's request unchanged. An upgraded connection becomes a byte pipe.

use super::{Egress, Upstream, until_cancelled};
use crate::http::HandlerResult;
use axum::body::Body;
use http::header::{AUTHORIZATION, CONNECTION, HeaderName, HeaderValue, UPGRADE};
use http::{Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use std::time::Duration;
use tricorn_client::streams::relay;
use tricorn_meta::Status;

impl Egress {
    /// Forwards `request` to `path` of the upstream and returns its response. `timeout` applies to the response headers.
    pub(crate) async fn forward(
        &self,
        upstream: Upstream,
        path: &str,
        mut request: Request<Body>,
        timeout: Option<Duration>,
    ) -> HandlerResult {
        let client = take_upgrade(&mut request);
        self.relay(client, self.send(&upstream, outgoing(path, request)?, timeout).await?)
    }

    /// Turns a backend's response into the client's. `client` is the result of [`take_upgrade`].
    pub(crate) fn relay(&self, client: Option<OnUpgrade>, mut response: Response<Incoming>) -> HandlerResult {
        let is_upgrade = client.is_some();
        if let Some(client) = client.filter(|_| response.status() == StatusCode::SWITCHING_PROTOCOLS) {
            let backend = hyper::upgrade::on(&mut response);
            drop(tokio::spawn(until_cancelled(self.stop.child_token(), pipe(client, backend))));
            let (parts, _) = response.into_parts();
            return Ok(Response::from_parts(parts, Body::empty()));
        }
        // The client would follow a redirect with its own credentials, for example to an exec in another pod (CVE-2020-8559).
        if is_upgrade && response.status() < StatusCode::BAD_REQUEST {
            return Err(Status::internal(format!("invalid upgrade response: status code {}", response.status().as_u16())));
        }
        let (mut parts, body) = response.into_parts();
        for name in [CONNECTION, HeaderName::from_static("keep-alive"), http::header::TRANSFER_ENCODING] {
            parts.headers.remove(name);
        }
        Ok(Response::from_parts(parts, Body::new(body)))
    }
}

/// The client's connection after the upgrade, if it asks for one.
pub(crate) fn take_upgrade(request: &mut Request<Body>) -> Option<OnUpgrade> {
    request.headers().contains_key(UPGRADE).then(|| hyper::upgrade::on(request))
}

/// The request for a backend: at `path`, and without the user's credentials.
pub(crate) fn outgoing(path: &str, request: Request<Body>) -> Result<Request<Body>, Status> {
    let (mut parts, body) = request.into_parts();
    parts.uri = path.parse::<Uri>().map_err(|error| Status::bad_request(format!("invalid proxy path {path}: {error}")))?;
    parts.version = http::Version::HTTP_11;
    parts.extensions = http::Extensions::new();
    // The backend must not see the user's credentials.
    parts.headers.remove(AUTHORIZATION);
    let impersonation: Vec<_> = parts.headers.keys().filter(|name| name.as_str().starts_with("impersonate-")).cloned().collect();
    for name in impersonation {
        parts.headers.remove(name);
    }
    if parts.headers.contains_key(UPGRADE) {
        parts.headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    } else {
        parts.headers.remove(CONNECTION);
    }
    Ok(Request::from_parts(parts, body))
}

async fn pipe(client: OnUpgrade, backend: OnUpgrade) {
    let (client, backend) = match tokio::try_join!(client, backend) {
        Ok(both) => both,
        Err(error) => {
            tracing::debug!(%error, "failed to upgrade a proxied connection");
            return;
        }
    };
    if let Err(error) = relay(TokioIo::new(client), TokioIo::new(backend)).await {
        tracing::debug!(%error, "upgraded connection failed");
    }
}
