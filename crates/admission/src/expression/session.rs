//! What the evaluations of one request share: the authorizer's answers, `request`, and how much may still run on the async runtime.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use serde_json::Value;
use tricorn_authz::Attributes;
use tricorn_cel::library::authz::{AccessCheck, Authorizer, Decision};
use tricorn_meta::UserInfo;

use super::Input;
use crate::{ClusterReader, Matched};

/// The cost that one request may spend without leaving the async runtime: about a millisecond.
const INLINE_COST: u64 = 10_000;

/// Why an evaluation stopped before it had a result.
#[derive(Debug, PartialEq, Eq)]
pub enum Interrupt {
    /// It takes too long for a thread of the async runtime.
    TooLong,
    /// It needs the authorizer's answer. The cost of a check bounds how often that happens.
    Authorize(Box<AccessCheck>),
}

/// The state of the evaluations for one request.
pub struct Session {
    /// What is left of [`INLINE_COST`]. `None` once evaluations may take long.
    pub(super) inline_cost: Option<u64>,
    decisions: Option<Arc<HashMap<AccessCheck, Decision>>>,
    /// The last `request`, and the version that it was built for.
    request: Option<(Matched, Arc<Value>)>,
}

impl Default for Session {
    fn default() -> Self {
        Self { inline_cost: Some(INLINE_COST), decisions: None, request: None }
    }
}

impl Session {
    /// Whether the next evaluation is certain to be short. If not, it must run where it may block.
    pub fn is_inline(&self) -> bool {
        self.inline_cost.is_some()
    }

    /// Removes the cause of an interrupt, so that the same evaluation gets further the next time. `user` made the request.
    pub async fn resume(&mut self, interrupt: Interrupt, user: &UserInfo, cluster: &dyn ClusterReader) {
        match interrupt {
            Interrupt::TooLong => self.inline_cost = None,
            Interrupt::Authorize(check) => {
                let decision = authorize(&check, user, cluster).await;
                Arc::make_mut(self.decisions.get_or_insert_default()).insert(*check, decision);
            }
        }
    }

    pub(super) fn request(&mut self, input: Input<'_>) -> Arc<Value> {
        self.request.take_if(|(version, _)| (&version.kind, &version.resource) != (input.kind, input.resource));
        let build = || (Matched { resource: input.resource.clone(), kind: input.kind.clone() }, Arc::new(input.request()));
        self.request.get_or_insert_with(build).1.clone()
    }

    pub(super) fn authorizer(&mut self) -> Arc<KnownDecisions> {
        Arc::new(KnownDecisions { decisions: self.decisions.get_or_insert_default().clone(), missing: OnceLock::new() })
    }
}

async fn authorize(check: &AccessCheck, user: &UserInfo, cluster: &dyn ClusterReader) -> Decision {
    let account = check.service_account.as_ref().map(|(namespace, name)| {
        let mut account = UserInfo::service_account(namespace, name);
        // Upstream gives it only the groups of service accounts.
        account.groups.retain(|group| group != "system:authenticated");
        account
    });
    let user = account.as_ref().unwrap_or(user);
    let attributes = if check.path.is_empty() {
        Attributes {
            api_version: "*",
            subresource: &check.subresource,
            namespace: &check.namespace,
            name: &check.name,
            field_selector: &check.field_selector,
            label_selector: &check.label_selector,
            ..Attributes::resource(user, &check.verb, &check.group, &check.resource)
        }
    } else {
        Attributes::path(user, &check.verb, &check.path)
    };
    let outcome = cluster.authorize(&attributes).await;
    Decision { allowed: outcome.allowed(), reason: outcome.reason().to_owned(), error: outcome.error }
}

/// The variable `authorizer`. It answers what has been asked before, and aborts the evaluation at the first new question.
pub(super) struct KnownDecisions {
    decisions: Arc<HashMap<AccessCheck, Decision>>,
    pub missing: OnceLock<AccessCheck>,
}

impl Authorizer for KnownDecisions {
    fn authorize(&self, check: &AccessCheck) -> Result<Decision, tricorn_cel::Error> {
        self.decisions.get(check).cloned().ok_or_else(|| {
            self.missing.get_or_init(|| check.clone());
            tricorn_cel::Error::abort("waiting for the authorizer")
        })
    }
}
