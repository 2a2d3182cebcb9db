//! Validation of PodCertificateRequests, with which a kubelet asks a signer for a pod's certificate (KEP-4317).

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use tricorn_meta::{FieldError, Timestamp, names};
use tricorn_pki::{AlternativeNames, IssuedLeaf, check_stub_request};

use super::certificates::validate_signer_name;
use super::conditions;
use crate::validation::{ErrorList, Field, metadata, semantic_eq};

const UID_MAX_BYTES: usize = 128;
const STUB_REQUEST_MAX_BYTES: usize = 10 * 1024;
const CHAIN_MAX_BYTES: usize = 100 * 1024;
pub(super) const MIN_LIFETIME_SECONDS: i64 = 3600;
/// The least time between `beginRefreshAt` and either end of the certificate's validity.
const REFRESH_MARGIN_SECONDS: i64 = 600;
/// How far `notBefore` may be from the API server's time.
const MAX_SKEW_SECONDS: i64 = 300;

/// The condition types. Each ends the request.
const OUTCOMES: [&str; 3] = ["Issued", "Denied", "Failed"];
/// The fields of the status besides its conditions.
const ISSUED_FIELDS: [&str; 4] = ["certificateChain", "notBefore", "notAfter", "beginRefreshAt"];

/// The longest lifetime that may be asked of a signer: a day for those of the Kubernetes project, and 91 days for others.
pub(super) fn max_lifetime_seconds(signer: &str) -> i64 {
    let domain = signer.split_once('/').map_or(signer, |(domain, _)| domain);
    86_400 * if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") { 1 } else { 91 }
}

