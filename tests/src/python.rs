//! Installs and caches the Python client libraries.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cache::cache;
use crate::command::{run, run_within};

/// The timeout of the first installation.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);

/// A Python interpreter that can import `module`, after installing `packages` if needed.
///
/// # Panics
/// If the installation fails.
pub async fn python(module: &str, packages: &[&str]) -> PathBuf {
    let venv = cache(&format!("python-{module}"));
    let program = venv.join("bin/python");
    if !program.is_file() || run(&program, &["-c", &format!("import {module}")], &[]).await.code != Some(0) {
        run_within(INSTALL_TIMEOUT, "python3", &[Path::new("-m"), Path::new("venv"), Path::new("--clear"), &venv], &[]).await.ok();
        let pip = [&["-m", "pip", "install", "--quiet"], packages].concat();
        run_within(INSTALL_TIMEOUT, &program, &pip, &[]).await.ok();
    }
    program
}
