//! The audit webhook backend: events are posted to a URL as an `EventList`.

use super::backend::{AuditMode, Sink};
use crate::http::client::{CallError, Client};
use bytes::Bytes;
use std::path::PathBuf;
use std::time::Duration;

/// The timeout of one attempt.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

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
    client: Client,
    initial_backoff: Duration,
}

impl Webhook {
    pub(super) async fn open(config: &AuditWebhook) -> Result<Self, String> {
        Ok(Self { client: Client::from_kubeconfig(&config.config_file).await?, initial_backoff: config.initial_backoff })
    }
}

impl Sink for Webhook {
    const NAME: &'static str = "webhook";
    const BATCH_DELAY: Duration = Duration::from_secs(1);

    async fn write_batch(&mut self, events: Vec<Bytes>) -> Result<(), String> {
        let head = br#"{"kind":"EventList","apiVersion":"audit.k8s.io/v1","metadata":{},"items":["#;
        let list = Bytes::from([&head[..], &events.join(&b','), b"]}"].concat());
        let retries = |error: &CallError| error.is_transient() || matches!(error, CallError::Connect(_) | CallError::Timeout);
        self.client.post(list, REQUEST_TIMEOUT, self.initial_backoff, retries).await.map(drop).map_err(|error| error.to_string())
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
            let mut webhook = Webhook { client: kube::Client::new(receiver, "").into(), initial_backoff: Duration::from_secs(8) };
            assert_eq!(webhook.write_batch(vec!["{}".into()]).await.is_ok(), is_written, "{codes:?}");
            assert_eq!(*seconds.lock(), all[..attempts], "{codes:?}");
        }
    }
}
