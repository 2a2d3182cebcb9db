//! A mock KMS v2 plugin whose keys are single bytes.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Result, Status};
use tricorn_proto::kms::key_management_service_server::{KeyManagementService, KeyManagementServiceServer};
use tricorn_proto::kms::{DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, StatusRequest, StatusResponse};

const ANNOTATION: &str = "version.kms.example";

/// It serves until it is dropped.
pub struct Plugin {
    vault: Arc<Vault>,
    _task: JoinSet<Result<(), tonic::transport::Error>>,
}

impl Plugin {
    pub fn start(socket: &Path) -> Self {
        let (vault, mut task) = (Arc::new(Vault { key: 1.into(), is_unhealthy: false.into() }), JoinSet::new());
        let connections = UnixListenerStream::new(UnixListener::bind(socket).unwrap());
        task.spawn(
            tonic::transport::Server::builder().serve_with_incoming(KeyManagementServiceServer::from_arc(vault.clone()), connections),
        );
        Self { vault, _task: task }
    }

    /// Sets the health that the plugin reports.
    pub fn set_health(&self, is_healthy: bool) {
        self.vault.is_unhealthy.store(!is_healthy, Ordering::Relaxed);
    }

    /// It encrypts with the next key from now on.
    pub fn rotate(&self) {
        self.vault.key.fetch_add(1, Ordering::Relaxed);
    }
}

struct Vault {
    key: AtomicU8,
    is_unhealthy: AtomicBool,
}

#[tonic::async_trait]
impl KeyManagementService for Vault {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>> {
        let healthz = if self.is_unhealthy.load(Ordering::Relaxed) { "sealed" } else { "ok" }.into();
        Ok(StatusResponse { version: "v2".into(), healthz, key_id: format!("key-{}", self.key.load(Ordering::Relaxed)) }.into())
    }

    async fn encrypt(&self, request: Request<EncryptRequest>) -> Result<Response<EncryptResponse>> {
        let key = self.key.load(Ordering::Relaxed);
        let ciphertext = request.get_ref().plaintext.iter().map(|byte| byte ^ key).collect();
        Ok(EncryptResponse { ciphertext, key_id: format!("key-{key}"), annotations: [(ANNOTATION.into(), vec![key].into())].into() }.into())
    }

    async fn decrypt(&self, request: Request<DecryptRequest>) -> Result<Response<DecryptResponse>> {
        let DecryptRequest { ciphertext, key_id, annotations, .. } = request.into_inner();
        let key = annotations.get(ANNOTATION).map(|key| key[0]).filter(|key| key_id == format!("key-{key}"));
        let key = key.ok_or_else(|| Status::invalid_argument("the key id or annotation does not match the Encrypt response"))?;
        Ok(DecryptResponse { plaintext: ciphertext.iter().map(|byte| byte ^ key).collect() }.into())
    }
}
