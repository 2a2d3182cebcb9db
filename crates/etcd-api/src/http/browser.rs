//! Protection against web pages: the `Host` allow list (DNS rebinding), the origin check (cross-site requests) and CORS headers.
//!
//! A page's scripts can reach whatever the browser reaches, with the browser's client certificate.

use axum::response::{IntoResponse, Response};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request, StatusCode, Version, header};

/// Matches every host or origin.
const WILDCARD: &str = "*";

/// What browsers may do on one listener.
#[derive(Clone, Debug, Default)]
pub(crate) struct BrowserPolicy {
    /// The accepted `Host` values. Empty accepts all.
    pub hosts: Vec<String>,
    /// The origins allowed by CORS.
    pub origins: Vec<String>,
}

impl BrowserPolicy {
    /// Returns an error response if the `Host` is not allowed. This stops DNS rebinding, where an attacker points a domain at this server
    /// so that the browser treats the server as the origin of the attacker's page.
    pub fn reject_host<T>(&self, request: &Request<T>) -> Option<Response> {
        // Browsers do not use HTTP/2 without TLS.
        if self.hosts.is_empty() || request.version() == Version::HTTP_2 {
            return None;
        }
        let named = request.headers().get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        let host = named.as_ref().map_or("", |named| named.host().trim_matches(['[', ']']));
        if self.hosts.iter().any(|known| known == host || known == WILDCARD) {
            return None;
        }
        let text = format!("the Host header was unrecognized: {host:?}. Use TLS, or add the host to --host-whitelist\n");
        Some((StatusCode::MISDIRECTED_REQUEST, text).into_response())
    }

    /// Returns an error response if the `Origin` is not allowed. Used for POST and WebSocket requests, which browsers let any page send
    /// with the user's certificate.
    pub fn reject_origin<T>(&self, request: &Request<T>) -> Option<Response> {
        let headers = request.headers();
        let origin = headers.get(header::ORIGIN)?.to_str().unwrap_or_default();
        // In HTTP/2 the host is in the URI.
        let host = request.uri().authority().map(Authority::as_str).or_else(|| headers.get(header::HOST)?.to_str().ok());
        // Client libraries send the server itself as the origin.
        let is_own = origin.split_once("://").is_some_and(|(_, from)| host == Some(from));
        let text = || format!("origin {origin:?} is not allowed: add it to --cors\n");
        (!is_own && self.allowed_origin(headers).is_none()).then(|| (StatusCode::FORBIDDEN, text()).into_response())
    }

    /// The `Access-Control-Allow-Origin` value for a request, if its origin is allowed.
    pub fn allowed_origin(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if self.origins.iter().any(|origin| origin == WILDCARD) {
            return Some(HeaderValue::from_static(WILDCARD));
        }
        let origin = headers.get(header::ORIGIN)?;
        self.origins.iter().any(|known| known.as_bytes() == origin.as_bytes()).then(|| origin.clone())
    }
}

/// Adds the CORS response headers.
pub(crate) fn add_cors_headers(headers: &mut HeaderMap, allowed_origin: HeaderValue) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, allowed_origin);
    headers.insert(header::ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"));
    headers.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, HeaderValue::from_static("accept, content-type, authorization"));
    headers.append(header::VARY, HeaderValue::from_static("origin"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(list: &str) -> Vec<String> {
        list.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn only_listed_hosts_are_accepted() {
        for (hosts, host, is_refused) in [
            ("", "evil.example", false),
            ("a *", "evil.example", false),
            ("localhost ::1", "localhost:2379", false),
            ("localhost ::1", "[::1]:2379", false),
            ("localhost ::1", "evil.example:2379", true),
            ("localhost ::1", "localhost.evil.example", true),
            ("localhost ::1", "", true),
        ] {
            let policy = BrowserPolicy { hosts: words(hosts), origins: Vec::new() };
            // The content type makes no difference, since a page can set it.
            let request = Request::post("/etcdserverpb.KV/Put").header(header::HOST, host).header(header::CONTENT_TYPE, "application/grpc");
            assert_eq!(policy.reject_host(&request.body(()).unwrap()).is_some(), is_refused, "{hosts}: {host}");
        }
        let policy = BrowserPolicy { hosts: words("localhost"), origins: Vec::new() };
        let grpc = Request::post("/etcdserverpb.KV/Put").version(Version::HTTP_2).body(()).unwrap();
        assert!(policy.reject_host(&grpc).is_none());
    }

    #[test]
    fn requests_from_unlisted_origins_are_rejected() {
        for (origins, origin, is_refused) in [
            ("", None, false),
            ("", Some("http://etcd:2379"), false),
            ("", Some("http://etcd:8080"), true),
            ("", Some("null"), true),
            ("https://ui", Some("https://ui"), false),
            ("https://ui", Some("https://evil"), true),
            ("*", Some("https://evil"), false),
        ] {
            let policy = BrowserPolicy { hosts: Vec::new(), origins: words(origins) };
            for request in [Request::post("/").header(header::HOST, "etcd:2379"), Request::post("http://etcd:2379/")] {
                let mut request = request.body(()).unwrap();
                request.headers_mut().extend(origin.map(|origin| (header::ORIGIN, HeaderValue::from_static(origin))));
                assert_eq!(policy.reject_origin(&request).is_some(), is_refused, "{origins}: {request:?}");
            }
        }
    }

    #[test]
    fn cors_allows_only_listed_origins() {
        let one = "https://ui.example:8443";
        for (origins, origin, expected) in
            [("", one, None), ("*", one, Some("*")), (one, one, Some(one)), (one, "https://ui.example", None), (one, "null", None)]
        {
            let policy = BrowserPolicy { hosts: Vec::new(), origins: words(origins) };
            let headers = HeaderMap::from_iter([(header::ORIGIN, HeaderValue::from_static(origin))]);
            assert_eq!(
                policy.allowed_origin(&headers).as_ref().map(HeaderValue::as_bytes),
                expected.map(str::as_bytes),
                "{origins}: {origin}"
            );
        }
        assert!(BrowserPolicy { hosts: Vec::new(), origins: words(one) }.allowed_origin(&HeaderMap::new()).is_none());
    }
}
