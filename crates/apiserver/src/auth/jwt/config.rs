//! One entry of `jwt` in an AuthenticationConfiguration, and the validation of its issuer.

use super::keys::Provider;
use crate::auth::config_file::Distinct;
use http::Uri;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::Deserialize;
use tricorn_meta::{FieldError, FieldPath};

const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(in crate::auth) struct JwtConfig {
    pub(super) issuer: IssuerConfig,
    pub(super) claim_validation_rules: Vec<ClaimRule>,
    pub(super) claim_mappings: ClaimMappings,
    pub(super) user_validation_rules: Vec<UserRule>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct IssuerConfig {
    pub url: String,
    #[serde(rename = "discoveryURL")]
    pub discovery_url: String,
    certificate_authority: String,
    pub audiences: Vec<String>,
    audience_match_policy: String,
    egress_selector_type: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ClaimRule {
    pub claim: String,
    pub required_value: String,
    pub expression: String,
    pub message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ClaimMappings {
    pub username: ClaimOrExpression,
    pub groups: ClaimOrExpression,
    pub uid: ClaimOrExpression,
    pub extra: Vec<ExtraMapping>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct ClaimOrExpression {
    pub claim: String,
    pub prefix: Option<String>,
    pub expression: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ExtraMapping {
    pub key: String,
    pub value_expression: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct UserRule {
    pub expression: String,
    pub message: String,
}

impl IssuerConfig {
    /// Adds what is wrong to `errors`. The result is meaningful only if nothing is.
    pub(super) fn validate(&self, own_issuer: &str, path: &FieldPath, errors: &mut Vec<FieldError>) -> Provider {
        let (url, at) = (self.url.as_str(), path.child("url"));
        if url.is_empty() {
            errors.push(FieldError::required(&at, ""));
        } else if url == own_issuer {
            errors.push(FieldError::invalid(&at, url, format!("URL must not overlap with disallowed issuers: [{own_issuer}]")));
        } else {
            errors.extend(url_problem(url).map(|problem| FieldError::invalid(&at, url, problem)));
        }
        let base = url.trim_end_matches('/');
        let discovery_url = match self.discovery_url.as_str() {
            "" => format!("{base}{DISCOVERY_PATH}"),
            own => {
                let problem = (own.trim_end_matches('/') == base).then_some("discoveryURL must be different from URL").or(url_problem(own));
                errors.extend(problem.map(|problem| FieldError::invalid(&path.child("discoveryURL"), own, problem)));
                own.to_owned()
            }
        };
        self.validate_audiences(path, errors);
        if !self.egress_selector_type.is_empty() {
            let why = "egress selectors are not supported: servers connect to the issuer directly; remove this field";
            errors.push(FieldError::forbidden(&path.child("egressSelectorType"), why));
        }
        Provider { issuer: url.to_owned(), discovery_url, authorities: self.authorities(path, errors) }
    }

    fn validate_audiences(&self, path: &FieldPath, errors: &mut Vec<FieldError>) {
        let (at, mut seen) = (path.child("audiences"), Distinct::default());
        for (index, audience) in self.audiences.iter().enumerate() {
            errors.extend(audience.is_empty().then(|| FieldError::required(&at.index(index), "")));
            seen.check(audience, &at.index(index), errors);
        }
        let policy = self.audience_match_policy.as_str();
        let invalid = |why| FieldError::invalid(&path.child("audienceMatchPolicy"), policy, why);
        errors.push(match (self.audiences.len(), policy) {
            (0, _) => FieldError::required(&at, format!("at least one {} is required", at.as_str())),
            (1, "") | (_, "MatchAny") => return,
            (1, _) => invalid("audienceMatchPolicy must be empty or MatchAny for single audience"),
            _ => invalid("audienceMatchPolicy must be MatchAny for multiple audiences"),
        });
    }

    fn authorities(&self, path: &FieldPath, errors: &mut Vec<FieldError>) -> Vec<Vec<u8>> {
        let pem = self.certificate_authority.trim_start_matches('\u{feff}');
        let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
        let all = all.unwrap_or_default();
        let mut store = rustls::RootCertStore::empty();
        if !pem.is_empty() && (all.is_empty() || all.iter().any(|der| store.add(der.clone()).is_err())) {
            let why = "data does not contain any valid RSA or ECDSA certificates";
            errors.push(FieldError::invalid(&path.child("certificateAuthority"), "<omitted>", why));
        }
        all.iter().map(|der| der.to_vec()).collect()
    }
}

fn url_problem(url: &str) -> Option<&'static str> {
    match url.parse::<Uri>() {
        _ if !url.starts_with("https://") => Some("URL scheme must be https"),
        Err(_) => Some("not a valid URL"),
        Ok(url) if url.authority().is_some_and(|authority| authority.as_str().contains('@')) => {
            Some("URL must not contain a username or password")
        }
        Ok(url) if url.query().is_some() => Some("URL must not contain a query"),
        Ok(_) => url.contains('#').then_some("URL must not contain a fragment"),
    }
}
