//! An object that a write may need more than once.

use parking_lot::Mutex;
use serde_json::Value;
use tricorn_meta::Status;

/// Gives each attempt of a write its own copy of an object. Nearly every write has one attempt, so the copy for the others is kept as text,
/// which takes a fraction of the time of a clone.
pub(crate) struct CopyPerAttempt {
    first: Mutex<Option<Value>>,
    text: Vec<u8>,
}

impl CopyPerAttempt {
    pub(crate) fn new(value: Value) -> Result<Self, Status> {
        Ok(Self { text: serde_json::to_vec(&value).map_err(Status::internal)?, first: Mutex::new(Some(value)) })
    }

    pub(crate) fn take(&self) -> Result<Value, Status> {
        let first = self.first.lock().take();
        first.map_or_else(|| tricorn_meta::json::parse(&self.text).map_err(Status::internal), Ok)
    }
}
