//! Splits a JWT, and checks its standard claims. No I/O.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, DecodingKey};
use serde_json::Value;
use tricorn_meta::Timestamp;
use tricorn_meta::json::{self, text};

/// Longer tokens are not parsed. Anyone can send one.
const MAX_TOKEN_BYTES: usize = 256 << 10;
/// How far the issuer's clock may be ahead.
const NOT_BEFORE_LEEWAY_SECONDS: i64 = 60;

/// A JWT in compact form. Nothing in it is trusted until [`Token::is_signed_by`] has said so.
pub(super) struct Token<'a> {
    /// The header and the claims as they were sent.
    signed: &'a str,
    signature: &'a str,
    header: Value,
    pub claims: Value,
}

impl<'a> Token<'a> {
    pub(super) fn parse(token: &'a str) -> Option<Self> {
        let (signed, signature) = token.rsplit_once('.').filter(|_| token.len() <= MAX_TOKEN_BYTES)?;
        let (header, claims) = signed.split_once('.')?;
        let decode = |part| json::parse(&URL_SAFE_NO_PAD.decode(part).ok()?).ok().filter(Value::is_object);
        Some(Self { signed, signature, header: decode(header)?, claims: decode(claims)? })
    }

    pub(super) fn issuer(&self) -> &str {
        match text(&self.claims, "iss") {
            // Google sometimes leaves out the scheme.
            "accounts.google.com" => "https://accounts.google.com",
            issuer => issuer,
        }
    }

    /// The ID of the signing key; empty if the token names none.
    pub(super) fn key_id(&self) -> &str {
        text(&self.header, "kid")
    }

    /// The signing algorithm, if it is one of `allowed`.
    pub(super) fn algorithm(&self, allowed: &[(&str, Algorithm)]) -> Result<Algorithm, String> {
        if self.header.get("crit").is_some() {
            return Err("oidc: id token has critical header parameters, which are not supported".to_owned());
        }
        let found = text(&self.header, "alg");
        allowed.iter().find(|(name, _)| *name == found).map(|(_, algorithm)| *algorithm).ok_or_else(|| {
            let expected = quoted(allowed.iter().map(|(name, _)| *name));
            format!("oidc: id token signed with unsupported algorithm, expected {expected} got {found:?}")
        })
    }

    pub(super) fn is_signed_by(&self, key: &DecodingKey, algorithm: Algorithm) -> bool {
        jsonwebtoken::crypto::verify(self.signature, self.signed.as_bytes(), key, algorithm).unwrap_or(false)
    }

    /// Checks that the token is for one of `audiences` and valid at `now`, and returns the seconds until it expires.
    pub(super) fn check_validity(&self, audiences: &[String], now: i64) -> Result<i64, String> {
        let found = strings(&self.claims["aud"]).ok_or("oidc: failed to unmarshal claims: aud is not a string or a list of strings")?;
        if !found.iter().any(|audience| audiences.iter().any(|expected| expected == audience)) {
            let expected = match audiences {
                [one] => format!("{one:?}"),
                many => format!("in {}", quoted(many.iter().map(String::as_str))),
            };
            return Err(format!("oidc: expected audience {expected} got {}", quoted(found)));
        }
        let date = |seconds| Timestamp::from_seconds(seconds).rfc3339();
        let expiry = self.time("exp")?;
        if expiry <= now {
            return Err(format!("oidc: token is expired (Token Expiry: {})", date(expiry)));
        }
        match self.time("nbf")? {
            start if start > now + NOT_BEFORE_LEEWAY_SECONDS => {
                Err(format!("oidc: current time {} before the nbf (not before) time: {}", date(now), date(start)))
            }
            _ => Ok(expiry - now),
        }
    }

    /// A time in Unix seconds, which some issuers quote. An absent one is 0.
    fn time(&self, claim: &str) -> Result<i64, String> {
        let seconds = match &self.claims[claim] {
            Value::Null => Some(0.0),
            Value::String(digits) => digits.parse().ok().filter(|seconds: &f64| seconds.is_finite()),
            other => other.as_f64(),
        };
        // The last second of the year 9999.
        let seconds = seconds.map(|seconds| (seconds as i64).clamp(0, 253_402_300_799));
        seconds.ok_or_else(|| format!("oidc: failed to unmarshal claims: {claim} is not a number"))
    }
}

/// Reads a claim that is null, a string or a list of strings.
pub(super) fn strings(claim: &Value) -> Option<Vec<&str>> {
    match claim {
        Value::Null => Some(Vec::new()),
        Value::Array(items) => items.iter().map(Value::as_str).collect(),
        one => one.as_str().map(|one| vec![one]),
    }
}

/// Formats a list like Go's `%q`.
fn quoted<'a>(items: impl IntoIterator<Item = &'a str>) -> String {
    format!("[{}]", items.into_iter().map(|item| format!("{item:?}")).collect::<Vec<_>>().join(" "))
}
