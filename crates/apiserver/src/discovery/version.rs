//! The version that the server reports.

use serde_json::json;

/// The version of Kubernetes whose API this crate serves.
pub const KUBERNETES_VERSION: &str = "v1.37.0";

/// The Kubernetes version with Tricorn's as build metadata.
pub(crate) fn git_version() -> String {
    format!("{KUBERNETES_VERSION}+tricorn{}", env!("CARGO_PKG_VERSION"))
}

/// The body of `/version`.
pub(crate) fn info() -> serde_json::Value {
    json!({
        "major": "1",
        "minor": "37",
        "emulationMajor": "1",
        "emulationMinor": "37",
        "minCompatibilityMajor": "1",
        "minCompatibilityMinor": "36",
        "gitVersion": git_version(),
        "gitCommit": option_env!("TRICORN_COMMIT").unwrap_or_default(),
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "",
        "compiler": "rustc",
        "platform": format!("{}/{}", std::env::consts::OS, match std::env::consts::ARCH { "x86_64" => "amd64", "aarch64" => "arm64", other => other }),
    })
}
