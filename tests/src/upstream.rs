//! Installs and caches the programs that run beside Tricorn: Kubernetes, Helm, Traefik, SeaweedFS and the last release.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::command::run_within;

/// The timeout of the first installation, which may be a build.
const INSTALL_TIMEOUT: Duration = Duration::from_mins(45);

/// The path of a program that `deploy/upstream` installs. If installation is not possible here, prints why and returns `None`.
/// The variable `KUBERNETES_BIN` names a folder to take Kubernetes' own programs from instead.
///
/// # Panics
/// If the installation fails.
pub async fn upstream(program: &str) -> Option<PathBuf> {
    match std::env::var_os("KUBERNETES_BIN").filter(|dir| !dir.is_empty() && program.starts_with("kube")) {
        Some(dir) => Some(Path::new(&dir).join(program)),
        None => install("upstream", &[], program).await,
    }
}

/// The path of Traefik, as [`upstream`] gives that of other programs.
pub async fn traefik() -> Option<PathBuf> {
    install("conda", &["traefik=3.7.1"], "traefik").await
}

/// The path of SeaweedFS, an S3 service, in the same way.
pub async fn seaweedfs() -> Option<PathBuf> {
    install("conda", &["seaweedfs=4.18"], "weed").await
}

/// The path of the last release's binary, which is built on first use.
pub async fn released() -> Option<PathBuf> {
    install("released", &[], "tricorn").await
}

/// Runs a script of `deploy/`, which prints the folder that holds `program`.
async fn install(script: &str, arguments: &[&str], program: &str) -> Option<PathBuf> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(script);
    let output = run_within(INSTALL_TIMEOUT, script, arguments, &[]).await;
    if output.code == Some(0) && output.out.is_empty() {
        eprintln!("skipped: {}", output.err);
        return None;
    }
    Some(Path::new(output.ok().trim()).join(program))
}
