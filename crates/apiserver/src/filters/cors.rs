//! Cross-origin resource sharing (CORS).

use http::header::{self, HeaderMap, HeaderValue};
use regex::Regex;
use std::str::FromStr;

const ALLOWED_HEADERS: &str =
    "Content-Type, Content-Length, Accept-Encoding, X-CSRF-Token, Authorization, X-Requested-With, If-Modified-Since";

/// A regular expression for the origins that may use the API from a browser.
#[derive(Clone, Debug)]
pub struct AllowedOrigin(Regex);

impl FromStr for AllowedOrigin {
    type Err = String;

    /// Rejects an expression that does not anchor both ends of the host: `example.com` would match `example.com.evil.net`.
    fn from_str(text: &str) -> Result<Self, String> {
        let expression = Regex::new(text).map_err(|error| error.to_string())?;
        if !(text.contains('^') || text.contains("//"))
            || !(text.contains('$') || text.rsplit("//").next().is_some_and(|host| host.contains(':')))
        {
            return Err(r"pin the start of the host with ^ or //, and its end with $ or :, as in //example\.com(:|$)".to_owned());
        }
        Ok(Self(expression))
    }
}

/// Returns the request's `Origin` if it is allowed.
pub(crate) fn origin(allowed: &[AllowedOrigin], request: &HeaderMap) -> Option<HeaderValue> {
    let is_allowed = |origin: &str| allowed.iter().any(|expression| expression.0.is_match(origin));
    request.get(header::ORIGIN).filter(|origin| origin.to_str().is_ok_and(is_allowed)).cloned()
}

/// Adds the CORS headers for `origin` to a response.
pub(crate) fn allow(origin: HeaderValue, response: &mut HeaderMap) {
    response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    response.append(header::VARY, HeaderValue::from_static("Origin"));
    for (name, value) in [
        (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE, PATCH"),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, ALLOWED_HEADERS),
        (header::ACCESS_CONTROL_EXPOSE_HEADERS, "Date"),
        (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
    ] {
        response.insert(name, HeaderValue::from_static(value));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ends_of_a_host_are_pinned() {
        for (text, is_accepted) in [
            (r"//example\.com(:|$)", true),
            (r"^https://example\.com$", true),
            (r"//localhost:", true),
            (r"example\.com$", false),
            (r"^https://example\.com", false),
            (".*", false),
            ("", false),
            ("^($", false),
        ] {
            assert_eq!(text.parse::<AllowedOrigin>().is_ok(), is_accepted, "{text}");
        }
    }
}
