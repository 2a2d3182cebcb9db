//! The repository's files, read into memory for the checks.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result};

/// The top-level folders that are checked. Others, such as `target`, are not part of the repository.
const FOLDERS: [&str; 8] = [".cargo", ".ci", "crates", "deploy", "docs", "jepsen", "proto", "tests"];

/// The text of every file by its path from the root. Folders and binary files have an empty text.
pub type Tree = BTreeMap<String, String>;

/// Reads the tree below the current directory.
pub fn read() -> Result<Tree> {
    let mut tree = Tree::new();
    add(&mut tree, "")?;
    Ok(tree)
}

/// Adds the contents of `folder`, which is empty for the root.
fn add(tree: &mut Tree, folder: &str) -> Result<()> {
    let directory = if folder.is_empty() { "." } else { folder };
    for entry in fs::read_dir(directory).with_context(|| format!("failed to list {directory}"))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let path = if folder.is_empty() { name } else { format!("{folder}/{name}") };
        if !entry.file_type()?.is_dir() {
            let text = fs::read_to_string(&path).unwrap_or_default();
            tree.insert(path, text);
        } else if !folder.is_empty() || FOLDERS.contains(&path.as_str()) {
            add(tree, &path)?;
            tree.insert(path, String::new());
        }
    }
    Ok(())
}
