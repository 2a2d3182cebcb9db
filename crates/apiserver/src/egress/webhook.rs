//! Posting reviews to admission and conversion webhooks.

use super::{ConnectionPool, Egress, ServiceReference, errors, read_response, trusting};
use axum::body::Body;
use bytes::Bytes;
use http::Request;
use http::header::{ACCEPT, CONTENT_TYPE, HeaderValue, USER_AGENT};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tricorn_meta::json::text;

/// Why a webhook gave no usable response.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum WebhookError {
    /// The `clientConfig` cannot be used.
    #[error("{0}")]
    Config(String),
    /// No whole response arrived.
    #[error("{0}")]
    Transport(String),
    /// The response has an error status.
    #[error("{message}")]
    Response { code: u16, message: String },
}

impl WebhookError {
    /// The HTTP status of the response, if there was one.
    pub(crate) fn code(&self) -> Option<u16> {
        if let Self::Response { code, .. } = self { Some(*code) } else { None }
    }
}

/// The client of one webhook. Clones share its connections.
#[derive(Clone)]
pub(crate) struct WebhookClient {
    url: Arc<str>,
    pool: Result<ConnectionPool, String>,
}

impl Egress {
    /// Returns a client for a `clientConfig`. If that cannot be used, each call fails.
    pub(crate) fn webhook(self: &Arc<Self>, client_config: &Value) -> WebhookClient {
        let service = ServiceReference::of(&client_config["service"]);
        let url = match &service {
            Some(service) => service.origin() + text(client_config, "service.path"),
            None => text(client_config, "url").to_owned(),
        };
        // client-go adds the slash.
        let url = if url.trim_start_matches("https://").contains('/') { url } else { url + "/" };
        let pool = trusting(text(client_config, "caBundle")).map(|tls| ConnectionPool::new(self, service, tls));
        WebhookClient { url: url.replace(' ', "%20").into(), pool }
    }
}

