//! Turns a request's warnings into `Warning` response headers.

use http::HeaderMap;
use http::header::{HeaderValue, WARNING};

/// Warnings are sent in full if together they are no longer than this.
const MAX_TOTAL_BYTES: usize = 4096;
/// Otherwise each is cut to this length.
const MAX_WARNING_BYTES: usize = 512;

/// Appends one header for each warning.
pub(crate) fn append(warnings: Vec<String>, headers: &mut HeaderMap) {
    let are_short = warnings.iter().map(String::len).sum::<usize>() <= MAX_TOTAL_BYTES;
    for text in warnings {
        if let Some(value) = warning(&text, if are_short { usize::MAX } else { MAX_WARNING_BYTES }) {
            headers.append(WARNING, value);
        }
    }
}

/// Formats `299 - "text"` without control characters, truncated to `max` bytes.
fn warning(text: &str, max: usize) -> Option<HeaderValue> {
    let mut clean = String::with_capacity(text.len() + 8);
    for letter in text.chars().filter(|letter| !letter.is_control()) {
        if clean.len() >= max {
            break;
        }
        if matches!(letter, '"' | '\\') {
            clean.push('\\');
        }
        clean.push(letter);
    }
    HeaderValue::from_bytes(format!("299 - \"{clean}\"").as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_are_quoted() {
        assert_eq!(warning("unknown field \"spec.a\"\n", MAX_WARNING_BYTES).unwrap(), r#"299 - "unknown field \"spec.a\"""#);
    }
}
