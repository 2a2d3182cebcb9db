//! How an aggregated API server learns who a request is from: by headers, which it trusts because of the front-proxy certificate.

use http::header::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use tricorn_meta::{Status, UserInfo};

/// The name of [`config_map`].
pub(crate) const CONFIG_MAP: &str = "extension-apiserver-authentication";
const PREFIX: &str = "x-remote-";
/// What is escaped in the key of an extra, to make it part of a header name.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');

/// Names `user` in the headers, in place of whatever the client claimed.
pub(super) fn set_user(headers: &mut HeaderMap, user: &UserInfo) -> Result<(), Status> {
    for claimed in Vec::from_iter(headers.keys().filter(|name| name.as_str().starts_with(PREFIX)).cloned()) {
        headers.remove(claimed);
    }
    let mut add = |field: &str, text: &str| {
        let refused = || Status::bad_request(format!("the user's {field} {text:?} cannot be passed to an aggregated API server"));
        // The backend would trim the value, and so take " system:masters" for another group.
        let value = HeaderValue::from_bytes(text.as_bytes()).ok().filter(|_| text.trim_ascii() == text).ok_or_else(refused)?;
        let name = HeaderName::try_from(format!("{PREFIX}{field}")).map_err(|_| refused())?;
        headers.try_append(name, value).map(drop).map_err(|_| refused())
    };
    add("user", &user.name)?;
    if !user.uid.is_empty() {
        add("uid", &user.uid)?;
    }
    user.groups.iter().try_for_each(|group| add("group", group))?;
    user.extra.iter().try_for_each(|(key, values)| {
        let field = format!("extra-{}", utf8_percent_encode(key, ESCAPED));
        values.iter().try_for_each(|value| add(&field, value))
    })
}

/// The ConfigMap from which aggregated servers read these settings. `client_ca` is the CA of users' certificates.
pub(crate) fn config_map(client_ca: &str, front_proxy_ca: &str, client_name: &str) -> Value {
    let one = |text: &str| json!([text]).to_string();
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": CONFIG_MAP, "namespace": "kube-system"},
        "data": {
            "client-ca-file": client_ca,
            "requestheader-allowed-names": one(client_name),
            "requestheader-client-ca-file": front_proxy_ca,
            "requestheader-extra-headers-prefix": one("X-Remote-Extra-"),
            "requestheader-group-headers": one("X-Remote-Group"),
            "requestheader-uid-headers": one("X-Remote-Uid"),
            "requestheader-username-headers": one("X-Remote-User"),
        },
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn extras_are_escaped_and_claims_of_the_client_are_dropped() {
        let mut user = UserInfo::new("Zoë", ["a", "b"]);
        user.extra.insert("example.org/k%".to_owned(), vec!["1".to_owned()]);
        let mut headers = HeaderMap::new();
        for claimed in ["x-remote-group", "x-remote-uid", "x-remote-extra-scopes"] {
            headers.insert(claimed, HeaderValue::from_static("system:masters"));
        }
        set_user(&mut headers, &user).unwrap();
        let sent = headers.iter().map(|(name, value)| format!("{name}: {}", String::from_utf8_lossy(value.as_bytes())));
        let expected = ["x-remote-user: Zoë", "x-remote-group: a", "x-remote-group: b", "x-remote-extra-example.org%2fk%25: 1"];
        assert_eq!(Vec::from_iter(sent), expected);
    }

    #[test]
    fn a_name_that_a_header_would_change_is_refused() {
        for group in [" system:masters", "system:masters\t", "a\r\nx-remote-group: system:masters"] {
            assert_eq!(set_user(&mut HeaderMap::new(), &UserInfo::new("eve", [group])).unwrap_err().code(), 400, "{group:?}");
        }
    }
}
