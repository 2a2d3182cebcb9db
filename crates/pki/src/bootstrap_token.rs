//! Kubernetes' bootstrap tokens, `ID.SECRET`, and the Secrets in `kube-system` that define them.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, EncodingKey};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::{Error, constant_time_eq};

const NAME_PREFIX: &str = "bootstrap-token-";
const ID_CHARACTERS: usize = 6;
const SECRET_CHARACTERS: usize = 16;
/// The group of all bootstrap tokens. Their extra groups must be named after it.
const GROUP: &str = "system:bootstrappers";
/// The longest part of an extra group after the prefix.
const MAX_GROUP_SUFFIX_BYTES: usize = 256;

/// The data of a bootstrap token's Secret.
pub struct BootstrapSecret {
    /// The name of the Secret.
    name: String,
    id: String,
    secret: String,
    expiration: String,
    extra_groups: String,
    authenticates: bool,
    signs: bool,
}

impl BootstrapSecret {
    /// The namespace of the Secrets.
    pub const NAMESPACE: &str = "kube-system";
    /// Their type.
    pub const TYPE: &str = "bootstrap.kubernetes.io/token";

    /// The name of the Secret that would define `token`, or `None` if it is not in the form of a bootstrap token.
    pub fn name_for(token: &str) -> Option<String> {
        let (id, secret) = token.split_once('.')?;
        (is_part(id, ID_CHARACTERS) && is_part(secret, SECRET_CHARACTERS)).then(|| format!("{NAME_PREFIX}{id}"))
    }

    /// Reads the Secret `name`. `data` returns the decoded value of a key.
    pub fn read(name: &str, data: impl Fn(&str) -> Option<Vec<u8>>) -> Self {
        let text = |key: &str| String::from_utf8_lossy(&data(key).unwrap_or_default()).into_owned();
        Self {
            name: name.to_owned(),
            id: text("token-id"),
            secret: text("token-secret"),
            expiration: text("expiration"),
            extra_groups: text("auth-extra-groups"),
            authenticates: text("usage-bootstrap-authentication") == "true",
            signs: text("usage-bootstrap-signing") == "true",
        }
    }

    /// The token's public part.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// When the token expires, in Unix seconds. An unreadable time counts as long past.
    pub fn expiry(&self) -> Option<i64> {
        (!self.expiration.is_empty()).then(|| OffsetDateTime::parse(&self.expiration, &Rfc3339).map_or(0, OffsetDateTime::unix_timestamp))
    }

    /// The user name and groups of a client that presents `token` at `now` (Unix seconds), or why it is refused.
    pub fn authenticate(&self, token: &str, now: i64) -> Result<(String, Vec<String>), &'static str> {
        if !constant_time_eq(token, &format!("{}.{}", self.id, self.secret)) {
            return Err("token-id or token-secret does not match");
        }
        self.check(now)?;
        if !self.authenticates {
            return Err("usage-bootstrap-authentication is not \"true\"");
        }
        let mut groups = BTreeSet::from([GROUP]);
        if !self.extra_groups.is_empty() {
            if !self.extra_groups.split(',').all(is_extra_group) {
                return Err("auth-extra-groups has a group that is not system:bootstrappers:NAME");
            }
            groups.extend(self.extra_groups.split(','));
        }
        Ok((format!("system:bootstrap:{}", self.id), groups.into_iter().map(str::to_owned).collect()))
    }

    /// The detached JSON Web Signature of `content`, if the token may sign at `now` (Unix seconds).
    pub fn sign(&self, content: &str, now: i64) -> Result<Option<String>, Error> {
        if !self.signs || self.check(now).is_err() {
            return Ok(None);
        }
        // kubeadm computes the same text and compares, so the header must have exactly these bytes.
        let header = URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"HS256","kid":"{}"}}"#, self.id));
        let message = format!("{header}.{}", URL_SAFE_NO_PAD.encode(content));
        let signature = EncodingKey::from_secret(self.secret.as_bytes())
            .and_then(|key| jsonwebtoken::crypto::sign(message.as_bytes(), &key, Algorithm::HS256));
        Ok(Some(format!("{header}..{}", signature.map_err(|error| Error::create("signature of a bootstrap token", error))?)))
    }

    /// The checks that apply to both usages.
    fn check(&self, now: i64) -> Result<(), &'static str> {
        if self.name.strip_prefix(NAME_PREFIX) != Some(&self.id) || !is_part(&self.id, ID_CHARACTERS) || self.secret.is_empty() {
            return Err("the Secret's name, token-id or token-secret is invalid");
        }
        if self.expiry().is_some_and(|expiry| expiry <= now) { Err("it has expired") } else { Ok(()) }
    }
}

