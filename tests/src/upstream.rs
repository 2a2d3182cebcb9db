//! Installs and caches upstream Kubernetes and Helm binaries.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::command::run_within;

/// The timeout of the first installation.
const INSTALL_TIMEOUT: Duration = Duration::from_mins(10);

/// The path of a program that `deploy/upstream` installs. If installation is not possible here, prints why and returns `None`.
///
/// # Panics
/// If the installation fails.
pub async fn upstream(program: &str) -> Option<PathBuf> {
    let output = run_within::<&str>(INSTALL_TIMEOUT, concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/upstream"), &[], &[]).await;
    if output.code == Some(0) && output.out.is_empty() {
        eprintln!("skipped: {}", output.err);
        return None;
    }
    Some(Path::new(output.ok().trim()).join(program))
}
