//! Counts and times the kubelet's requests to the API.

use kube::client::Body;

/// A client that passes its requests to `client`, and records them as `rest_client_*`.
pub fn measured_client(client: kube::Client) -> kube::Client {
    let namespace = client.default_namespace().to_owned();
    let send = tower::service_fn(move |request: http::Request<Body>| {
        let client = client.clone();
        async move { client.send(request).await }
    });
    super::operations::requests().client(send, &namespace)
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
