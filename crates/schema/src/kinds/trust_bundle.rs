//! ClusterTrustBundles: the authorities that a signer's certificates lead to (KEP-3257).

use tricorn_meta::names;
use tricorn_pki::bundle_complaints;

use super::certificates::signer_name;
use super::check::{At, Errors};
use super::metadata;

const BUNDLE_MAX_BYTES: usize = 1 << 20;

/// The rules for a bundle.
pub(super) fn rules(at: &At<'_>, errors: &mut Errors) {
    let (signer, bundle) = (at.at("spec.signerName"), at.at("spec.trustBundle"));
    metadata::named(&at.get("metadata"), |name| name_of(signer.text(), name), errors);
    if !signer.is_empty() {
        signer_name(&signer, errors);
    }
    if bundle.text().len() > BUNDLE_MAX_BYTES {
        return bundle.at_most_bytes(BUNDLE_MAX_BYTES, errors);
    }
    bundle_complaints(bundle.text()).into_iter().for_each(|wrong| bundle.invalid_as("<value omitted>", wrong, errors));
}

/// What is wrong with a name. Those of a signer begin with its own, so that nobody else can take them.
fn name_of(signer: &str, name: &str) -> Vec<String> {
    let prefix = if signer.is_empty() { String::new() } else { format!("{}:", signer.replace('/', ":")) };
    match name.strip_prefix(&prefix) {
        None => vec![format!("ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}")],
        Some(own) if signer.is_empty() && own.contains(':') => {
            vec![r#"ClusterTrustBundle without signer name must not have ":" in its name"#.to_owned()]
        }
        Some(own) => names::dns1123_subdomain(own),
    }
}
