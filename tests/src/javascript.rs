//! Installs and caches the Node.js client libraries.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cache::cache;
use crate::command::run_within;

/// The timeout of the first installation.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(300);
/// Pins the installed versions.
const LOCK: &str = "package-lock.json";

/// Copies `javascript/NAME/main.js` next to its installed packages, and returns the path to run with `node`.
///
/// # Panics
/// If the installation fails.
pub async fn javascript(name: &str) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("javascript").join(name);
    // Node resolves packages relative to the importing script.
    let home = cache(&format!("javascript-{name}"));
    std::fs::create_dir_all(&home).expect("a folder for packages");
    let copy =
        |file: &str, to: &str| std::fs::copy(source.join(file), home.join(to)).unwrap_or_else(|error| panic!("copy {file}: {error}"));
    let read = |path: PathBuf| std::fs::read(path).ok();
    let installed = "installed.json";
    if read(home.join(installed)) != read(source.join(LOCK)) {
        copy("package.json", "package.json");
        copy(LOCK, LOCK);
        let npm = ["ci", "--engine-strict", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix"].map(Path::new);
        run_within(INSTALL_TIMEOUT, "npm", &[&npm[..], &[home.as_path()]].concat(), &[]).await.ok();
        copy(LOCK, installed);
    }
    copy("main.js", "main.js");
    home.join("main.js")
}
