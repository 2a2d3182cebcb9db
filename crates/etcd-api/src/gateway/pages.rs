//! Pages that browsers show. Their scripts reach what the browser reaches, and ask with its rights.

use axum::response::{IntoResponse, Response};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request, StatusCode, Version, header};

/// Stands for all hosts, or for all origins.
const ALL: &str = "*";

/// What they may do at an address.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pages {
    /// The names under which this server may be called; none stands for all.
    pub hosts: Vec<String>,
    /// Where pages come from that may read answers.
    pub origins: Vec<String>,
}

impl Pages {
    /// The answer to a request under a name that is not this server's. Whoever owns a name can have it lead here, and the browser then takes
    /// this server for the one that his page is from.
    pub fn refuse<T>(&self, request: &Request<T>) -> Option<Response> {
        // Without TLS no browser speaks HTTP/2.
        if self.hosts.is_empty() || request.version() == Version::HTTP_2 {
            return None;
        }
        let named = request.headers().get(header::HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
        let host = named.as_ref().map_or("", |named| named.host().trim_matches(['[', ']']));
        if self.hosts.iter().any(|known| known == host || known == ALL) {
            return None;
        }
        let text =
            format!("the Host header was unrecognized: this server is not {host:?}. Use TLS, or name the host in --host-whitelist\n");
        Some((StatusCode::MISDIRECTED_REQUEST, text).into_response())
    }

    /// The answer to the page of a stranger that posts, or wants a WebSocket. Browsers let any page do both, with the certificate of their user.
    pub fn refuse_stranger<T>(&self, request: &Request<T>) -> Option<Response> {
        let headers = request.headers();
        let origin = headers.get(header::ORIGIN)?.to_str().unwrap_or_default();
        // HTTP/2 has it in the URI.
        let host = request.uri().authority().map(Authority::as_str).or_else(|| headers.get(header::HOST)?.to_str().ok());
        // Libraries that are no browsers name the server itself.
        let is_own = origin.split_once("://").is_some_and(|(_, from)| host == Some(from));
        let text = || format!("pages of {origin:?} may not call here: name that origin in --cors\n");
        (!is_own && self.reader(headers).is_none()).then(|| (StatusCode::FORBIDDEN, text()).into_response())
    }

    /// Whose pages may read the answer to a request with these headers, if the one that asks may.
    pub fn reader(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        if self.origins.iter().any(|origin| origin == ALL) {
            return Some(HeaderValue::from_static(ALL));
        }
        let origin = headers.get(header::ORIGIN)?;
        self.origins.iter().any(|known| known.as_bytes() == origin.as_bytes()).then(|| origin.clone())
    }
}

/// Tells the browser whose pages may read an answer, and what they may ask.
pub(crate) fn share(headers: &mut HeaderMap, reader: HeaderValue) {
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, reader);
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
    fn a_server_answers_to_its_own_names() {
        for (hosts, host, is_refused) in [
            ("", "evil.example", false),
            ("a *", "evil.example", false),
            ("localhost ::1", "localhost:2379", false),
            ("localhost ::1", "[::1]:2379", false),
            ("localhost ::1", "evil.example:2379", true),
            ("localhost ::1", "localhost.evil.example", true),
            ("localhost ::1", "", true),
        ] {
            let pages = Pages { hosts: words(hosts), origins: Vec::new() };
            // Whatever a page says that it sends.
            let request = Request::post("/etcdserverpb.KV/Put").header(header::HOST, host).header(header::CONTENT_TYPE, "application/grpc");
            assert_eq!(pages.refuse(&request.body(()).unwrap()).is_some(), is_refused, "{hosts}: {host}");
        }
        let pages = Pages { hosts: words("localhost"), origins: Vec::new() };
        let grpc = Request::post("/etcdserverpb.KV/Put").version(Version::HTTP_2).body(()).unwrap();
        assert!(pages.refuse(&grpc).is_none());
    }

    #[test]
    fn calls_are_for_programs_and_for_pages_of_named_origins() {
        for (origins, origin, is_refused) in [
            ("", None, false),
            ("", Some("http://etcd:2379"), false),
            ("", Some("http://etcd:8080"), true),
            ("", Some("null"), true),
            ("https://ui", Some("https://ui"), false),
            ("https://ui", Some("https://evil"), true),
            ("*", Some("https://evil"), false),
        ] {
            let pages = Pages { hosts: Vec::new(), origins: words(origins) };
            for request in [Request::post("/").header(header::HOST, "etcd:2379"), Request::post("http://etcd:2379/")] {
                let mut request = request.body(()).unwrap();
                request.headers_mut().extend(origin.map(|origin| (header::ORIGIN, HeaderValue::from_static(origin))));
                assert_eq!(pages.refuse_stranger(&request).is_some(), is_refused, "{origins}: {request:?}");
            }
        }
    }

    #[test]
    fn answers_are_for_pages_of_named_origins() {
        let one = "https://ui.example:8443";
        for (origins, origin, expected) in
            [("", one, None), ("*", one, Some("*")), (one, one, Some(one)), (one, "https://ui.example", None), (one, "null", None)]
        {
            let pages = Pages { hosts: Vec::new(), origins: words(origins) };
            let headers = HeaderMap::from_iter([(header::ORIGIN, HeaderValue::from_static(origin))]);
            assert_eq!(pages.reader(&headers).as_ref().map(HeaderValue::as_bytes), expected.map(str::as_bytes), "{origins}: {origin}");
        }
        assert!(Pages { hosts: Vec::new(), origins: words(one) }.reader(&HeaderMap::new()).is_none());
    }
}
