//! What a request's HTTP headers mean to the call that is made of it.

use http::{HeaderMap, HeaderName, header};

/// A header with this in front of its name is metadata of the call.
const METADATA: &str = "grpc-metadata-";

/// The call's metadata. Who the client is comes from its token alone: as in etcd, a certificate names nobody here.
pub(crate) fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    if let Some(token) = headers.get(header::AUTHORIZATION) {
        metadata.insert(HeaderName::from_static("token"), token.clone());
    }
    for (name, value) in headers {
        let Some(name) = name.as_str().strip_prefix(METADATA) else { continue };
        // What gRPC keeps for itself is not the client's to say.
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
    fn metadata_is_what_the_client_may_say() {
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
