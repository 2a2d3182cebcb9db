//! Disk images for power failure tests.

/// Whether this machine can mount disk images. Prints why the test is skipped if not.
#[allow(clippy::print_stderr)]
pub(crate) fn can_mount() -> bool {
    tricorn_testbed::Disk::unavailable().inspect(|why| eprintln!("skipped: {why}")).is_none()
}
