//! Controllers of the `policy` group.

use crate::framework::Manager;

/// Registers this group's controllers.
pub(crate) fn register(_manager: &mut Manager) {}
