//! containerd's cache of CNI results.

/// Where containerd caches the CNI result of each sandbox.
const RESULTS_DIR: &str = "/var/lib/cni/results";

/// Removes cached CNI results that a power loss has corrupted. containerd can stop a sandbox without a result, but not one with a corrupt
/// result. Call this before containerd starts.
pub fn remove_corrupt_results() {
    let ours = std::fs::read_dir(RESULTS_DIR)
        .into_iter()
        .flatten()
        .flatten()
        .filter(|file| file.file_name().as_encoded_bytes().starts_with(b"tricorn-"));
    for path in ours.map(|file| file.path()) {
        let is_corrupt = std::fs::read(&path).is_ok_and(|text| serde_json::from_slice::<serde_json::Value>(&text).is_err());
        if is_corrupt && let Err(error) = std::fs::remove_file(&path) {
            tracing::warn!(path = %path.display(), %error, "failed to remove a corrupt CNI result");
        }
    }
}
