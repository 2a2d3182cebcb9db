//! User impersonation through the `Impersonate-*` headers.

mod modes;
#[cfg(test)]
mod tests;

use crate::auth::{Authorization, IN_PROCESS_EXTRA, authorization};
use crate::context::RequestContext;
use http::{HeaderMap, HeaderValue};
use modes::Mode;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use tricorn_meta::{Status, UserInfo};

const GROUP: &str = "impersonate-group";
const EXTRA_PREFIX: &str = "impersonate-extra-";
const MAX_REMEMBERED_USERS: usize = 10_000;

/// The user that a request acts as.
pub(crate) struct Impersonated {
    pub user: Arc<UserInfo>,
    /// The verb that allowed it, unless that is the unconstrained `impersonate`.
    pub constraint: Option<&'static str>,
}

/// Authorizes impersonation.
#[derive(Default)]
pub(crate) struct Impersonation {
    /// The mode that last worked, by the hash of the requester's name. It only changes the order of the modes, so a collision is harmless.
    last_modes: Mutex<HashMap<u64, Mode>>,
    hasher: RandomState,
}

impl Impersonation {
    /// Returns the user to impersonate if any mode allows it, or else the first refusal. `None` if the request does not impersonate.
    pub(crate) async fn authorize(&self, authorization: &Authorization, context: &RequestContext) -> Result<Option<Impersonated>, Status> {
        let Some(wanted) = requested(&context.headers)? else { return Ok(None) };
        let (request, key) = (authorization::attributes(context), self.hasher.hash_one(&context.user.name));
        let last = self.last_modes.lock().get(&key).copied();
        let mut modes = Mode::ALL.to_vec();
        modes.retain(|mode| mode.applies(&context.user, &wanted));
        modes.sort_by_key(|mode| Some(*mode) != last);
        let mut refusal = None;
        for mode in modes {
            match Box::pin(mode.authorize(authorization, &request, &wanted)).await {
                Ok(()) => {
                    self.remember(key, mode);
                    return Ok(Some(Impersonated { user: Arc::new(mode.with_implied_groups(wanted)), constraint: mode.constraint() }));
                }
                Err(status) => refusal = refusal.or(Some(status)),
            }
        }
        Err(refusal.unwrap_or_else(|| Status::internal("no impersonation mode applies")))
    }

    fn remember(&self, key: u64, mode: Mode) {
        let mut last_modes = self.last_modes.lock();
        if last_modes.len() >= MAX_REMEMBERED_USERS {
            last_modes.clear();
        }
        last_modes.insert(key, mode);
    }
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
