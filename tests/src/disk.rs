//! Disks that can lose their power.

/// Whether this machine has what they take; says so if not.
#[allow(clippy::print_stderr)]
pub(crate) fn can_mount() -> bool {
    tricorn_testbed::Disk::unavailable().inspect(|why| eprintln!("skipped: {why}")).is_none()
}
