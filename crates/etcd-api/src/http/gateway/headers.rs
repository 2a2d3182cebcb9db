//! Maps the HTTP headers of a gateway request to gRPC metadata.

use http::{HeaderMap, HeaderName, header};

/// Headers with this prefix are passed on as metadata.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// Returns the call's metadata. Only a token identifies the client: as in etcd, the gateway ignores client certificates.
pub(crate) fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    if let Some(token) = headers.get(header::AUTHORIZATION) {
        metadata.insert(HeaderName::from_static("token"), token.clone());
    }
    for (name, value) in headers {
        let Some(name) = name.as_str().strip_prefix(METADATA_PREFIX) else { continue };
        // Clients may not set reserved or binary metadata.
        if name.starts_with("grpc-") || name.ends_with("-bin") {
            continue;
        }
        if let Ok(name) = HeaderName::from_bytes(name.as_bytes()) {
            metadata.append(name, value.clone());
        }
    }
    metadata
}

#[cfg(test)]
mod tests {
    use http::{HeaderMap, HeaderValue};

    use super::metadata;

    #[test]
    fn reserved_metadata_is_dropped() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("authorization", "secret"),
            ("grpc-metadata-hasleader", "true"),
            ("grpc-metadata-grpc-timeout", "1n"),
            ("grpc-metadata-x-bin", "AA"),
            ("cookie", "c"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        let metadata = metadata(&headers);
        assert_eq!(metadata.len(), 2);
        assert_eq!(metadata.get("token").unwrap(), "secret");
        assert_eq!(metadata.get("hasleader").unwrap(), "true");
    }
}
