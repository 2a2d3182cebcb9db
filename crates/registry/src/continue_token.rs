//! Continue tokens of paginated lists: kube-apiserver's format, plus the time of the first page.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use std::time::{SystemTime, UNIX_EPOCH};
use tricorn_meta::Status;

const TOKEN_VERSION: &str = "meta.k8s.io/v1";
/// kube-apiserver compacts etcd every five minutes, so its tokens last five to ten minutes. Our store keeps its history for much longer, so
/// tokens expire by age instead. The extra minute allows for differences between the clocks of servers.
const LIFETIME_SECONDS: u64 = 6 * 60;

/// The current time in seconds since the epoch.
pub(crate) fn now_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// The position at which a paginated list continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContinueToken {
    /// The revision of the first page. `None` continues at the current revision, which makes the list inconsistent.
    pub revision: Option<i64>,
    /// The first key of the page, relative to the listed prefix.
    pub start: String,
    /// When the first page was served, in seconds since the epoch. A token without it lasts until its revision is compacted.
    pub issued: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct Token {
    #[serde(default)]
    v: String,
    #[serde(default)]
    rv: i64,
    #[serde(default)]
    start: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    issued: Option<u64>,
}

impl ContinueToken {
    /// Parses the `continue` parameter of a list request.
    pub fn decode(token: &str) -> Result<Self, Status> {
        let invalid = |why: &str| Status::bad_request(format!("continue key is not valid: {why}"));
        let bytes = URL_SAFE_NO_PAD.decode(token.trim_end_matches('=')).map_err(|error| invalid(&error.to_string()))?;
        let token: Token = serde_json::from_slice(&bytes).map_err(|error| invalid(&error.to_string()))?;
        if token.v != TOKEN_VERSION {
            return Err(invalid(&format!("server does not recognize this encoded version \"{}\"", token.v)));
        }
        if token.rv == 0 || token.rv < -1 {
            return Err(invalid("incorrect encoded start resourceVersion (version meta.k8s.io/v1)"));
        }
        if token.start.is_empty() {
            return Err(invalid("encoded start key empty (version meta.k8s.io/v1)"));
        }
        if token.start.split('/').any(|part| part == ".." || part == ".") {
            return Err(invalid(&format!("start key {:?} leaves its prefix", token.start)));
        }
        Ok(Self { revision: (token.rv > 0).then_some(token.rv), start: token.start, issued: token.issued })
    }

    /// Whether the token is too old at `now`, in seconds since the epoch.
    pub(crate) fn is_expired(&self, now: u64) -> bool {
        self.issued.is_some_and(|issued| now.saturating_sub(issued) > LIFETIME_SECONDS)
    }

    /// Formats the token for `metadata.continue`.
    pub fn encode(&self) -> String {
        let token = Token { v: TOKEN_VERSION.to_owned(), rv: self.revision.unwrap_or(-1), start: self.start.clone(), issued: self.issued };
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(&token).unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn tokens_round_trip_and_invalid_ones_are_rejected() {
        for revision in [Some(17), None] {
            let here = ContinueToken { revision, start: "ns/name\0".to_owned(), issued: revision.and(Some(5)) };
            assert_eq!(ContinueToken::decode(&here.encode()).unwrap(), here);
        }
        assert!(ContinueToken::decode("nonsense").is_err());
        assert!(ContinueToken::decode(&ContinueToken { revision: Some(1), start: "../x".into(), issued: None }.encode()).is_err());
    }
}
