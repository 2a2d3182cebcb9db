//! A key for data at rest.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use crate::Error;

/// 256 random bits, written in Base64.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SymmetricKey(pub [u8; 32]);

impl SymmetricKey {
    /// Generates a key.
    pub fn create() -> Self {
        Self(rand::random())
    }

    /// The key in standard Base64.
    pub fn to_base64(&self) -> String {
        STANDARD.encode(self.0)
    }
}

impl TryFrom<String> for SymmetricKey {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        let bytes = STANDARD.decode(text).ok().and_then(|bytes| bytes.try_into().ok());
        bytes.map(Self).ok_or_else(|| Error::read("key", "expected 32 bytes in Base64"))
    }
}

impl From<SymmetricKey> for String {
    fn from(key: SymmetricKey) -> Self {
        key.to_base64()
    }
}
