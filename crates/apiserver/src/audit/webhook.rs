//! The audit webhook backend: events are posted to a URL as an `EventList`.

use super::backend::{AuditMode, Sink};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use std::path::PathBuf;
use std::time::Duration;

/// The timeout of one attempt.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// A batch is dropped after this many attempts. The delay between them grows by half each time, as upstream's does.
const MAX_ATTEMPTS: u32 = 5;

/// The settings of the audit webhook.
#[derive(Clone, Debug)]
pub struct AuditWebhook {
    /// A kubeconfig with the webhook's URL and credentials.
    pub config_file: PathBuf,
    /// Whether requests wait for it.
    pub mode: AuditMode,
    /// The delay before the first retry.
    pub initial_backoff: Duration,
}

pub(super) struct Webhook {
    client: kube::Client,
    initial_backoff: Duration,
}

impl Webhook {
    pub(super) async fn open(config: &AuditWebhook) -> Result<Self, String> {
        let kubeconfig = kube::config::Kubeconfig::read_from(&config.config_file).map_err(|error| error.to_string())?;
        let settings = kube::Config::from_custom_kubeconfig(kubeconfig, &kube::config::KubeConfigOptions::default()).await;
        let mut settings = settings.map_err(|error| error.to_string())?;
        settings.default_retry = false;
        Ok(Self { client: settings.try_into().map_err(|error: kube::Error| error.to_string())?, initial_backoff: config.initial_backoff })
    }

    /// The flag in an error says whether to retry.
    async fn post(&self, list: Bytes) -> Result<(), (String, bool)> {
        // A path without a leading slash makes the client use the kubeconfig's URL unchanged.
        let request = http::Request::post("webhook").header(CONTENT_TYPE, "application/json").body(list.into());
        let request = request.map_err(|error| (error.to_string(), false))?;
        match tokio::time::timeout(REQUEST_TIMEOUT, self.client.send(request)).await {
            Ok(Ok(response)) if response.status().is_success() => Ok(()),
            Ok(Ok(response)) => Err((
                format!("the webhook returned {}", response.status()),
                response.status().is_server_error() || response.status() == 429,
            )),
            Ok(Err(error)) => Err((error.to_string(), true)),
            Err(_) => Err((format!("no response within {} seconds", REQUEST_TIMEOUT.as_secs()), true)),
        }
    }
}

impl Sink for Webhook {
    const NAME: &'static str = "webhook";
    const BATCH_DELAY: Duration = Duration::from_secs(1);

    async fn write_batch(&mut self, events: Vec<Bytes>) -> Result<(), String> {
        let head = br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#;
        let list = Bytes::from([&head[..], &events.join(&b','), b"]}"].concat());
        let (mut pause, mut attempts) = (self.initial_backoff, 0);
        loop {
            attempts += 1;
            match self.post(list.clone()).await {
                Err((_, true)) if attempts < MAX_ATTEMPTS => tokio::time::sleep(pause).await,
                done => return done.map_err(|(why, _)| why),
            }
            pause += pause / 2;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::codec::respond;
    use http::StatusCode;
    use parking_lot::Mutex;
    use std::sync::Arc;
    use tokio::time::Instant;

    #[tokio::test(start_paused = true)]
    async fn retryable_failures_are_retried_up_to_five_attempts() {
        let all = [0, 8, 20, 38, 65];
        for (codes, attempts, is_written) in [([503, 429, 200, 0, 0], 3, true), ([500, 403, 0, 0, 0], 2, false), ([500; 5], 5, false)] {
            let (began, seconds) = (Instant::now(), Arc::new(Mutex::new(Vec::new())));
            let attempts_seen = seconds.clone();
            let receiver = tower::service_fn(move |_| {
                let mut attempts_seen = attempts_seen.lock();
                let code = StatusCode::from_u16(codes[attempts_seen.len()]);
                attempts_seen.push(began.elapsed().as_secs());
                std::future::ready(code.map(respond::empty))
            });
            let mut webhook = Webhook { client: kube::Client::new(receiver, ""), initial_backoff: Duration::from_secs(8) };
            assert_eq!(webhook.write_batch(vec!["{}".into()]).await.is_ok(), is_written, "{codes:?}");
            assert_eq!(*seconds.lock(), all[..attempts], "{codes:?}");
        }
    }
}