/// Validates the annotations that a pod's author passes to the signer.
pub(super) fn validate_user_annotations(annotations: &Field<'_>, errors: &mut ErrorList) {
    metadata::validate_annotations(annotations, errors);
    let keys = annotations.entries().map(|(key, _)| key.to_lowercase());
    for key in keys.filter(|key| !key.contains('/') && names::qualified_name(key).is_empty()) {
        annotations.invalid_with_value(key, r#"must be a domain-prefixed key (such as "acme.io/foo")"#, errors);
    }
}

/// Validates the spec of a new request.
pub(super) fn validate_spec(spec: &Field<'_>, errors: &mut ErrorList) {
    validate_signer_name(&spec.get("signerName"), errors);
    validate_user_annotations(&spec.get("unverifiedUserAnnotations"), errors);
    for (name, uid) in [("podName", "podUID"), ("serviceAccountName", "serviceAccountUID"), ("nodeName", "nodeUID")] {
        spec.get(name).check_format(names::dns1123_subdomain, errors);
        let uid = spec.get(uid);
        if uid.is_empty() {
            uid.invalid_with_value("", "must not be empty", errors);
        }
        uid.check_max_bytes(UID_MAX_BYTES, errors);
    }
    let (seconds, max) = (spec.get("maxExpirationSeconds"), max_lifetime_seconds(spec.get("signerName").text()));
    match seconds.int() {
        None => seconds.required("must be set", errors),
        Some(asked) if (MIN_LIFETIME_SECONDS..=max).contains(&asked) => {}
        Some(_) => seconds.invalid(format!("must be in the range [{MIN_LIFETIME_SECONDS}, {max}]"), errors),
    }
    let (stub, der) = (spec.get("stubPKCS10Request"), stub_request(spec));
    if der.is_empty() {
        invalid_without_value(spec, "exactly one of (stubPKCS10Request) or (pkixPublicKey, proofOfPossession) must be set", errors);
    } else if der.len() > STUB_REQUEST_MAX_BYTES {
        errors.push(FieldError::too_long(&stub.path, STUB_REQUEST_MAX_BYTES));
    } else if let Err(why) = check_stub_request(&der) {
        invalid_without_value(&stub, why, errors);
    }
}

fn stub_request(spec: &Field<'_>) -> Vec<u8> {
    STANDARD.decode(spec.get("stubPKCS10Request").text()).unwrap_or_default()
}

fn invalid_without_value(field: &Field<'_>, detail: &str, errors: &mut ErrorList) {
    errors.push(FieldError { bad_value: None, ..FieldError::invalid(&field.path, Value::Null, detail) });
}

/// Whether an update changes the status of a PodCertificateRequest. That takes the verb `sign` on its signer.
pub fn changes_pod_certificate_status(new: &Value, old: &Value) -> bool {
    ISSUED_FIELDS.iter().chain(&["conditions"]).any(|key| !semantic_eq(&new["status"][key], &old["status"][key]))
}

/// The error for a status that issues a certificate whose validity does not begin around `now`.
pub fn pod_certificate_skew_error(new: &Value, now: Timestamp) -> Option<FieldError> {
    let start = Field::root(new).at("status.notBefore");
    let is_near = Timestamp::parse(start.text())?.seconds_since(now).abs() < MAX_SKEW_SECONDS;
    (!is_near).then(|| FieldError::invalid(&start.path, start.text(), "must be set to within 5 minutes of kube-apiserver's current time"))
}

/// Validates a status update. The status is written once, by the signer.
pub(super) fn validate_status(object: &Field<'_>, old_object: &Field<'_>, errors: &mut ErrorList) {
    let status = object.get("status");
    validate_conditions(&status.get("conditions"), errors);
    if !errors.is_empty() || !changes_pod_certificate_status(object.value, old_object.value) {
        return;
    }
    let outcome = |object: &Field<'_>| object.at("status.conditions").items().next().map(|first| first.get("type").text() == "Issued");
    let why = match (outcome(old_object), outcome(object)) {
        (Some(_), _) => "immutable after PodCertificateRequest is issued, denied, or failed",
        (None, None) => r#"status is immutable unless transitioning to "Issued", "Denied", or "Failed""#,
        (None, Some(true)) => return validate_issued(&object.get("spec"), &status, errors),
        (None, Some(false)) if ISSUED_FIELDS.iter().all(|key| status.get(key).is_empty()) => return,
        (None, Some(false)) => "non-condition status fields must be empty when denying or failing the PodCertificateRequest",
    };
    invalid_without_value(&status, why, errors);
}

fn validate_conditions(list: &Field<'_>, errors: &mut ErrorList) {
    let mut has_outcome = false;
    for (index, condition) in list.items().enumerate() {
        // Upstream writes the index as if it were a field.
        let condition = condition.with_path(list.path.child(&format!("[{index}]")));
        let kind = condition.get("type");
        if !OUTCOMES.contains(&kind.text()) {
            kind.unsupported(&OUTCOMES, errors);
            continue;
        }
        if std::mem::replace(&mut has_outcome, true) {
            kind.invalid(r#"There may be at most one condition with type "Issued", "Denied", or "Failed""#, errors);
        }
        condition.get("status").check_one_of(&["True"], errors);
    }
    conditions::validate(list, errors);
}

fn validate_issued(spec: &Field<'_>, status: &Field<'_>, errors: &mut ErrorList) {
    let [chain, start, end, refresh] = ISSUED_FIELDS.map(|key| status.get(key));
    if chain.text().len() > CHAIN_MAX_BYTES {
        return chain.check_max_bytes(CHAIN_MAX_BYTES, errors);
    }
    let leaf = match IssuedLeaf::read(chain.text(), &stub_request(spec)) {
        Ok(leaf) => leaf,
        // A signer may have put a private key there by mistake.
        Err(why) => return chain.invalid_with_value("<value omitted>", why, errors),
    };
    validate_names(&chain, &leaf.names, errors);
    let mut seconds = |time: &Field<'_>, rule: &str| {
        let parsed = Timestamp::parse(time.text()).map(Timestamp::seconds);
        if parsed.is_none() {
            time.required(&format!("must be present and {rule}"), errors);
        }
        parsed
    };
    let [not_before, not_after] = [&start, &end].map(|time| seconds(time, "consistent with the issued certificate"));
    let refresh_at = seconds(&refresh, "in the range [notbefore+10min, notafter-10min]");
    let (Some(not_before), Some(not_after), Some(refresh_at)) = (not_before, not_after, refresh_at) else { return };
    let (lifetime, max) = (not_after - not_before, spec.get("maxExpirationSeconds").int().unwrap_or_default());
    if not_before != leaf.not_before {
        start.invalid("must be set to the NotBefore time encoded in the leaf certificate", errors);
    } else if not_after != leaf.not_after {
        end.invalid("must be set to the NotAfter time encoded in the leaf certificate", errors);
    } else if lifetime < MIN_LIFETIME_SECONDS {
        chain.invalid_with_value(format!("{lifetime}s"), "leaf certificate lifetime must be >= 1 hour", errors);
    } else if lifetime > max {
        let why = format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({max})");
        chain.invalid_with_value(format!("{lifetime}s"), why, errors);
    } else if refresh_at < not_before + REFRESH_MARGIN_SECONDS {
        refresh.invalid("must be at least 10 minutes after status.notBefore", errors);
    } else if refresh_at > not_after - REFRESH_MARGIN_SECONDS {
        refresh.invalid("must be at least 10 minutes before status.notAfter", errors);
    }
}

/// Refuses names that X.509 parsers disagree about.
fn validate_names(chain: &Field<'_>, names: &AlternativeNames, errors: &mut ErrorList) {
    for name in &names.dns {
        let problems = [
            (name.is_empty(), "leaf certificate should not contain empty DNSName"),
            (name.contains(".."), "leaf certificate's DNSName should not contain '..'"),
            (name.starts_with('.') || name.ends_with('.'), "leaf certificate's DNSName should not start or end with '.'"),
        ];
        problems.iter().filter(|(applies, _)| *applies).for_each(|(_, why)| chain.invalid_with_value(name.as_str(), *why, errors));
    }
    for address in names.emails.iter().filter(|address| !is_email(address)) {
        chain.invalid_with_value(address.as_str(), "leaf certificate should not contain invalid EmailAddress", errors);
    }
}

/// Whether this is an unquoted `addr-spec` of RFC 5322.
fn is_email(address: &str) -> bool {
    let is_atom = |atom: &str| !atom.is_empty() && atom.bytes().all(|byte| byte.is_ascii_graphic() && !br#"()<>[]:;@\,""#.contains(&byte));
    address.split_once('@').is_some_and(|(local, domain)| local.split('.').chain(domain.split('.')).all(is_atom))
}
