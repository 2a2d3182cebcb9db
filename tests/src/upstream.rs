//! Programs of Kubernetes and Helm themselves, kept for later runs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::command::run_within;

/// Installing takes a while, the first time.
const INSTALL: Duration = Duration::from_mins(10);

/// One of the programs that `deploy/upstream` installs. Where it has no means to, that is printed, and the test is to be skipped.
///
/// # Panics
/// When installing fails.
pub async fn upstream(program: &str) -> Option<PathBuf> {
    let ran = run_within::<&str>(INSTALL, concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/upstream"), &[], &[]).await;
    if ran.code == Some(0) && ran.out.is_empty() {
        eprintln!("skipped: {}", ran.err);
        return None;
    }
    Some(Path::new(ran.ok().trim()).join(program))
}
