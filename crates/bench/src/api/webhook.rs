//! The webhook server of the extension workloads. It labels each object under admission, and converts by renaming one field.

use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::FutureExt;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;
use tricorn_pki::{Authority, ClientAuth, Profile, RotatingIdentity, server_config};

/// The label that the admission webhook adds.
pub const ADMITTED_LABEL: &str = "tricorn-bench-admitted";
const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(24);

/// Serves until it is dropped.
pub struct Webhook {
    address: SocketAddr,
    ca_pem: String,
    _task: AbortOnDropHandle<()>,
}

impl Webhook {
    /// Listens on a free port of `ip`.
    pub async fn start(ip: IpAddr) -> Result<Self> {
        Self::delayed_by(ip, || async {}).await
    }

    /// Like [`Self::start`], but each request first waits for a call of `delay`.
    pub async fn delayed_by<F: Future<Output = ()> + Send + 'static>(
        ip: IpAddr,
        delay: impl Fn() -> F + Clone + Send + 'static,
    ) -> Result<Self> {
        let now = SystemTime::now();
        let authority = Authority::create("bench", now, CERTIFICATE_LIFETIME)?;
        let identity = authority.issue(&Profile::server("webhook", vec![ip.to_string()], CERTIFICATE_LIFETIME), now)?;
        // HTTP/1.1 only, which is what kube-apiserver speaks to a webhook that is not on loopback.
        let acceptor = TlsAcceptor::from(Arc::new(server_config(RotatingIdentity::new(&identity)?, &ClientAuth::None, &["http/1.1"])?));
        let listener = TcpListener::bind((ip, 0)).await.with_context(|| format!("listen for webhook requests on {ip}"))?;
        let address = listener.local_addr()?;
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let _ = stream.set_nodelay(true);
                let (handshake, delay) = (acceptor.accept(stream), delay.clone());
                let service = hyper::service::service_fn(move |request| delay().then(|()| serve(request)));
                connections.spawn(async move {
                    let stream = TokioIo::new(handshake.await.ok()?);
                    Builder::new(TokioExecutor::new()).serve_connection(stream, service).await.ok()
                });
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(Self { address, ca_pem: authority.certificate_pem().to_owned(), _task: AbortOnDropHandle::new(task) })
    }

    /// Its `clientConfig`.
    pub fn client_config(&self) -> Value {
        json!({"url": format!("https://{}/", self.address), "caBundle": STANDARD.encode(&self.ca_pem)})
    }
}

async fn serve(request: http::Request<Incoming>) -> Result<http::Response<String>, Infallible> {
    let body = request.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default();
    let mut response = http::Response::new(answer(serde_json::from_slice(&body).unwrap_or_default()).to_string());
    response.headers_mut().insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
    Ok(response)
}

/// Answers an AdmissionReview or a ConversionReview.
fn answer(review: Value) -> Value {
    let request = &review["request"];
    let response = match request["objects"].as_array() {
        Some(objects) => {
            let converted = objects.iter().filter_map(|object| convert(object.clone(), &request["desiredAPIVersion"]));
            json!({"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": Vec::from_iter(converted)})
        }
        None => {
            let patch = json!([{"op": "add", "path": format!("/metadata/labels/{ADMITTED_LABEL}"), "value": "true"}]);
            json!({"uid": request["uid"], "allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch.to_string())})
        }
    };
    json!({"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response})
}

/// `spec.data` of v1 is `spec.payload` in v1beta1.
fn convert(mut object: Value, api_version: &Value) -> Option<Value> {
    let (from, to) = if api_version.as_str()?.ends_with("/v1beta1") { ("data", "payload") } else { ("payload", "data") };
    let spec = object.get_mut("spec")?.as_object_mut()?;
    let value = spec.shift_remove(from)?;
    spec.insert(to.to_owned(), value);
    object["apiVersion"] = api_version.clone();
    Some(object)
}
