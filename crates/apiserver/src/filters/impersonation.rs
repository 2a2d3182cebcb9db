//! User impersonation through the `Impersonate-*` headers.

use crate::auth::authentication::split_service_account_name;
use crate::auth::{Authorization, IN_PROCESS_EXTRA};
use crate::context::RequestContext;
use http::{HeaderMap, HeaderValue};
use std::collections::BTreeMap;
use std::sync::Arc;
use tricorn_authz::Attributes;
use tricorn_meta::{Status, UserInfo};

const GROUP: &str = "impersonate-group";
const EXTRA_PREFIX: &str = "impersonate-extra-";

/// Returns the user to impersonate after authorizing each of its attributes, or `None` if the request does not impersonate.
pub(crate) async fn impersonated(authorization: &Authorization, context: &RequestContext) -> Result<Option<Arc<UserInfo>>, Status> {
    let Some(requested) = requested(&context.headers)? else { return Ok(None) };
    for permission in required_permissions(&context.user, &requested) {
        let outcome = Box::pin(authorization.authorize(&permission)).await?;
        if !outcome.allowed() {
            return Err(permission.forbidden(outcome.reason()));
        }
    }
    Ok(Some(Arc::new(with_implied_groups(requested))))
}

/// The permissions that `user` needs to act as `requested`.
fn required_permissions<'a>(user: &'a UserInfo, requested: &'a UserInfo) -> Vec<Attributes<'a>> {
    let core = |resource, name| Attributes { name, api_version: "", ..Attributes::resource(user, "impersonate", "", resource) };
    let other = |resource, name| Attributes { api_group: "authentication.k8s.io", api_version: "v1", ..core(resource, name) };
    let mut all = vec![match split_service_account_name(&requested.name) {
        Some((namespace, name)) => Attributes { namespace, ..core("serviceaccounts", name) },
        None => core("users", &requested.name),
    }];
    all.extend(requested.groups.iter().map(|group| core("groups", group)));
    all.extend((!requested.uid.is_empty()).then(|| other("uids", &requested.uid)));
    for (key, values) in &requested.extra {
        all.extend(values.iter().map(|value| Attributes { subresource: key, ..other("userextras", value) }));
    }
    all
}

fn requested(headers: &HeaderMap) -> Result<Option<UserInfo>, Status> {
    let one = |name: &str| headers.get(name).map(|value| text(name, value)).transpose().map(Option::unwrap_or_default);
    let groups: Vec<String> = headers.get_all(GROUP).iter().map(|value| text(GROUP, value)).collect::<Result<_, _>>()?;
    let mut extra = BTreeMap::<String, Vec<String>>::new();
    for (name, value) in headers {
        if let Some(key) = name.as_str().strip_prefix(EXTRA_PREFIX) {
            let key = percent_encoding::percent_decode_str(key).decode_utf8_lossy().into_owned();
            extra.entry(key).or_default().push(text(name.as_str(), value)?);
        }
    }
    if extra.contains_key(IN_PROCESS_EXTRA) {
        return Err(Status::bad_request(format!("the extra key {IN_PROCESS_EXTRA} cannot be impersonated")));
    }
    let (name, uid) = (one("impersonate-user")?, one("impersonate-uid")?);
    if name.is_empty() {
        if groups.is_empty() && extra.is_empty() && uid.is_empty() {
            return Ok(None);
        }
        return Err(Status::bad_request("requested impersonation of groups, uid or extra without impersonating a user"));
    }
    Ok(Some(UserInfo { name, uid, groups, extra }))
}

/// Decodes a header value. Ignoring an undecodable one would run the request with the sender's full permissions.
fn text(name: &str, value: &HeaderValue) -> Result<String, Status> {
    String::from_utf8(value.as_bytes().to_vec()).map_err(|_| Status::bad_request(format!("the header {name} is not UTF-8")))
}

/// Adds the groups that authenticating as this user would have added.
fn with_implied_groups(mut user: UserInfo) -> UserInfo {
    if user.groups.is_empty()
        && let Some((namespace, name)) = split_service_account_name(&user.name)
    {
        user.groups = UserInfo::service_account(namespace, name).groups;
    }
    // Impersonating an unauthenticated user must not add `system:authenticated`.
    let is_unknown = user.name == "system:anonymous" || user.in_group("system:unauthenticated");
    let group = if is_unknown { "system:unauthenticated" } else { "system:authenticated" };
    if !user.in_group(group) {
        user.groups.push(group.to_owned());
    }
    user
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use http::header::HeaderName;

    #[test]
    fn non_ascii_headers_are_not_ignored() {
        for name in ["impersonate-user", "impersonate-uid", GROUP, "impersonate-extra-team"] {
            let with = |value: &[u8]| {
                let mut headers = HeaderMap::from_iter([(HeaderName::from_static("impersonate-user"), HeaderValue::from_static("eve"))]);
                headers.insert(HeaderName::from_static(name), HeaderValue::from_bytes(value).unwrap());
                requested(&headers)
            };
            let UserInfo { name: user, uid, groups, extra } = with("zoë".as_bytes()).unwrap().unwrap();
            assert!([user, uid].iter().chain(&groups).chain(extra.values().flatten()).any(|text| text == "zoë"), "{name}");
            assert_eq!(with(b"\xff").unwrap_err().code(), 400, "{name}");
        }
    }
}
