//! Admits a pod to the node, accepts requests to terminate it, and releases what it holds.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use tricorn_client::EventKind::Warning;

use super::handle::Stage;
use super::{Termination, Worker};
use crate::context::Context;
use crate::metrics::{self, Event};
use crate::pod::observed::Waiting;
use crate::pod::{admission, spec};

impl Worker {
    /// Fails a new pod that admission rejects. A pod that already has a sandbox keeps running, whichever version of the kubelet started it.
    pub(super) async fn admit(&mut self, pod: &Arc<Pod>) {
        let has_ended = self.sync_state.completed || spec::is_terminal(pod);
        let requested = self.shared.termination.borrow().clone();
        if let Some(termination) = requested.filter(|_| !has_ended || self.sync_state.termination.is_some()) {
            self.accept_termination(termination);
        }
        if self.shared.stage() != Stage::New || pod.spec.is_none() {
            return;
        }
        if !self.observed.sandboxes.is_empty() {
            if !has_ended || self.observed.containers.iter().any(|instance| instance.alive()) {
                self.context.resources.restore(pod);
                self.shared.advance(Stage::Admitted);
            }
            return;
        }
        if has_ended || self.is_ending() || self.context.sources.is_unconfirmed(pod) {
            return;
        }
        // Admission may wait for the Node, or for a pod that is leaving.
        let (mut pods, mut termination) = (self.pods.clone(), self.shared.termination.subscribe());
        let decision = tokio::select! {
            decision = Box::pin(check(&self.context, pod)) => decision,
            true = async { pods.wait_for(|pod| pod.metadata.deletion_timestamp.is_some()).await.is_ok() } => return,
            true = async { termination.wait_for(Option::is_some).await.is_ok() } => return,
            () = self.shared.removed_from_api.cancelled() => return,
        };
        match decision {
            Ok(()) => self.shared.advance(Stage::Admitted),
            Err(Waiting { reason, message }) => {
                metrics::record(Event::AdmissionRejected(&reason));
                self.event(None, Warning, &reason, message.clone());
                self.accept_termination(Termination::new(reason, format!("{}{message}", admission::REJECTED)));
            }
        }
    }

    pub(super) fn accept_termination(&mut self, termination: Termination) {
        if self.sync_state.termination.is_none() {
            self.context.sources.discard_checkpoint(spec::uid(&self.pod));
        }
        termination.merge_into(&mut self.sync_state.termination);
    }

    /// Whether the pod is being deleted or terminated, even if that was asked for only during this sync.
    pub(super) fn is_ending(&self) -> bool {
        self.pods.borrow().metadata.deletion_timestamp.is_some()
            || self.shared.removed_from_api.is_cancelled()
            || self.sync_state.termination.is_some()
            || self.shared.termination.borrow().is_some()
    }

    /// Frees the resources of a finished pod. This comes before its final status, upon which the scheduler gives them to another pod.
    pub(super) fn release(&self) {
        if self.shared.stage() < Stage::Finished {
            self.shared.advance(Stage::Finished);
            self.context.resources.release(&self.context, spec::uid(&self.pod));
        }
    }
}

async fn check(context: &Context, pod: &Arc<Pod>) -> Result<(), Waiting> {
    context.shutdown.admit()?;
    admission::check(context, pod)?;
    context.eviction.admit(pod)?;
    context.resources.admit(context, pod).await
}
