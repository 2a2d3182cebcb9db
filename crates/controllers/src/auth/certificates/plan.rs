//! Decides the next step of a CertificateSigningRequest.

use std::ops::Range;

use k8s_openapi::api::certificates::v1::{CertificateSigningRequest as Csr, CertificateSigningRequestCondition};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use tricorn_pki::{KeyUsages, SigningRequest, VerifiedRequest, certificate_info};

use super::signers::Signer;
use crate::config::Reserved;

pub(super) const APPROVED: &str = "Approved";
pub(super) const FAILED: &str = "Failed";
const DENIED: &str = "Denied";

/// How long a request is kept once it is signed, denied or failed, and how long while it waits for approval or for its signer.
const FINISHED_RETENTION: SignedDuration = SignedDuration::from_hours(1);
const WAITING_RETENTION: SignedDuration = SignedDuration::from_hours(24);

const MIN_LIFETIME: SignedDuration = SignedDuration::from_mins(10);
const MAX_LIFETIME: SignedDuration = SignedDuration::from_hours(365 * 24);
/// A certificate's validity starts this much earlier, for peers whose clock lags.
const BACKDATE: SignedDuration = SignedDuration::from_mins(5);
/// From this lifetime on, the backdating counts towards it.
const LONG_LIFETIME: SignedDuration = SignedDuration::from_hours(8);

/// A permission that gets a node's request approved: to create this subresource of `certificatesigningrequests`.
pub(super) struct Permission {
    pub subresource: &'static str,
    /// The message of the condition.
    pub message: &'static str,
}

const OWN_NODE: Permission =
    Permission { subresource: "selfnodeclient", message: "Auto approving self kubelet client certificate after SubjectAccessReview." };
const ANY_NODE: Permission =
    Permission { subresource: "nodeclient", message: "Auto approving kubelet client certificate after SubjectAccessReview." };

pub(super) enum Action {
    Wait,
    Delete,
    /// Approve it if its user has one of these permissions.
    Review(&'static [Permission]),
    /// Its signer refuses it, with this message.
    Fail(String),
    Sign {
        request: Box<VerifiedRequest>,
        usages: KeyUsages,
        validity: Range<Timestamp>,
    },
}

pub(super) fn plan(csr: &Csr, reserved: &Reserved, now: Timestamp) -> Action {
    // First, so that an approval from long ago is never acted on.
    if deletion_time(csr).is_some_and(|time| time <= now) {
        return Action::Delete;
    }
    let has = |kind: &str| conditions(csr).iter().any(|condition| condition.type_ == kind && condition.status == "True");
    let Some(signer) = Signer::named(&csr.spec.signer_name) else { return Action::Wait };
    let is_approved = has(APPROVED);
    if certificate(csr).is_some() || has(DENIED) || has(FAILED) || !is_approved && signer != Signer::KubeletClient {
        return Action::Wait;
    }
    let checked = SigningRequest::read(&csr.spec.request.0).and_then(|request| request.verify()).and_then(|request| {
        let usages = signer.check(&request, csr.spec.usages.as_deref().unwrap_or_default(), reserved)?;
        Ok((Box::new(request), usages))
    });
    match checked {
        Ok((request, usages)) if is_approved => Action::Sign { request, usages, validity: validity(csr.spec.expiration_seconds, now) },
        Ok((request, _)) if csr.spec.username.as_ref() == Some(&request.subject.common_name) => Action::Review(&[OWN_NODE, ANY_NODE]),
        Ok(_) => Action::Review(&[ANY_NODE]),
        Err(message) if is_approved => Action::Fail(message),
        Err(_) => Action::Wait,
    }
}

/// When the request is deleted, whichever signer it is for.
pub(super) fn deletion_time(csr: &Csr) -> Option<Timestamp> {
    if conditions(csr).is_empty() {
        return csr.metadata.creation_timestamp.as_ref()?.0.checked_add(WAITING_RETENTION).ok();
    }
    let certificate = certificate(csr);
    let deadlines = conditions(csr).iter().filter_map(|condition| {
        let retention = match condition.type_.as_str() {
            APPROVED if certificate.is_none() => WAITING_RETENTION,
            APPROVED | DENIED | FAILED => FINISHED_RETENTION,
            _ => return None,
        };
        condition.last_update_time.as_ref()?.0.checked_add(retention).ok()
    });
    let expiry = certificate.and_then(|pem| certificate_info(&String::from_utf8_lossy(pem)).ok()?.not_after.try_into().ok());
    deadlines.chain(expiry).min()
}

fn validity(requested_seconds: Option<i32>, now: Timestamp) -> Range<Timestamp> {
    let lifetime =
        requested_seconds.map_or(MAX_LIFETIME, |seconds| SignedDuration::from_secs(seconds.into())).clamp(MIN_LIFETIME, MAX_LIFETIME);
    let start = now - BACKDATE;
    start..if lifetime < LONG_LIFETIME { now + lifetime } else { start + lifetime }
}

fn conditions(csr: &Csr) -> &[CertificateSigningRequestCondition] {
    csr.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

fn certificate(csr: &Csr) -> Option<&[u8]> {
    csr.status.as_ref()?.certificate.as_ref().map(|pem| pem.0.as_slice()).filter(|pem| !pem.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const HOUR: i64 = 3600;

    #[test]
    fn the_lifetime_is_the_requested_one_within_ten_minutes_and_a_year() {
        let year = 365 * 24 * HOUR;
        for (requested, end) in
            [(Some(1), 600), (Some(3600), HOUR), (Some(8 * 3600), 8 * HOUR - 300), (Some(i32::MAX), year - 300), (None, year - 300)]
        {
            let validity = validity(requested, Timestamp::UNIX_EPOCH);
            assert_eq!((validity.start.as_second(), validity.end.as_second()), (-300, end), "{requested:?}");
        }
    }

    #[test]
    fn finished_requests_are_kept_for_an_hour_and_waiting_ones_for_a_day() {
        let at_ten = |kind: &str| json!({"type": kind, "status": "True", "lastUpdateTime": "1970-01-01T10:00:00Z"});
        for (status, hours) in [
            (json!({}), Some(24)),
            (json!({"conditions": [at_ten(APPROVED)]}), Some(34)),
            (json!({"conditions": [at_ten(APPROVED)], "certificate": "eA=="}), Some(11)),
            (json!({"conditions": [at_ten(APPROVED), at_ten(FAILED)]}), Some(11)),
            (json!({"conditions": [at_ten(DENIED)]}), Some(11)),
            (json!({"conditions": [at_ten("Other")]}), None),
        ] {
            let spec = json!({"request": "", "signerName": "example.org/other"});
            let csr = json!({"metadata": {"creationTimestamp": "1970-01-01T00:00:00Z"}, "spec": spec, "status": status});
            let time = deletion_time(&serde_json::from_value(csr).unwrap());
            assert_eq!(time.map(|time| time.as_second() / HOUR), hours, "{status}");
        }
    }
}
