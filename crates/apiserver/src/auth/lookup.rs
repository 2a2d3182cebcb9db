//! Reads the objects on which a token's validity depends.

use crate::storage::Storage;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;
use tricorn_meta::Status;
use tricorn_registry::{Freshness, Object};

/// Calls `check` with a core object, or with `None` if it does not exist. The cache may not have a new object yet, so a refusal is confirmed
/// with a consistent read. The error is a 401 with the reason from `check`, or a failure to read.
pub(super) async fn check_object<T>(
    storage: &Storage,
    (resource, namespace, name): (&str, &str, &str),
    check: impl Fn(Option<&Object>) -> Result<T, String>,
) -> Result<T, Status> {
    let (handler, mut reason) = (storage.core(resource)?, String::new());
    for freshness in [Freshness::Any, Freshness::Latest] {
        let object = match storage.registry.get(&handler.stored, namespace, name, freshness).await {
            Err(err) if err.is_not_found() => None,
            found => Some(found?),
        };
        match check(object.as_deref()) {
            Ok(accepted) => return Ok(accepted),
            Err(why) => reason = why,
        }
    }
    Err(Status::unauthorized(reason))
}

/// The decoded value of a key of a Secret.
pub(super) fn secret_data(secret: &Value, key: &str) -> Option<Vec<u8>> {
    BASE64_STANDARD.decode(secret["data"][key].as_str()?).ok()
}
