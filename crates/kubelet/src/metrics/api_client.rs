//! Counts and times the kubelet's requests to the API.

use std::time::Instant;

use kube::client::Body;

/// A client that passes its requests to `client`, and records them as `rest_client_*`.
pub fn measured_client(client: kube::Client) -> kube::Client {
    let namespace = client.default_namespace().to_owned();
    let measured = tower::service_fn(move |request: http::Request<Body>| {
        let client = client.clone();
        async move {
            let (method, started) = (request.method().clone(), Instant::now());
            let response = client.send(request).await;
            let code = response.as_ref().ok().map(http::Response::status);
            super::operations::record_request(
                method.as_str(),
                code.as_ref().map_or("<error>", http::StatusCode::as_str),
                started.elapsed(),
            );
            response
        }
    });
    kube::Client::new(measured, namespace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_request_is_counted_and_keeps_its_error() {
        let error = measured_client(crate::testing::unreachable_api()).apiserver_version().await.unwrap_err();
        assert!(tricorn_client::is_unavailable(&error), "{error:?}");
        let mut registry = Default::default();
        crate::metrics::operations::register(&mut registry);
        assert!(tricorn_metrics::encode(&registry).unwrap().contains("rest_client_requests_total{code=\"<error>\",method=\"GET\"}"));
    }
}
