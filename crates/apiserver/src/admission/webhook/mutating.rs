//! The MutatingAdmissionWebhook plugin, which calls the matching webhooks one after another and applies their patches.

use super::review::EncodedRequests;
use super::{CallError, Position, Webhook, WebhookSource};
use crate::admission::{AdmissionManifests, Dispatch, DynamicPlugin};
use crate::blocking;
use crate::codec::decode;
use crate::egress::Egress;
use async_trait::async_trait;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Instant;
use tricorn_admission::{Matched, Phase, Reinvocation};
use tricorn_meta::Status;
use tricorn_patch::{MAX_JSON_PATCH_OPERATIONS, json_patched};
use tricorn_registry::Registry;

/// The limit on a patch, which is that on a request's body.
const MAX_PATCH_BYTES: usize = 3 << 20;

pub(crate) struct MutatingWebhooks {
    configurations: WebhookSource,
}

impl MutatingWebhooks {
    pub(crate) fn new(registry: &Registry, egress: &Arc<Egress>, manifests: &AdmissionManifests) -> Self {
        Self { configurations: WebhookSource::new(registry, egress, manifests, Phase::Mutating) }
    }
}

#[async_trait]
impl DynamicPlugin for MutatingWebhooks {
    fn name(&self) -> &'static str {
        "MutatingAdmissionWebhook"
    }

    fn is_idle(&self) -> bool {
        self.configurations.is_empty()
    }

    async fn admit(&self, dispatch: &mut Dispatch<'_, '_>, reinvocation: &mut Reinvocation) -> Result<(), Status> {
        let configurations = self.configurations.load(dispatch.request()).await?;
        let webhooks: Vec<&Webhook> = configurations.iter().flat_map(|webhooks| webhooks.iter()).collect();
        let mut encoded = EncodedRequests::default();
        for (index, webhook) in webhooks.into_iter().enumerate() {
            if !reinvocation.is_due(&webhook.key) {
                continue;
            }
            let Some(matched) = webhook.select(dispatch).await? else { continue };
            let request = encoded.get(dispatch, matched.clone())?;
            let (position, start) = (Position { round: reinvocation.round(), index }, Instant::now());
            let result = webhook.call(dispatch, &request).await.and_then(|patch| {
                blocking::run_if_large(patch.len().max(request.len()), || webhook.apply(dispatch, &matched, position, &patch))
            });
            let is_changed = matches!(result, Ok(true));
            dispatch.annotate(format_args!("mutation.webhook.admission.k8s.io/{position}"), || {
                json!({"configuration": webhook.configuration, "webhook": webhook.name, "mutated": is_changed}).to_string()
            });
            webhook.conclude(dispatch, position, start, result)?;
            if is_changed {
                encoded = EncodedRequests::default();
                reinvocation.object_changed();
            }
            if webhook.is_reinvoked {
                reinvocation.ran_if_needed(&webhook.key);
            }
        }
        Ok(())
    }
}

impl Webhook {
    /// Applies the webhook's patch. Returns whether it changed the object.
    fn apply(&self, dispatch: &mut Dispatch<'_, '_>, matched: &Matched, position: Position, patch: &[u8]) -> Result<bool, CallError> {
        let operations = operations(patch);
        let operations =
            operations.map_err(|why| CallError::Failed(503, format!("received undecodable patch in webhook response: {why}")))?;
        if operations.is_empty() {
            return Ok(false);
        }
        let internal = |why: String| CallError::Internal(Status::internal(why));
        let Some(object) = dispatch.objects(matched).object else {
            let why = "attempted to modify the object, which is not supported for this operation";
            return Err(internal(format!("admission webhook {:?} {why}", self.name)));
        };
        let patched = json_patched(object, &operations).map_err(|error| internal(error.to_string()))?;
        let is_changed = dispatch.set_object(matched, patched).map_err(internal)?;
        // A patch can contain secrets, so it is audited only along with the request's body.
        if dispatch.context.audit.as_ref().is_some_and(|record| record.includes_request_body()) {
            dispatch.annotate(format_args!("patch.webhook.admission.k8s.io/{position}"), || {
                json!({"configuration": self.configuration, "webhook": self.name, "patch": operations, "patchType": "JSONPatch"})
                    .to_string()
            });
        }
        Ok(is_changed)
    }
}

/// Parses a JSON patch, which may be empty.
fn operations(patch: &[u8]) -> Result<Vec<Value>, String> {
    match patch.len() {
        0 => return Ok(Vec::new()),
        1..=MAX_PATCH_BYTES => {}
        _ => return Err(format!("the patch is larger than {MAX_PATCH_BYTES} bytes")),
    }
    match decode::from_json(patch).map_err(|error| syntax_error(patch, &error))?.value {
        // Go serializes an empty patch as null.
        Value::Null => Ok(Vec::new()),
        Value::Array(operations) if operations.len() > MAX_JSON_PATCH_OPERATIONS => {
            Err(format!("the patch has more than {MAX_JSON_PATCH_OPERATIONS} operations"))
        }
        Value::Array(operations) if operations.iter().all(Value::is_object) => Ok(operations),
        _ => Err("a JSON patch must be an array of operations".to_owned()),
    }
}

/// Go's words for text that does not even begin like JSON. Otherwise `error`.
fn syntax_error(text: &[u8], error: &Status) -> String {
    match text.trim_ascii_start().first().copied() {
        None => "unexpected end of JSON input".to_owned(),
        Some(first) if first.is_ascii_digit() || b"{[\"-tfn".contains(&first) => error.to_string(),
        Some(first) => format!("invalid character '{}' looking for beginning of value", first.escape_ascii()),
    }
}
