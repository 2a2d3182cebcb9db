//! A user's effective permissions: the readable and writable key ranges of all its roles, merged.

use super::rows::{ROOT, get};
use crate::Result;
use crate::span::Span;
use crate::table::View;
use std::collections::HashMap;
use std::sync::Arc;
use tricorn_proto::authpb::permission::Type;
use tricorn_proto::authpb::{Permission, Role, User};

/// Capacity of the [`PermissionCache`].
const MAX_CACHED_USERS: usize = 1024;

/// The keys in `begin..end`. Without an end, all keys from `begin` on.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Interval {
    begin: Vec<u8>,
    end: Option<Vec<u8>>,
}

impl Interval {
    fn of(span: Span<'_>) -> Self {
        let begin = span.start().to_vec();
        let end = match span {
            // The successor of a key is that key followed by a zero byte.
            Span::One(key) => Some([key, &[0]].concat()),
            Span::From(_) => None,
            Span::Until(_, end) => Some(end.to_vec()),
        };
        Self { begin, end }
    }

    fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.begin)
    }

    /// Whether `other` is inside this interval. An empty or reversed `other` needs both of its ends inside.
    fn covers(&self, other: &Self) -> bool {
        if self.begin > other.begin {
            return false;
        }
        let Some(end) = &self.end else { return other.end.as_ref().is_none_or(|theirs| self.begin < *theirs) };
        other.end.as_ref().is_some_and(|theirs| theirs <= end && self.begin < *theirs && *end > other.begin)
    }
}

/// Sorted intervals that neither overlap nor touch, so a covered range is always inside a single one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct IntervalSet(Vec<Interval>);

impl IntervalSet {
    fn merge(mut parts: Vec<Interval>) -> Self {
        parts.retain(|part| !part.is_empty());
        parts.sort_by(|a, b| a.begin.cmp(&b.begin));
        let mut merged: Vec<Interval> = Vec::new();
        for part in parts {
            match merged.last_mut() {
                Some(last) if last.end.as_ref().is_none_or(|end| part.begin <= *end) => {
                    let longer = match (&last.end, &part.end) {
                        (None, _) | (_, None) => None,
                        (Some(have), Some(more)) => Some(have.max(more).clone()),
                    };
                    last.end = longer;
                }
                _ => merged.push(part),
            }
        }
        Self(merged)
    }

    fn cover(&self, wanted: &Interval) -> bool {
        let after = self.0.partition_point(|interval| interval.begin <= wanted.begin);
        self.0.get(..after).and_then(<[Interval]>::last).is_some_and(|interval| interval.covers(wanted))
    }
}

/// What a user may do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Permissions {
    root: bool,
    read: IntervalSet,
    write: IntervalSet,
    roles: Vec<String>,
}

impl Permissions {
    /// Loads a user's permissions. `None` if the user does not exist.
    pub fn load(view: &dyn View, name: &str) -> Result<Option<Self>> {
        let Some(user) = get::<User>(view, name)? else { return Ok(None) };
        let (mut read, mut write) = (Vec::new(), Vec::new());
        for role in &user.roles {
            for Permission { perm_type, key, range_end } in get::<Role>(view, role)?.unwrap_or_default().key_permission {
                let interval = Interval::of(Span::new(&key, &range_end));
                let kind = Type::try_from(perm_type);
                if matches!(kind, Ok(Type::Read | Type::Readwrite)) {
                    read.push(interval.clone());
                }
                if matches!(kind, Ok(Type::Write | Type::Readwrite)) {
                    write.push(interval);
                }
            }
        }
        let root = user.roles.iter().any(|role| role == ROOT);
        Ok(Some(Self { root, read: IntervalSet::merge(read), write: IntervalSet::merge(write), roles: user.roles }))
    }

    /// Whether the user has the `root` role.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.root
    }

    /// Whether the user has been granted a role.
    #[must_use]
    pub fn has_role(&self, role: &str) -> bool {
        self.roles.iter().any(|granted| granted == role)
    }

    /// Whether all keys of a request's range may be read.
    #[must_use]
    pub fn may_read(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.root || self.read.cover(&Interval::of(Span::new(key, range_end)))
    }

    /// Whether all keys of a request's range may be written.
    #[must_use]
    pub fn may_write(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.root || self.write.cover(&Interval::of(Span::new(key, range_end)))
    }
}

/// Caches users' permissions for one auth revision.
#[derive(Debug, Clone, Default)]
pub struct PermissionCache {
    revision: u64,
    users: HashMap<String, Option<Arc<Permissions>>>,
}

/// All caches are equal, because their content is derived from the rows.
impl PartialEq for PermissionCache {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl PermissionCache {
    /// A user's permissions in `view`, whose auth revision is `revision`.
    pub fn get(&mut self, view: &dyn View, revision: u64, user: &str) -> Result<Option<Arc<Permissions>>> {
        if revision < self.revision {
            return Ok(Permissions::load(view, user)?.map(Arc::new));
        }
        if revision > self.revision || self.users.len() >= MAX_CACHED_USERS {
            self.users.clear();
            self.revision = revision;
        }
        if let Some(permissions) = self.users.get(user) {
            return Ok(permissions.clone());
        }
        let permissions = Permissions::load(view, user)?.map(Arc::new);
        self.users.insert(user.to_owned(), permissions.clone());
        Ok(permissions)
    }
}
