//! The ValidatingAdmissionWebhook plugin, which calls all matching webhooks at once.

use super::review::EncodedRequests;
use super::{Position, WebhookSource};
use crate::admission::{AdmissionManifests, Dispatch, DynamicPlugin};
use crate::egress::Egress;
use async_trait::async_trait;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Instant;
use tricorn_admission::{Phase, Reinvocation};
use tricorn_meta::Status;
use tricorn_registry::Registry;

pub(crate) struct ValidatingWebhooks {
    configurations: WebhookSource,
}

impl ValidatingWebhooks {
    pub(crate) fn new(registry: &Registry, egress: &Arc<Egress>, manifests: &AdmissionManifests) -> Self {
        Self { configurations: WebhookSource::new(registry, egress, manifests, Phase::Validating) }
    }
}

#[async_trait]
impl DynamicPlugin for ValidatingWebhooks {
    fn name(&self) -> &'static str {
        "ValidatingAdmissionWebhook"
    }

    fn is_idle(&self) -> bool {
        self.configurations.is_empty()
    }

    /// Waits for all calls, so that every warning arrives. Of several rejections, the first in the configurations' order wins.
    async fn admit(&self, dispatch: &mut Dispatch<'_, '_>, _: &mut Reinvocation) -> Result<(), Status> {
        let configurations = self.configurations.load(dispatch.request()).await?;
        let (mut encoded, mut selected) = (EncodedRequests::default(), Vec::new());
        for webhooks in &configurations {
            for webhook in webhooks.iter() {
                if let Some(matched) = webhook.select(dispatch).await? {
                    selected.push((webhook, encoded.get(dispatch, matched)?));
                }
            }
        }
        let (dispatch, mut calls) = (&*dispatch, Vec::with_capacity(selected.len()));
        for (index, (webhook, request)) in selected.into_iter().enumerate() {
            calls.push(async move {
                let start = Instant::now();
                let result = webhook.call(dispatch, &request).await;
                webhook.conclude(dispatch, Position { round: 0, index }, start, result).map(drop)
            });
        }
        join_all(calls).await.into_iter().collect()
    }
}
