//! Counts and times requests to the API, with the names and buckets of client-go.

use std::fmt;
use std::time::Instant;

use futures::FutureExt;
use http::{Method, Request, Response, StatusCode};
use kube::client::Body;
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use tower::{BoxError, Service, ServiceExt};

/// Upper bounds of the histogram buckets, in seconds.
const BUCKETS: [f64; 12] = [0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0];
const METHODS: [&str; 6] = ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD"];

/// The status of the response, if there was one.
#[derive(Clone, Debug, Hash, PartialEq, Eq)]
struct Code(Option<StatusCode>);

impl EncodeLabelValue for Code {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        EncodeLabelValue::encode(&self.0.as_ref().map_or("<error>", StatusCode::as_str), encoder)
    }
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct ResponseLabels {
    code: Code,
    method: &'static str,
}

/// The `rest_client_*` metrics of one component. Clones share their series.
#[derive(Clone)]
pub struct RequestMetrics {
    requests: Family<ResponseLabels, Counter>,
    durations: Family<[(&'static str, &'static str); 1], Histogram>,
}

impl Default for RequestMetrics {
    fn default() -> Self {
        Self { requests: Family::default(), durations: Family::new_with_constructor(|| Histogram::new(BUCKETS)) }
    }
}

impl RequestMetrics {
    /// Returns a client that passes its requests to `service`, and records each when its response begins.
    pub fn client<S, B>(&self, service: S, default_namespace: &str) -> kube::Client
    where
        S: Service<Request<Body>, Response = Response<B>> + Clone + Send + 'static,
        S::Future: Send + 'static,
        S::Error: Into<BoxError>,
        B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        let metrics = self.clone();
        let measured = tower::service_fn(move |request: Request<Body>| {
            let (metrics, method, started) = (metrics.clone(), method_label(request.method()), Instant::now());
            service.clone().oneshot(request).inspect(move |response| {
                let code = Code(response.as_ref().ok().map(Response::status));
                metrics.requests.get_or_create(&ResponseLabels { code, method }).inc();
                metrics.durations.get_or_create(&[("verb", method)]).observe(started.elapsed().as_secs_f64());
            })
        });
        kube::Client::new(measured, default_namespace)
    }

    /// Adds the metrics to `registry`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("rest_client_requests", "Requests to the API", self.requests.clone());
        registry.register("rest_client_request_duration_seconds", "Time until the API's response began", self.durations.clone());
    }
}

fn method_label(method: &Method) -> &'static str {
    METHODS.into_iter().find(|known| *known == method.as_str()).unwrap_or("other")
}
