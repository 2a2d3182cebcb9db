//! Checks the folders inside crates: imports between a crate's top-level modules point one way, and no folder has too many files.
//!
//! Imports are found in the text, as paths that start with `crate::` or climb to the root with `super::`. Test modules are exempt.

use std::collections::{BTreeMap, BTreeSet};

use crate::tree::Tree;

/// The top-level modules of the large crates, lowest first. A module may import only those before it.
const MODULE_ORDER: &[(&str, &str)] = &[
    (
        "store",
        "error metrics runtime engine wal types config data_dir transport state snapshot watch raft read write lease auth apply
         cluster integrity etcd_compat maintenance handler store",
    ),
    (
        "apiserver",
        "blocking object_meta tasks http audit context handlers storage codec auth allocator egress admission rest resources apiextensions
         aggregator discovery flowcontrol bootstrap metrics filters server",
    ),
    ("etcd-api", "error authn budget transport config services metrics http inspect server"),
    ("controllers", "config framework apps auth autoscaling batch lifecycle network node policy resource storage"),
    ("network", "error readiness kernel testing pods policy load_balancer"),
    (
        "cluster",
        "text_file protocol error skew revocation node_names server_file keys secrets_key tokens backup certificates rotation history vip
         manifests status join routes",
    ),
    ("tricorn", "version units process progress yaml logging admin store agent config_file etcd server commands cli"),
];

const MAX_FILES_PER_FOLDER: usize = 25;
/// One file for each family of kinds, which has no natural subfolders.
const UNLIMITED_FOLDER: &str = "crates/schema/src/kinds";

/// Returns one line for each problem.
pub fn check(tree: &Tree) -> Vec<String> {
    let misordered = MODULE_ORDER.iter().flat_map(|(name, order)| check_order(tree, name, order));
    misordered.chain(oversized_folders(tree)).collect()
}

fn oversized_folders(tree: &Tree) -> Vec<String> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for (folder, _) in tree.keys().filter(|path| path.ends_with(".rs")).filter_map(|path| path.rsplit_once('/')) {
        *counts.entry(folder).or_default() += 1;
    }
    counts.retain(|folder, count| *count > MAX_FILES_PER_FOLDER && *folder != UNLIMITED_FOLDER);
    counts.iter().map(|(folder, count)| format!("{folder} has {count} files, more than {MAX_FILES_PER_FOLDER}: add subfolders")).collect()
}

fn check_order(tree: &Tree, name: &str, order: &str) -> Vec<String> {
    let source = format!("crates/{name}/src/");
    let order: Vec<&str> = order.split_whitespace().collect();
    let rank = |module: &str| order.iter().position(|listed| *listed == module);
    let root = ["lib.rs", "main.rs"].iter().find_map(|file| tree.get(&format!("{source}{file}"))).map_or("", String::as_str);
    let reexports = reexports(root);
    let mut problems = Vec::new();
    for (path, text) in tree {
        let Some(file) = path.strip_prefix(&source).and_then(|file| file.strip_suffix(".rs")) else { continue };
        let segments: Vec<&str> = file.split('/').collect();
        let module = segments[0];
        let is_test = segments.iter().any(|segment| segment.ends_with("tests")) || root.contains(&format!("#[cfg(test)]\nmod {module};"));
        if is_test || ["lib", "main"].contains(&module) {
            continue;
        }
        let Some(own) = rank(module) else {
            problems.push(format!("{path}: add the module {module} to MODULE_ORDER in crates/xtask/src/folders.rs"));
            continue;
        };
        let code = without_tests_and_comments(text);
        let imported: BTreeSet<&str> = root_names(&code, segments.len()).map(|name| reexports.get(name).copied().unwrap_or(name)).collect();
        for other in imported.into_iter().filter(|other| rank(other).is_some_and(|theirs| theirs > own)) {
            problems.push(format!("{path}: {module} may not import {other}, which is above it"));
        }
    }
    problems
}

/// The code before the file's inline test module.
fn without_tests_and_comments(text: &str) -> String {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    code.lines().filter(|line| !line.trim_start().starts_with("//")).flat_map(|line| [line, "\n"]).collect()
}

