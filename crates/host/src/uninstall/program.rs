//! Removes the program itself, in the way in which it was installed.

use std::path::{Component, Path};

use anyhow::{Context, Result};

use super::files;
use crate::systemd::{self, succeed};

/// dpkg's list of the package's files.
const DPKG_LIST: &str = "/var/lib/dpkg/info/tricorn.list";
/// The list that the tarball's `install` writes, below its prefix.
const TARBALL_LIST: &str = "share/tricorn/files";

/// Removes the package or the tarball's files that `program` belongs to. Returns false if it belongs to neither.
pub async fn remove(program: &Path) -> Result<bool> {
    if list_with(Path::new(DPKG_LIST), program).is_some() {
        succeed("dpkg", &["--purge", "tricorn"]).await?;
        return Ok(true);
    }
    let Some(prefix) = program.ancestors().nth(2) else { return Ok(false) };
    let Some(list) = list_with(&prefix.join(TARBALL_LIST), program) else { return Ok(false) };
    let is_inside = |file: &&Path| file.starts_with(prefix) && !file.components().any(|part| part == Component::ParentDir);
    for file in list.lines().map(Path::new).filter(is_inside) {
        files::if_present(std::fs::remove_file(file)).with_context(|| format!("remove {}", file.display()))?;
    }
    ["share/tricorn", "share/doc/tricorn"].into_iter().for_each(|dir| files::remove_if_empty(&prefix.join(dir)));
    if systemd::is_running() {
        systemd::systemctl(&["daemon-reload"]).await?;
    }
    Ok(true)
}

/// The list of paths in `file`, if it has `program`.
fn list_with(file: &Path, program: &Path) -> Option<String> {
    std::fs::read_to_string(file).ok().filter(|list| list.lines().any(|line| Path::new(line) == program))
}
