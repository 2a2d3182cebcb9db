//! The syntax of join tokens: `TC1<SHA-256 of the CA certificate>::<role>:<secret>`.
//!
//! With the hash, a joining node authenticates the server before it sends the secret. With the secret, the server authenticates the node.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::{Error, constant_time_eq};

/// Includes a format version.
const PREFIX: &str = "TC1";
/// Hexadecimal digits of a SHA-256.
const HASH_DIGITS: usize = 64;

/// The role in which a token's holder may join.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// One of the servers.
    Server,
    /// A worker.
    Agent,
}

impl Role {
    /// The name in the token.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
        }
    }
}

/// A parsed join token. `Debug` omits the secret; `Display` gives the whole token.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// SHA-256 of the cluster's CA certificate, in hexadecimal.
    pub authority_hash: String,
    /// The role in which its holder may join.
    pub role: Role,
    /// The secret that authenticates its holder.
    pub secret: String,
}

impl JoinToken {
    /// Fails unless `found`, the [hash](crate::Authority::hash) of a server's CA, is the one in this token.
    pub fn check_authority(&self, found: &str) -> Result<(), Error> {
        if constant_time_eq(&self.authority_hash, found) {
            return Ok(());
        }
        Err(Error::WrongAuthority { expected: self.authority_hash.clone(), found: found.to_owned() })
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}::{}:{}", self.authority_hash, self.role.as_str(), self.secret)
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("authority_hash", &self.authority_hash).field("role", &self.role).finish_non_exhaustive()
    }
}

impl FromStr for JoinToken {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let rest = text.trim().strip_prefix(PREFIX).ok_or(Error::JoinToken("it does not begin with TC1"))?;
        let (hash, rest) = rest.split_once("::").ok_or(Error::JoinToken("there is no '::' after the hash"))?;
        if hash.len() != HASH_DIGITS || !hash.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Error::JoinToken("the hash is not 64 hexadecimal digits"));
        }
        let (role, secret) = rest.split_once(':').ok_or(Error::JoinToken("there is no ':' between role and secret"))?;
        let role = match role {
            "server" => Role::Server,
            "agent" => Role::Agent,
            _ => return Err(Error::JoinToken("the role is neither server nor agent")),
        };
        if secret.is_empty() {
            return Err(Error::JoinToken("the secret is empty"));
        }
        Ok(Self { authority_hash: hash.to_ascii_lowercase(), role, secret: secret.to_owned() })
    }
}

/// Generates a secret of 256 random bits, in URL-safe Base64.
pub fn new_secret() -> String {
    URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> JoinToken {
        JoinToken { authority_hash: "ab".repeat(32), role: Role::Agent, secret: new_secret() }
    }

    #[test]
    fn a_token_round_trips_through_text() {
        let token = token();
        assert_eq!(token.to_string().parse::<JoinToken>().unwrap(), token);
        assert_eq!(format!(" {token}\n").parse::<JoinToken>().unwrap(), token);
    }

    #[test]
    fn malformed_tokens_say_what_is_wrong() {
        let good = token().to_string();
        for (bad, reason) in [
            (good.replace("TC1", "K10"), "TC1"),
            (good.replace("::", ":"), "'::'"),
            (good.replace("abab", ""), "64"),
            (good.replace("agent", "admin"), "role"),
            (good.split("agent:").next().unwrap().to_owned() + "agent:", "empty"),
        ] {
            let error = bad.parse::<JoinToken>().unwrap_err().to_string();
            assert!(error.contains(reason), "{bad}: {error}");
        }
    }

    #[test]
    fn another_authority_is_refused() {
        let token = token();
        token.check_authority(&"ab".repeat(32)).unwrap();
        assert!(matches!(token.check_authority(&"cd".repeat(32)), Err(Error::WrongAuthority { .. })));
    }

    #[test]
    fn secrets_stay_out_of_logs() {
        let token = token();
        assert!(!format!("{token:?}").contains(&token.secret));
        assert_ne!(new_secret(), new_secret());
    }
}
