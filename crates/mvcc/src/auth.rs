//! etcd's role-based access control: users, roles and permissions.
//!
//! [`Access`] holds one caller's permissions at one point in time. A command is checked when it is applied, and a read against the view
//! that serves it. Passwords arrive hashed and token secrets arrive in the command, so nothing here needs randomness or a clock.

mod access;
mod change;
mod permissions;
mod read;
pub(crate) mod rows;

pub use access::Access;
pub(crate) use change::run;
pub use change::{TokenChange, is_valid_permission};
pub use permissions::{PermissionCache, Permissions};
pub use rows::AuthState;
