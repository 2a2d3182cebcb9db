//! Fuzz targets for credentials: certificates, certificate signing requests and tokens.

use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tricorn_pki::{
    Authority, Claims, JoinToken, KeyUsages, Profile, Role, ServiceAccountKey, SigningRequest, Verifier, certificate_info, public_key_hash,
    subject,
};
use tricorn_registry::ContinueToken;

const NOW: Duration = Duration::from_secs(1_800_000_000);
const DAY: Duration = Duration::from_hours(24);
const ISSUER: &str = "https://issuer.example";
/// A certificate signing request from openssl, for an EC key with a common name and an organization.
const REQUEST: &str = "
MIHhMIGJAgEAMCcxFDASBgNVBAoMC2NvbmZvcm1hbmNlMQ8wDQYDVQQDDAZ3YWxr
ZXIwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAATX73nN5pDhtG732pBOos9xbM7q
uxus72voXedlaHJtufwCkc6n1USxv943PO6HOuvPDseyhwsvheE1U8EEU0XGoAAw
CgYIKoZIzj0EAwIDRwAwRAIgHjLPelazR/K+/JuMM4Jf2kpmhlS5RLhcNYRtWVcK
ynECIArKHldsYrhkWIgjL0WT7x68LlahstmVfU+E7rFJ5LXS
";

static AUTHORITY: LazyLock<Option<Authority>> = LazyLock::new(|| Authority::create("fuzz", SystemTime::UNIX_EPOCH + NOW, DAY).ok());
static SIGNER: LazyLock<Option<(ServiceAccountKey, Verifier)>> = LazyLock::new(|| {
    let key = ServiceAccountKey::create().ok()?;
    let verifier = key.verifier(vec![ISSUER.to_owned()]);
    Some((key, verifier))
});

/// Decodes a PEM document to DER.
fn contents(pem: &str) -> Result<Vec<u8>> {
    let text: String = pem.lines().filter(|line| !line.starts_with('-')).collect();
    STANDARD.decode(text).context("read a seed")
}

/// Seeds: a CA certificate, a server certificate, a signing request and a public key.
pub fn certificates() -> Result<Vec<Vec<u8>>> {
    let authority = AUTHORITY.as_ref().context("make an authority")?;
    let profile = Profile::server("server", vec!["a.example".to_owned(), "10.0.0.1".to_owned()], DAY);
    let server = authority.issue(&profile, SystemTime::UNIX_EPOCH + NOW)?;
    let (key, _) = SIGNER.as_ref().context("make a key")?;
    [authority.certificate_pem(), &server.certificate_pem, REQUEST, &key.public_pem()].into_iter().map(contents).collect()
}

/// Parses the bytes as each of those.
pub fn certificate(bytes: &[u8]) -> bool {
    let text = STANDARD.encode(bytes);
    let pem = |what: &str| format!("-----BEGIN {what}-----\n{text}\n-----END {what}-----\n");
    let now = SystemTime::UNIX_EPOCH + NOW;
    let request = SigningRequest::read(pem("CERTIFICATE REQUEST").as_bytes()).and_then(|request| request.verify()).ok();
    let usages = KeyUsages { is_server: false, digital_signature: true, key_encipherment: false };
    let signed = AUTHORITY.as_ref().zip(request).map(|(authority, request)| authority.sign_request(&request, usages, now..now + DAY));
    let accepted = [
        signed.is_some_and(|signed| signed.is_ok()),
        subject(bytes).is_ok(),
        certificate_info(&pem("CERTIFICATE")).is_ok(),
        public_key_hash(&pem("PUBLIC KEY")).is_ok(),
    ];
    accepted.contains(&true)
}

/// Seeds: a service account token, a join token and a list's continue token.
pub fn tokens() -> Result<Vec<Vec<u8>>> {
    let (key, _) = SIGNER.as_ref().context("make a key")?;
    let seconds = i64::try_from((NOW + DAY).as_secs())?;
    let claims = Claims { aud: vec!["a".to_owned()], exp: seconds, iss: ISSUER.to_owned(), ..Claims::default() };
    let join = JoinToken { authority_hash: "ab".repeat(32), role: Role::Agent, secret: "sesame".to_owned() };
    let page = ContinueToken { revision: Some(7), start: "default/name\0".to_owned(), issued: Some(1) };
    Ok([key.sign(&claims)?, join.to_string(), page.encode()].map(String::into_bytes).to_vec())
}

/// Parses the text as each of those.
pub fn token(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    let now = i64::try_from(NOW.as_secs()).unwrap_or_default();
    let account = SIGNER.as_ref().map(|(_, verifier)| verifier.verify(text, now, &["a".to_owned()]));
    let accepted = [account.is_some_and(|claims| claims.is_ok()), text.parse::<JoinToken>().is_ok(), ContinueToken::decode(text).is_ok()];
    accepted.contains(&true)
}
