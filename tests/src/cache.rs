//! The cache for tools that tests install, outside the repository.

use std::path::PathBuf;

/// The cache path for `name`, which may not exist yet.
pub fn cache(name: &str) -> PathBuf {
    let home = || PathBuf::from(std::env::var_os("HOME").unwrap_or_default()).join(".cache");
    std::env::var_os("XDG_CACHE_HOME").map_or_else(home, PathBuf::from).join("tricorn").join(name)
}
