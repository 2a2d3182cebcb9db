//! Validation of ClusterTrustBundles, which hold the trust anchors of a signer (KEP-3257).

use tricorn_meta::names;
use tricorn_pki::bundle_errors;

use super::certificates::validate_signer_name;
use crate::validation::{ErrorList, Field, metadata};

const BUNDLE_MAX_BYTES: usize = 1 << 20;

/// Validates a bundle.
pub(super) fn validate(object: &Field<'_>, errors: &mut ErrorList) {
    let (signer, bundle) = (object.at("spec.signerName"), object.at("spec.trustBundle"));
    metadata::validate_name(&object.get("metadata"), |name| name_errors(signer.text(), name), errors);
    if !signer.is_empty() {
        validate_signer_name(&signer, errors);
    }
    if bundle.text().len() > BUNDLE_MAX_BYTES {
        return bundle.check_max_bytes(BUNDLE_MAX_BYTES, errors);
    }
    bundle_errors(bundle.text()).into_iter().for_each(|problem| bundle.invalid_with_value("<value omitted>", problem, errors));
}

/// Validates a bundle's name. It must start with the signer's name, so that other signers cannot take it.
pub(super) fn name_errors(signer: &str, name: &str) -> Vec<String> {
    let prefix = if signer.is_empty() { String::new() } else { format!("{}:", signer.replace('/', ":")) };
    match name.strip_prefix(&prefix) {
        None => vec![format!("ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}")],
        Some(own) if signer.is_empty() && own.contains(':') => {
            vec![r#"ClusterTrustBundle without signer name must not have ":" in its name"#.to_owned()]
        }
        Some(own) => names::dns1123_subdomain(own),
    }
}
