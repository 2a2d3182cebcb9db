//! Waits until a service that has just started is of use.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use tokio::time::Instant;
use tricorn_host::systemd::Service;

/// How long a service gets to become ready.
pub(super) const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// How to tell that a service is ready.
pub(super) struct Probe {
    /// The API servers to ask. One that is ready is enough.
    pub urls: Vec<String>,
    /// The directory in which the service saves its certificates.
    pub pki: PathBuf,
    /// The certificate to authenticate with.
    pub identity: &'static str,
    /// The Node that must be Ready, if the service has a worker.
    pub node: Option<String>,
}

/// How a wait ended.
pub(super) enum Waited {
    Ready,
    /// The service is no longer running.
    Exited,
    /// It runs, but is not ready, for this reason.
    TimedOut(anyhow::Error),
}

impl Probe {
    /// Waits for a service that was started at `began`.
    pub(super) async fn wait(&self, service: Service, began: SystemTime) -> Waited {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let checked = self.check(began).await;
            match checked {
                _ if !service.is_active().await => return Waited::Exited,
                Ok(()) => return Waited::Ready,
                Err(reason) if Instant::now() >= deadline => return Waited::TimedOut(reason),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn check(&self, began: SystemTime) -> Result<()> {
        let mut outcome = Err(anyhow::anyhow!("it has not joined the cluster"));
        for url in self.urls.iter().filter(|_| self.pki.join(format!("{}.crt", self.identity)).exists()) {
            let asked = tokio::time::timeout(REQUEST_TIMEOUT, self.ask(url, began)).await;
            outcome = asked.context("no answer").flatten().with_context(|| url.clone());
            if outcome.is_ok() {
                break;
            }
        }
        outcome
    }

    async fn ask(&self, url: &str, began: SystemTime) -> Result<()> {
        let file = |extension: &str| self.pki.join(format!("{}.{extension}", self.identity));
        let kubeconfig = json!({
            "clusters": [{"name": "own", "cluster": {"server": url, "certificate-authority": self.pki.join("ca.crt")}}],
            "users": [{"name": "own", "user": {"client-certificate": file("crt"), "client-key": file("key")}}],
            "contexts": [{"name": "own", "context": {"cluster": "own", "user": "own"}}],
            "current-context": "own",
        });
        let client = tricorn_client::from_kubeconfig(&kubeconfig.to_string()).await?;
        client.request_text(http::Request::get("/readyz").body(Vec::new())?).await?;
        let Some(name) = &self.node else { return Ok(()) };
        // The Node may still be Ready from before.
        let lease = kube::Api::<Lease>::namespaced(client.clone(), "kube-node-lease").get(name).await?;
        if lease.spec.and_then(|spec| spec.renew_time).is_none_or(|renewed| SystemTime::from(renewed.0) < began) {
            bail!("the node {name} has sent no heartbeat");
        }
        let status = kube::Api::<Node>::all(client).get(name).await?.status.unwrap_or_default();
        let ready = status.conditions.into_iter().flatten().find(|condition| condition.type_ == "Ready").unwrap_or_default();
        if ready.status != "True" {
            bail!("the node {name} is not Ready: {}", ready.message.unwrap_or_default());
        }
        Ok(())
    }
}