fn is_alphanumeric(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit()
}

fn is_part(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(is_alphanumeric)
}

fn is_extra_group(group: &str) -> bool {
    group.strip_prefix(GROUP).and_then(|rest| rest.strip_prefix(':')).is_some_and(|name| {
        name.len() <= MAX_GROUP_SUFFIX_BYTES
            && name.bytes().next_back().is_some_and(is_alphanumeric)
            && name.bytes().all(|byte| is_alphanumeric(byte) || byte == b':' || byte == b'-')
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "abc123.0123456789abcdef";
    /// 2027-01-15T08:00:00Z
    const NOW: i64 = 1_800_000_000;

    fn secret(name: &str, changes: &[(&str, &str)]) -> BootstrapSecret {
        let valid = [
            ("token-id", "abc123"),
            ("token-secret", "0123456789abcdef"),
            ("usage-bootstrap-authentication", "true"),
            ("usage-bootstrap-signing", "true"),
        ];
        BootstrapSecret::read(name, |key| changes.iter().chain(&valid).find(|(known, _)| *known == key).map(|(_, value)| (*value).into()))
    }

    #[test]
    fn only_well_formed_tokens_name_a_secret() {
        assert_eq!(BootstrapSecret::name_for(TOKEN).as_deref(), Some("bootstrap-token-abc123"));
        for token in
            ["", "abc123", "ABC123.0123456789abcdef", "abc12.0123456789abcdef", "abc123.0123456789abcdef\n", "../123.0123456789abcdef"]
        {
            assert_eq!(BootstrapSecret::name_for(token), None, "{token:?}");
        }
    }

    #[test]
    fn a_token_authenticates_only_into_bootstrapper_groups() {
        for (change, groups) in [
            (("description", "x"), Some("system:bootstrappers")),
            (("expiration", "2027-01-15T09:00:01+01:00"), Some("system:bootstrappers")),
            (
                ("auth-extra-groups", "system:bootstrappers:b,system:bootstrappers:a:1,system:bootstrappers:b"),
                Some("system:bootstrappers system:bootstrappers:a:1 system:bootstrappers:b"),
            ),
            (("auth-extra-groups", "system:bootstrappers:a,system:masters"), None),
            (("auth-extra-groups", "tricorn:joiners:server"), None),
            (("auth-extra-groups", "system:bootstrappers:"), None),
            (("auth-extra-groups", "system:bootstrappers:a,"), None),
            (("expiration", "2027-01-15T08:00:00Z"), None),
            (("expiration", "tomorrow"), None),
            (("usage-bootstrap-authentication", "True"), None),
            (("token-secret", "0123456789abcdee"), None),
            (("token-id", "abc124"), None),
        ] {
            let user = secret("bootstrap-token-abc123", &[change]).authenticate(TOKEN, NOW).ok();
            let expected = groups.map(|groups| ("system:bootstrap:abc123".to_owned(), groups.to_owned()));
            assert_eq!(user.map(|(name, groups)| (name, groups.join(" "))), expected, "{change:?}");
        }
    }

    #[test]
    fn the_signature_is_the_one_that_kubeadm_expects() {
        let known = secret("bootstrap-token-joshua", &[("token-id", "joshua"), ("token-secret", "my voice is my passcode")]);
        let expected = "eyJhbGciOiJIUzI1NiIsImtpZCI6Impvc2h1YSJ9..7Ui1ALizW4jXphVUB7xUqC9vLYLL9RZeOFfVLoB7Tgk";
        assert_eq!(known.sign("", NOW).unwrap().as_deref(), Some(expected));
        for change in
            [("usage-bootstrap-signing", ""), ("expiration", "2020-01-01T00:00:00Z"), ("token-id", "other1"), ("token-secret", "")]
        {
            assert_eq!(secret("bootstrap-token-abc123", &[change]).sign("", NOW).unwrap(), None, "{change:?}");
        }
    }
}
