//! Validation of the projections `clusterTrustBundle` and `podCertificate`.

use tricorn_pki::POD_KEY_TYPES;

use crate::kinds::certificates::validate_signer_name;
use crate::kinds::pod_certificate::{MIN_LIFETIME_SECONDS, max_lifetime_seconds, validate_user_annotations};
use crate::kinds::trust_bundle;
use crate::validation::{ErrorList, Field, metadata};

/// The fields that name the files of a `podCertificate`.
pub(in crate::kinds) const POD_CERTIFICATE_PATHS: [&str; 3] = ["credentialBundlePath", "keyPath", "certificateChainPath"];

/// Validates a `clusterTrustBundle`, but not the form of its path.
pub(super) fn validate_trust_bundle(source: &Field<'_>, errors: &mut ErrorList) {
    let [name, signer, selector] = ["name", "signerName", "labelSelector"].map(|key| source.get(key));
    match (name.is_set(), signer.is_set()) {
        (true, true) => source.invalid("only one of name and signerName may be used", errors),
        (false, false) => source.required("either name or signerName must be specified", errors),
        (true, false) => {
            if name.is_empty() {
                name.required("must be a valid object name", errors);
            }
            let its_signer = name.text().rsplit_once(':').map(|(prefix, _)| prefix.replace(':', "/")).unwrap_or_default();
            for problem in trust_bundle::name_errors(&its_signer, name.text()) {
                name.invalid(format!("not a valid clustertrustbundlename: {problem}"), errors);
            }
            if selector.is_set() {
                selector.invalid("labelSelector must be unset if name is specified", errors);
            }
        }
        (false, true) => {
            if signer.is_empty() {
                signer.required("must be a valid signer name", errors);
            }
            validate_signer_name(&signer, errors);
            metadata::validate_selector(&selector, errors);
        }
    }
    source.get("path").require(errors);
}

/// Validates a `podCertificate`, but not the form of its paths.
pub(super) fn validate_pod_certificate(source: &Field<'_>, errors: &mut ErrorList) {
    validate_signer_name(&source.get("signerName"), errors);
    validate_user_annotations(&source.get("userAnnotations"), errors);
    source.get("keyType").check_one_of(&POD_KEY_TYPES, errors);
    let (seconds, max) = (source.get("maxExpirationSeconds"), max_lifetime_seconds(source.get("signerName").text()));
    match seconds.int() {
        Some(..MIN_LIFETIME_SECONDS) => {
            seconds.invalid(format!("if provided, maxExpirationSeconds must be >= {MIN_LIFETIME_SECONDS}"), errors);
        }
        Some(asked) if asked > max => seconds.invalid(format!("if provided, maxExpirationSeconds must be <= {max}"), errors),
        _ => {}
    }
    if POD_CERTIFICATE_PATHS.iter().all(|key| source.get(key).is_empty()) {
        source.required("specify at least one of credentialBundlePath, keyPath, and certificateChainPath", errors);
    }
}