impl WebhookClient {
    /// Posts `json` and returns the body of a successful response, which must have arrived whole within `timeout`. Redirects are errors.
    pub(crate) async fn post(&self, json: Bytes, timeout: Duration) -> Result<Bytes, WebhookError> {
        let pool = self.pool.as_ref().map_err(|why| WebhookError::Config(why.clone()))?;
        let url = format!("{}?timeout={}s", self.url, timeout.as_millis().div_ceil(1000));
        let request = Request::post(&url)
            .header(CONTENT_TYPE, const { HeaderValue::from_static("application/json") })
            .header(ACCEPT, const { HeaderValue::from_static("application/json, */*") })
            .header(USER_AGENT, const { HeaderValue::from_static("kube-apiserver-admission") })
            .body(Body::from(json))
            .map_err(|error| WebhookError::Config(format!("invalid webhook URL {:?}: {error}", self.url)))?;
        let failed = |cause: &str| WebhookError::Transport(format!("Post {url:?}: {cause}"));
        let exchange = async {
            let (head, body) = pool.send(request).await.map_err(|cause| failed(&cause))?.into_parts();
            let body = read_response(body).await.map_err(WebhookError::Transport)?;
            let content_type = head.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
            match head.status.as_u16() {
                code @ 200..=206 if body.is_empty() => {
                    Err(WebhookError::Transport(format!("0-length response with status code: {code} and content type: {content_type}")))
                }
                200..=206 => Ok(body),
                code => Err(WebhookError::Response { code, message: errors::response(head.status, content_type, &body) }),
            }
        };
        tokio::time::timeout(timeout, exchange).await.unwrap_or_else(|_| Err(failed("context deadline exceeded")))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing::{MockWebhook, TestApi};
    use futures::stream;
    use http::Response;
    use serde_json::json;

    const TIMEOUT: Duration = Duration::from_secs(20);

    async fn call(api: &TestApi, config: &Value, request: Value) -> Result<Bytes, String> {
        api.server.resources.egress.webhook(config).post(request.to_string().into(), TIMEOUT).await.map_err(|error| error.to_string())
    }

    async fn echo() -> MockWebhook {
        MockWebhook::start(|request| async move { Response::new(Body::from(request.to_string())) }).await
    }

    #[tokio::test]
    async fn calls_share_a_connection() {
        let (api, mock) = (TestApi::start().await, echo().await);
        let client = api.server.resources.egress.webhook(&mock.client_config());
        for _ in 0..20 {
            assert_eq!(client.post("1".into(), TIMEOUT).await.unwrap(), "1");
        }
        // A call may begin before the last one's connection is back in the pool.
        assert!(mock.connections() < 5, "{}", mock.connections());
        api.stop().await;
    }

    #[tokio::test]
    async fn a_service_is_reached_by_its_slices_and_a_dead_backend_is_skipped() {
        let (api, mock) = (TestApi::start().await, echo().await);
        let config = |name, port| json!({"service": {"namespace": "default", "name": name, "port": port}, "caBundle": mock.ca_bundle()});
        let failure = async |name, port| call(&api, &config(name, port), json!(1)).await.unwrap_err();
        assert_eq!(failure("mock", 443).await, r#"Post "https://mock.default.svc:443/?timeout=20s": service "mock" not found"#);
        api.create_service("mock", &[]).await;
        assert!(failure("mock", 443).await.ends_with(r#"no endpoints available for service "mock""#));
        assert!(failure("mock", 1).await.ends_with(r#"no service port 1 found for service "mock""#));

        // Bound but not listening, so connections are refused.
        let dead = tokio::net::TcpSocket::new_v4().unwrap();
        dead.bind(([127, 0, 0, 1], 0).into()).unwrap();
        api.add_backends("mock", &[dead.local_addr().unwrap().port()]).await;
        assert!(failure("mock", 443).await.ends_with("connect: connection refused"));
        let also_dead = tokio::net::TcpSocket::new_v4().unwrap();
        also_dead.bind(([127, 0, 0, 1], 0).into()).unwrap();
        api.add_backends("mock", &[also_dead.local_addr().unwrap().port()]).await;
        for _ in 0..10 {
            assert_eq!(failure("mock", 443).await, failure("mock", 443).await);
        }
        api.add_backends("mock", &[mock.port()]).await;
        for _ in 0..10 {
            assert_eq!(call(&api, &config("mock", 443), json!(1)).await.unwrap(), "1");
        }

        api.create_service("other", &[mock.port()]).await;
        let wrong_name = failure("other", 443).await;
        assert!(wrong_name.ends_with("x509: certificate is valid for 127.0.0.1, mock.default.svc, not other.default.svc"), "{wrong_name}");
        api.stop().await;
    }

    #[tokio::test]
    async fn failures_have_upstreams_texts() {
        let api = TestApi::start().await;
        let mock = MockWebhook::start(|request| async move {
            let endless = || Body::from_stream(stream::repeat(Ok::<_, String>(Bytes::from(vec![b' '; 1 << 16]))));
            match request.as_str().unwrap() {
                "hang" => std::future::pending().await,
                "endless" => Response::new(endless()),
                code => Response::builder().status(code).body(Body::from("broken\n")).unwrap(),
            }
        })
        .await;
        let config = mock.client_config();
        for (request, expected) in [
            ("endless", "the response is larger than 16 MiB"),
            ("500", r#"an error on the server ("broken") has prevented the request from succeeding"#),
            ("404", "the server could not find the requested resource"),
        ] {
            assert_eq!(call(&api, &config, json!(request)).await.unwrap_err(), expected);
        }
        let hung = api.server.resources.egress.webhook(&config).post(r#""hang""#.into(), Duration::from_millis(50)).await.unwrap_err();
        assert_eq!(hung.to_string(), format!(r#"Post "{}/?timeout=1s": context deadline exceeded"#, mock.url()));
        for (bundle, expected) in [
            (echo().await.ca_bundle(), "tls: failed to verify certificate: x509: certificate signed by unknown authority"),
            (String::new(), "tls: failed to verify certificate: x509: certificate signed by unknown authority"),
            ("Cg==".to_owned(), "unable to load root certificates: unable to parse bytes as PEM block"),
        ] {
            let error = call(&api, &json!({"url": mock.url(), "caBundle": bundle}), json!("200")).await.unwrap_err();
            assert!(error.ends_with(expected), "{error}");
        }
        api.stop().await;
    }
}
