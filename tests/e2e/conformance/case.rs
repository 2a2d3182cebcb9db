//! Soft assertions: a case collects its failures, so that one run reports all of them.

use std::fmt::Debug;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::conformance::api::Response;

/// How much of a response a failure shows.
const MAX_RESPONSE_BYTES: usize = 600;
/// How much of a request a failure shows: enough to reproduce it.
const MAX_REQUEST_BYTES: usize = 8 << 10;
/// How long to wait for controllers.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(50);

/// The failures of one resource or scenario.
pub struct Case {
    pub name: String,
    failures: Mutex<Vec<String>>,
}

impl Case {
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), failures: Mutex::default() }
    }

    pub fn fail(&self, what: impl Into<String>) {
        self.failures.lock().unwrap().push(what.into());
    }

    /// All failures, prefixed with the case's name.
    pub fn failures(&self) -> Vec<String> {
        self.failures.lock().unwrap().iter().map(|what| format!("{}: {what}", self.name)).collect()
    }

    /// Records a failure unless `holds`.
    pub fn check(&self, what: &str, holds: bool, seen: impl Debug) -> bool {
        if !holds {
            self.fail(format!("{what}: {}", truncate(&format!("{seen:?}"))));
        }
        holds
    }

    /// Records a failure unless the values are equal.
    pub fn equal<T: PartialEq + Debug>(&self, what: &str, seen: T, expected: T) -> bool {
        let holds = seen == expected;
        if !holds {
            self.fail(format!("{what}: expected {}, seen {}", truncate(&format!("{expected:?}")), truncate(&format!("{seen:?}"))));
        }
        holds
    }

    /// Records a failure unless the response has the expected code.
    pub fn code(&self, what: &str, response: &Response, expected: u16) -> bool {
        let holds = response.code == expected;
        if !holds {
            let body = truncate(&String::from_utf8_lossy(&response.bytes));
            self.fail(format!("{what}: {} returned {} instead of {expected}: {body}", response.request_line, response.code));
        }
        holds
    }

    /// Records a failure unless the response is a Status with this code and reason, and a message that contains `words`.
    pub fn rejected(&self, what: &str, response: &Response, code: u16, reason: &str, words: &str) -> bool {
        self.code(what, response, code)
            && self.check(
                &format!("{what}: {} should return {reason} {words:?}", response.request_line),
                response.text("/reason") == reason && response.text("/message").contains(words) && response.text("/status") == "Failure",
                &response.body,
            )
    }

    /// Records a failure unless the response is a success or a well-formed rejection. Returns whether it is a rejection.
    pub fn well_formed(&self, response: &Response, sent: &[u8]) -> bool {
        let status = &response.body;
        let is_status = status["kind"] == "Status" && status["status"] == "Failure" && status["code"] == response.code;
        let holds = match response.code {
            200..=399 => true,
            // Paths outside the API return a plain-text 404.
            400..=499 => is_status || (response.code == 404 && response.bytes == b"404 page not found\n"),
            // kube-apiserver also returns 500 for this error.
            500 => is_status && response.text("/message").starts_with("failed to create typed patch object"),
            _ => false,
        };
        if !holds {
            let (sent, body) =
                (sent[..sent.len().min(MAX_REQUEST_BYTES)].escape_ascii(), truncate(&String::from_utf8_lossy(&response.bytes)));
            self.fail(format!("{} with \"{sent}\" returned {}: {body}", truncate(&response.request_line), response.code));
        }
        holds && response.code >= 400
    }

    /// Polls a condition, and records a failure on timeout.
    pub async fn eventually<E: Debug>(&self, what: &str, mut check: impl AsyncFnMut() -> Result<(), E>) -> bool {
        let started = Instant::now();
        loop {
            match check().await {
                Ok(()) => return true,
                Err(seen) if started.elapsed() > TIMEOUT => {
                    self.fail(format!("{what}: not within {TIMEOUT:?}: {}", truncate(&format!("{seen:?}"))));
                    return false;
                }
                Err(_) => tokio::time::sleep(POLL).await,
            }
        }
    }
}

fn truncate(text: &str) -> String {
    if text.len() <= MAX_RESPONSE_BYTES {
        return text.to_owned();
    }
    format!("{}...", &text[..text.floor_char_boundary(MAX_RESPONSE_BYTES)])
}

/// Whether `whole` contains all fields of `part`. Arrays must have the same length.
pub fn contains(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(whole), Value::Object(part)) => {
            part.iter().all(|(key, value)| whole.get(key).is_some_and(|found| contains(found, value)))
        }
        (Value::Array(whole), Value::Array(part)) => whole.len() == part.len() && whole.iter().zip(part).all(|(w, p)| contains(w, p)),
        (whole, part) => whole == part,
    }
}

/// The entry of `metadata.managedFields` of a manager.
pub fn managed<'a>(object: &'a Value, manager: &str, operation: &str, subresource: &str) -> Option<&'a Value> {
    object["metadata"]["managedFields"].as_array().into_iter().flatten().find(|entry| {
        entry["manager"] == manager && entry["operation"] == operation && entry["subresource"].as_str().unwrap_or_default() == subresource
    })
}