/// The names that `code` takes from the crate root, in a file that is `depth` modules below it.
fn root_names(code: &str, depth: usize) -> impl Iterator<Item = &str> {
    let prefixes = ["crate::".to_owned(), "super::".repeat(depth)];
    let paths: Vec<&str> =
        prefixes.iter().flat_map(|prefix| code.match_indices(prefix).map(|(at, found)| &code[at + found.len()..])).collect();
    paths.into_iter().flat_map(first_segments)
}

/// The first segment of the path at the start of `text`, or of each path in a `{…}` group.
fn first_segments(text: &str) -> Vec<&str> {
    let mut starts = Vec::new();
    let mut depth = 0;
    for (at, letter) in text.char_indices() {
        depth += i32::from(letter == '{') - i32::from(letter == '}');
        match letter {
            _ if depth == 0 => break,
            '{' | ',' if depth == 1 => starts.push(text[at + 1..].trim_start()),
            _ => {}
        }
    }
    starts.into_iter().chain([text]).filter_map(|path| path.split(is_separator).next()).filter(|name| !name.is_empty()).collect()
}

/// The module that each name comes from which the crate root imports or re-exports.
fn reexports(root: &str) -> BTreeMap<&str, &str> {
    let statements = root.split("use ").skip(1).filter_map(|rest| rest.split(';').next()?.trim_start_matches("crate::").split_once("::"));
    let names = statements.flat_map(|(module, rest)| rest.split([',', '{']).filter_map(last_segment).map(move |name| (name, module)));
    names.filter(|(name, _)| !root.contains(&format!("mod {name};"))).collect()
}

fn last_segment(path: &str) -> Option<&str> {
    path.rsplit(is_separator).find(|segment| !segment.is_empty())
}

fn is_separator(letter: char) -> bool {
    !letter.is_alphanumeric() && letter != '_'
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(file: &str, text: &str) -> Vec<String> {
        let root = "mod low;\nmod high;\n#[cfg(test)]\nmod fixtures;\npub use high::{Store, inner::Status};\npub use low::Error;\n";
        let tree = [("lib.rs", root), (file, text)].map(|(file, text)| (format!("crates/a/src/{file}"), text.to_owned())).into();
        check_order(&tree, "a", "low high")
    }

    #[test]
    fn an_import_that_points_up_is_reported_however_it_is_written() {
        for (file, text) in [
            ("low.rs", "use crate::high::Thing;"),
            ("low.rs", "use crate::{Error, low::{a, b},\n    high::Thing};"),
            ("low.rs", "fn f() -> crate::Status {}"),
            ("low.rs", "use super::high;"),
            ("low/deep.rs", "use super::super::Store;"),
        ] {
            assert_eq!(problems(file, text), [format!("crates/a/src/{file}: low may not import high, which is above it")], "{text}");
        }
    }

    #[test]
    fn imports_that_point_down_or_are_in_tests_pass() {
        for (file, text) in [
            ("high.rs", "use crate::{Error, low::Thing};"),
            ("low/deep.rs", "use super::high; use crate::low::{high, x};"),
            ("low.rs", "/// See [`crate::high`].\n#[cfg(test)]\nmod tests {\n    use crate::Store;\n}"),
            ("low/tests.rs", "use crate::Store;"),
            ("fixtures.rs", "use crate::Store;"),
        ] {
            assert_eq!(problems(file, text), [""; 0], "{text}");
        }
    }

    #[test]
    fn an_unlisted_module_is_reported() {
        assert_eq!(problems("new.rs", "").len(), 1);
    }

    #[test]
    fn a_folder_with_too_many_files_is_reported() {
        let tree = |count| (0..count).map(|n| (format!("crates/a/src/f{n}.rs"), String::new())).collect();
        assert!(oversized_folders(&tree(25)).is_empty());
        assert_eq!(oversized_folders(&tree(26)), ["crates/a/src has 26 files, more than 25: add subfolders"]);
    }
}
