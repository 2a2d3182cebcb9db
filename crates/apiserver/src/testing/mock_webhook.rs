//! An HTTPS server on loopback, which stands in for a webhook or an aggregated API server.

use axum::body::{Body, to_bytes};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;
use tricorn_pki::{Authority, ClientAuth, Profile, RotatingIdentity, server_config};

/// Its certificate is for 127.0.0.1 and for the Service `mock` in `default`. Dropping it closes its connections.
pub(crate) struct MockWebhook {
    port: u16,
    ca_pem: String,
    requests: Arc<Mutex<Vec<Value>>>,
    connections: Arc<AtomicUsize>,
    _task: AbortOnDropHandle<()>,
}

impl MockWebhook {
    /// Answers each request's JSON body, which is null if there is none, with `respond`.
    pub(crate) async fn start<F>(respond: impl Fn(Value) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Response<Body>> + Send + 'static,
    {
        let (respond, requests) = (Arc::new(respond), Arc::new(Mutex::new(Vec::new())));
        let seen = requests.clone();
        let handle = move |request: Request<Incoming>| {
            let (respond, seen) = (respond.clone(), seen.clone());
            async move {
                let body = to_bytes(Body::new(request.into_body()), usize::MAX).await.unwrap_or_default();
                let body: Value = serde_json::from_slice(&body).unwrap_or_default();
                seen.lock().push(body.clone());
                respond(body).await
            }
        };
        Self { requests, ..Self::serve(&ClientAuth::None, handle).await }
    }

    /// Passes whole requests to `handle`, and does not record them.
    pub(crate) async fn serve<F>(clients: &ClientAuth, handle: impl Fn(Request<Incoming>) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Response<Body>> + Send + 'static,
    {
        let (now, day) = (SystemTime::now(), Duration::from_hours(24));
        let authority = Authority::create("mock", now, day).unwrap();
        let names = vec!["127.0.0.1".to_owned(), "mock.default.svc".to_owned()];
        let identity = RotatingIdentity::new(&authority.issue(&Profile::server("mock", names, day), now).unwrap()).unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(server_config(identity, clients, &[]).unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, connections, handle) = (listener.local_addr().unwrap().port(), Arc::new(AtomicUsize::new(0)), Arc::new(handle));
        let accepted = connections.clone();
        let task = tokio::spawn(async move {
            let mut open = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                accepted.fetch_add(1, Ordering::Relaxed);
                stream.set_nodelay(true).unwrap();
                let (acceptor, handle) = (acceptor.clone(), handle.clone());
                open.spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let service = hyper::service::service_fn(move |request| futures::FutureExt::map(handle(request), Ok::<_, Infallible>));
                    let _closed =
                        hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).with_upgrades().await;
                });
            }
        });
        let ca_pem = authority.certificate_pem().to_owned();
        Self { port, ca_pem, requests: Arc::default(), connections, _task: AbortOnDropHandle::new(task) }
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// `https://127.0.0.1:PORT`.
    pub(crate) fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    pub(crate) fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// The CA as a `caBundle`.
    pub(crate) fn ca_bundle(&self) -> String {
        STANDARD.encode(self.ca_pem())
    }

    pub(crate) fn client_config(&self) -> Value {
        json!({"url": self.url(), "caBundle": self.ca_bundle()})
    }

    /// The bodies of the requests so far.
    pub(crate) fn requests(&self) -> Vec<Value> {
        self.requests.lock().clone()
    }

    /// How many connections it has accepted.
    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }
}
