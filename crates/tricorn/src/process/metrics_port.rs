//! Plain HTTP for the metrics ports. Their clients are not authenticated, so connections are limited in number and time.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// Each connection holds at most one response. Further clients wait in the listen backlog.
const MAX_CONNECTIONS: usize = 32;
const REQUEST_HEAD_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_REQUEST_HEAD_BYTES: usize = 16 << 10;
/// A connection carries one request, and is closed after this time even if the client has not read the response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(30);
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Listens on `address` as soon as it is free. `report` is called with the first failure.
pub async fn listen_when_free(address: SocketAddr, report: impl FnOnce(io::Error)) -> TcpListener {
    let mut report = Some(report);
    loop {
        match (TcpListener::bind(address).await, report.take()) {
            (Ok(listener), _) => return listener,
            (Err(error), Some(report)) => report(error),
            (Err(_), None) => {}
        }
        tokio::time::sleep(LISTEN_RETRY_DELAY).await;
    }
}

/// Serves `routes` until it is dropped, which closes the connections.
pub async fn serve(listener: TcpListener, routes: Router) -> ! {
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(REQUEST_HEAD_TIMEOUT).max_buf_size(MAX_REQUEST_HEAD_BYTES).keep_alive(false);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            (stream, _) = tricorn_net::accept(&listener), if connections.len() < MAX_CONNECTIONS => {
                let connection = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(routes.clone()));
                connections.spawn(tokio::time::timeout(CONNECTION_TIMEOUT, connection));
            }
        }
    }
}

/// The response to a scrape. Prometheus 3 chooses its parser by the content type.
pub fn scrape_response(text: Result<String, impl std::fmt::Display>) -> Response {
    match text {
        Ok(text) => ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("failed to encode the metrics: {error}\n")).into_response(),
    }
}
