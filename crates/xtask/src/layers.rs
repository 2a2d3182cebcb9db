//! Checks the dependencies between crates against the layers of `ARCHITECTURE.md`.

use std::process::Command;

use anyhow::{Context, bail};
use serde::Deserialize;

/// The layers, lowest first. A crate may depend on lower layers, and on its own layer only as `SAME_LAYER` allows.
const LAYERS: &[(&str, &[&str])] = &[
    ("foundation", &["meta", "proto", "pki", "net", "metrics"]),
    ("pure", &["mvcc", "cel", "schema", "patch", "authz"]),
    (
        "components",
        &["store", "store-rocksdb", "registry", "admission", "controllers", "scheduler", "kubelet", "network", "proxy", "dns", "client"],
    ),
    ("servers", &["etcd-api", "apiserver", "cluster", "host"]),
    ("development", &["testbed", "sim", "bench", "xtask"]),
    ("binary", &["tricorn"]),
    ("tests", &["e2e", "jepsen", "fuzz"]),
];

/// The dependencies that are allowed within a layer.
const SAME_LAYER: &[(&str, &str)] = &[
    ("schema", "cel"),
    ("patch", "schema"),
    ("store-rocksdb", "store"),
    ("registry", "store"),
    ("controllers", "client"),
    ("scheduler", "client"),
    ("kubelet", "client"),
    ("network", "client"),
    ("proxy", "client"),
    ("proxy", "network"),
    ("dns", "client"),
    ("cluster", "apiserver"),
];

/// Crates that reach the cluster only through the Kubernetes API, and so may not depend on `SERVER_INTERNALS`.
const API_CLIENTS: &[&str] = &["controllers", "scheduler", "kubelet", "network", "proxy", "dns", "client"];
const SERVER_INTERNALS: &[&str] = &["registry", "store", "mvcc", "admission"];

/// Libraries that only the listed crates may depend on.
const RESTRICTED_LIBRARIES: &[(&str, &[&str])] = &[
    ("openraft", &["store"]),
    ("rocksdb", &["store-rocksdb"]),
    ("librocksdb-sys", &["store-rocksdb"]),
    ("containerd-client", &["kubelet"]),
];

/// Crates without a runtime, sockets or randomness, which therefore may not depend on `IMPURE_LIBRARIES`.
const PURE: &[&str] = &["meta", "proto", "pki", "mvcc", "cel", "schema", "patch", "authz"];
const IMPURE_LIBRARIES: &[&str] =
    &["tokio", "hyper", "tokio-stream", "futures", "reqwest", "rand", "nix", "libc", "tempfile", "tricorn-net"];
/// `pki` generates keys and secrets. It still takes the time as an argument.
const IMPURE_EXCEPTION: (&str, &str) = ("pki", "rand");

/// The store's feature that compiles in the planted bugs. Only the simulation may enable it.
const PLANTED_BUGS: &str = "mutations";

/// The part of `cargo metadata` that the check reads.
#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// `dev` or `build`; absent for a normal dependency.
    kind: Option<String>,
    #[serde(default)]
    features: Vec<String>,
}

/// Reads the workspace graph with `cargo metadata` and returns one line for each violation.
pub fn check() -> anyhow::Result<Vec<String>> {
    let output = Command::new("cargo")
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .output()
        .context("failed to run cargo metadata")?;
    if !output.status.success() {
        bail!("cargo metadata failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    }
    let metadata: Metadata = serde_json::from_slice(&output.stdout).context("failed to parse the output of cargo metadata")?;
    // The workspace hack has no code, and depends on every library on purpose.
    Ok(metadata.packages.iter().filter(|package| package.name != "workspace-hack").flat_map(violations).collect())
}

fn violations(package: &Package) -> Vec<String> {
    let name = package.name.strip_prefix("tricorn-").unwrap_or(&package.name);
    let Some(layer) = layer_of(name) else {
        return vec![format!("{name} is in no layer: add it to crates/xtask/src/layers.rs and to ARCHITECTURE.md")];
    };
    let mut problems = Vec::new();
    for dependency in &package.dependencies {
        let enables_bugs = dependency.name == "tricorn-store" && dependency.features.iter().any(|feature| feature == PLANTED_BUGS);
        if name != "sim" && (enables_bugs || dependency.name == "tricorn-sim") {
            problems.push(format!("{name} enables the store's feature {PLANTED_BUGS} through {}; only sim may", dependency.name));
        }
    }
    for dependency in package.dependencies.iter().filter(|dependency| dependency.kind.is_none()) {
        let library = dependency.name.as_str();
        if let Some((_, users)) = RESTRICTED_LIBRARIES.iter().find(|(restricted, _)| *restricted == library)
            && !users.contains(&name)
        {
            problems.push(format!("{name} depends on {library}, which only {} may use", users.join(" and ")));
        }
        if PURE.contains(&name) && IMPURE_LIBRARIES.contains(&library) && (name, library) != IMPURE_EXCEPTION {
            problems.push(format!("{name} is pure and may not depend on {library}"));
        }
        let Some(other) = library.strip_prefix("tricorn-") else { continue };
        if !layer_of(other).is_some_and(|theirs| theirs < layer) && !SAME_LAYER.contains(&(name, other)) {
            problems.push(format!("{name} may not depend on {other}, which is not in a lower layer"));
        }
        if API_CLIENTS.contains(&name) && SERVER_INTERNALS.contains(&other) {
            problems.push(format!("{name} must reach the cluster through client, not through {other}"));
        }
    }
    problems
}

/// The index of a crate's layer in `LAYERS`.
fn layer_of(name: &str) -> Option<usize> {
    LAYERS.iter().position(|(_, crates)| crates.contains(&name))
}

#[cfg(test)]
mod tests {
    use super::{Dependency, Package, violations};

    fn problems(name: &str, dependencies: &[&str]) -> Vec<String> {
        violations(&Package {
            name: format!("tricorn-{name}"),
            dependencies: dependencies.iter().map(|d| Dependency { name: (*d).into(), kind: None, features: Vec::new() }).collect(),
        })
    }

    #[test]
    fn only_dependencies_that_point_up_are_reported() {
        assert!(problems("store", &["tricorn-mvcc", "openraft", "tokio"]).is_empty());
        assert!(problems("patch", &["tricorn-schema"]).is_empty());
        assert_eq!(problems("mvcc", &["tricorn-store"]), ["mvcc may not depend on store, which is not in a lower layer"]);
        assert_eq!(problems("schema", &["tricorn-patch"]).len(), 1);
    }

    #[test]
    fn restricted_libraries_stay_in_their_crates() {
        assert_eq!(problems("registry", &["rocksdb"]), ["registry depends on rocksdb, which only store-rocksdb may use"]);
        assert_eq!(problems("mvcc", &["tokio"]), ["mvcc is pure and may not depend on tokio"]);
        assert_eq!(problems("controllers", &["tricorn-store"]).len(), 2);
    }
}
