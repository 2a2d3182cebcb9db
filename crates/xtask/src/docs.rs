//! Checks the Markdown files: the links, paths and names in them exist, and the architecture page names every crate.

use crate::tree::Tree;

/// A code span with one of these extensions is taken for a path in the repository.
const SOURCE_EXTENSIONS: [&str; 4] = ["md", "proto", "rs", "toml"];
const ARCHITECTURE: &str = "ARCHITECTURE.md";

/// Returns one line for each problem.
pub fn check(tree: &Tree) -> Vec<String> {
    let mut problems = missing_crates(tree);
    for (page, text) in tree.iter().filter(|(path, _)| path.ends_with(".md")) {
        check_page(tree, page, text, &mut problems);
    }
    problems
}

/// Crates that the architecture page does not name.
fn missing_crates(tree: &Tree) -> Vec<String> {
    let map = tree.get(ARCHITECTURE).map(String::as_str).unwrap_or_default();
    let crates = tree.keys().filter_map(|path| path.strip_prefix("crates/")).filter(|name| !name.contains('/'));
    crates.filter(|name| !map.contains(&format!("`{name}`"))).map(|name| format!("{ARCHITECTURE}: the crate {name} is missing")).collect()
}

/// Reports broken links, missing paths, and names that are not in the file where the page says they are.
fn check_page(tree: &Tree, page: &str, text: &str, problems: &mut Vec<String>) {
    // Fenced blocks hold diagrams and commands, which are not checked.
    let prose: String = text.split("```").step_by(2).collect();
    for link in prose.split("](").skip(1).filter_map(|rest| rest.split([')', '#']).next()) {
        if !link.is_empty() && !link.contains(':') && !tree.contains_key(&resolve_link(page, link)) {
            problems.push(format!("{page}: the link {link} is broken"));
        }
    }
    for paragraph in prose.split("\n\n") {
        // Odd pieces are code spans.
        let pieces: Vec<&str> = paragraph.split('`').collect();
        for path in pieces.iter().skip(1).step_by(2).filter(|code| is_repository_path(tree, code)) {
            if matching_files(tree, path).is_empty() {
                problems.push(format!("{page}: there is no {path}"));
            }
        }
        for window in pieces.windows(3).skip(1).step_by(2) {
            let &[name, between, path] = window else { continue };
            if between.trim() == "in" && is_name(name) && is_repository_path(tree, path) && lacks(&matching_files(tree, path), name) {
                problems.push(format!("{page}: {name} is not in {path}"));
            }
        }
    }
}

/// Resolves a relative link to a path from the root.
fn resolve_link(page: &str, link: &str) -> String {
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in link.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    parts.join("/")
}

/// Whether a code span looks like a path in the repository.
fn is_repository_path(tree: &Tree, code: &str) -> bool {
    let is_path = code.chars().all(|letter| letter.is_ascii_alphanumeric() || "_-./*".contains(letter));
    let is_source = code.rsplit_once('.').is_some_and(|(name, kind)| !name.is_empty() && SOURCE_EXTENSIONS.contains(&kind));
    let is_known = |folder: &str| tree.contains_key(folder) || tree.contains_key(&format!("crates/{folder}"));
    // A data directory has a folder of the same name as the crate.
    let is_key_file = code.strip_prefix("pki/").is_some_and(|name| !name.contains('/'));
    is_path && !is_key_file && (is_source || code.split_once('/').is_some_and(|(first, _)| is_known(first)))
}

/// The texts of all files whose path ends with `path`, since documents omit leading folders.
fn matching_files<'t>(tree: &'t Tree, path: &str) -> Vec<&'t str> {
    let matches = |known: &str| {
        let mut known = known.rsplit('/');
        path.trim_end_matches('/').rsplit('/').all(|part| known.next().is_some_and(|there| part == "*" || part == there))
    };
    tree.iter().filter(|(known, _)| matches(known)).map(|(_, text)| text.as_str()).collect()
}

fn is_name(code: &str) -> bool {
    !code.is_empty() && code.chars().all(in_name)
}

fn in_name(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_'
}

/// Whether there are files and none contains the identifier `name`. Folders are ignored.
fn lacks(texts: &[&str], name: &str) -> bool {
    let has = |text: &str| text.split(|letter: char| !in_name(letter)).any(|word| word == name);
    let files: Vec<&&str> = texts.iter().filter(|text| !text.is_empty()).collect();
    !files.is_empty() && !files.iter().any(|text| has(text))
}

#[cfg(test)]
mod tests {
    use super::{Tree, check_page, missing_crates};

    fn tree() -> Tree {
        let files = [
            ("ARCHITECTURE.md", "`store`"),
            ("crates", ""),
            ("crates/store", ""),
            ("crates/store/src", ""),
            ("crates/store/src/log.rs", "fn write_all() {}"),
            ("docs", ""),
            ("docs/limits.md", "Nothing."),
        ];
        files.map(|(path, text)| (path.to_owned(), text.to_owned())).into()
    }

    #[test]
    fn only_missing_paths_links_and_names_are_reported() {
        let cases: [(&str, &[&str]); 8] = [
            ("`crates/store/src/log.rs`, `store/src/log.rs`, `log.rs`, `crates/store/`, `store/*/log.rs`", &[]),
            ("[a](limits.md), [b](../ARCHITECTURE.md#crates), [c](#here), [d](https://example.org/none.md)", &[]),
            ("`/var/lib/tricorn`, `apps/v1`, `target/release/tricorn`, `cat log.md`, `.proto`", &[]),
            ("One\n```\n`gone.rs` [a](gone.md)\n```\nand `write_all` in\n`store/src/log.rs`, `any` in `store/src`", &[]),
            ("`store/src/gone.rs` and\n`gone.rs`", &["there is no store/src/gone.rs", "there is no gone.rs"]),
            ("`store/tables`", &["there is no store/tables"]),
            ("[a](gone.md)", &["the link gone.md is broken"]),
            ("`write` in `store/src/log.rs`", &["write is not in store/src/log.rs"]),
        ];
        for (text, expected) in cases {
            let mut problems = Vec::new();
            check_page(&tree(), "docs/page.md", text, &mut problems);
            let expected: Vec<String> = expected.iter().map(|what| format!("docs/page.md: {what}")).collect();
            assert_eq!(problems, expected, "{text}");
        }
    }

    #[test]
    fn a_crate_missing_from_the_architecture_page_is_reported() {
        let mut tree = tree();
        assert!(missing_crates(&tree).is_empty());
        tree.insert("crates/cellar".to_owned(), String::new());
        assert_eq!(missing_crates(&tree), ["ARCHITECTURE.md: the crate cellar is missing"]);
    }
}
