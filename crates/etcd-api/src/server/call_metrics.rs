//! Records the start, messages, status and duration of every gRPC call.

use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use http::{HeaderMap, Request};
use http_body_util::BodyExt;
use tonic::Code;

use crate::budget::is_client_stream;
use crate::http::gateway;
use crate::metrics::Metrics;
use crate::transport::deadline;
use crate::transport::limits::MessageScanner;

/// A call in progress. Its outcome is recorded on drop, when the response has ended or been abandoned.
pub(super) struct CallRecorder<M: Deref<Target = Metrics>> {
    metrics: M,
    method: usize,
    started: Instant,
    /// The client's `grpc-timeout`.
    timeout: Option<Duration>,
    /// `None` until there is a response.
    pub code: Option<usize>,
}

impl<M: Deref<Target = Metrics>> CallRecorder<M> {
    /// Counts the start of a call. Returns `None` for an unknown method.
    pub fn begin(metrics: M, path: &str, headers: &HeaderMap) -> Option<Self> {
        let method = metrics.calls.record_started(path, headers)?;
        Some(Self { metrics, method, started: Instant::now(), timeout: deadline::timeout(headers).ok().flatten(), code: None })
    }
}

impl<M: Deref<Target = Metrics>> Drop for CallRecorder<M> {
    fn drop(&mut self) {
        let took = self.started.elapsed();
        // Alerts count `DeadlineExceeded` but not `Canceled`, and a client's reset does not say which it was. Half the timeout is enough,
        // because a busy member starts the call late.
        let abandoned = if self.timeout.is_some_and(|timeout| took >= timeout / 2) { Code::DeadlineExceeded } else { Code::Cancelled };
        self.metrics.calls.record_handled(self.method, self.code.unwrap_or(abandoned as usize), took);
    }
}

/// Adds the middleware that counts calls and their outcomes. Dashboards compute the open streams as started minus handled.
pub(super) fn with_call_metrics(app: Router, metrics: Arc<Metrics>) -> Router {
    app.layer(axum::middleware::from_fn(move |request: Request<Body>, next: axum::middleware::Next| {
        let metrics = metrics.clone();
        async move {
            let Some(mut recorder) = CallRecorder::begin(metrics.clone(), gateway::metrics_path(&request), request.headers()) else {
                return next.run(request).await;
            };
            let method = recorder.method;
            // A range that the gateway reads in pages can also fail after its headers.
            let is_stream = metrics.calls.is_stream(method) || gateway::metrics_path(&request) != request.uri().path();
            let request = if is_client_stream(request.uri().path()) {
                let (metrics, mut messages) = (metrics.clone(), MessageScanner::default());
                request.map(|body| {
                    Body::new(body.map_frame(move |frame| {
                        metrics.calls.record_received(method, frame.data_ref().map_or(0, |data| messages.count(data)));
                        frame
                    }))
                })
            } else {
                request
            };
            let response = next.run(request).await;
            // An error before the first message is in the headers. A stream that its client abandons never gets a status.
            let code = grpc_code(response.headers());
            let otherwise = if is_stream { Code::Cancelled } else { Code::Ok };
            recorder.code = code.or(Some(otherwise as usize));
            if code.is_some() || !is_stream {
                return response;
            }
            let mut messages = MessageScanner::default();
            response.map(|body| {
                Body::new(body.map_frame(move |frame| {
                    // Capture the whole value, not only its fields, so that it is dropped with the body.
                    let recorder = &mut recorder;
                    recorder.metrics.calls.record_sent(method, frame.data_ref().map_or(0, |data| messages.count(data)));
                    recorder.code = frame.trailers_ref().and_then(grpc_code).or(recorder.code);
                    frame
                }))
            })
        }
    }))
}

fn grpc_code(headers: &HeaderMap) -> Option<usize> {
    headers.get("grpc-status")?.to_str().ok()?.parse().ok()
}
