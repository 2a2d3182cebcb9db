//! The two builds that a rolling upgrade switches between.

use anyhow::{Context, Result, bail};
use std::fmt;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

/// Two builds.
#[derive(Debug)]
pub struct Builds {
    /// The build that members start with.
    pub first: PathBuf,
    /// What they are upgraded to.
    pub second: PathBuf,
    same: bool,
    one_way: AtomicBool,
}

impl Builds {
    /// `second` may be a copy of `first`, but not the same file.
    pub fn new(first: &Path, second: &Path) -> Result<Self> {
        let find = |path: &Path| path.canonicalize().with_context(|| format!("find {}", path.display()));
        let (first, second) = (find(first)?, find(second)?);
        if first == second {
            bail!("{} cannot be upgraded to itself: give another build, or a copy", first.display());
        }
        let same = same(&first, &second).with_context(|| format!("compare {} with {}", first.display(), second.display()))?;
        Ok(Self { first, second, same, one_way: AtomicBool::new(false) })
    }

    /// Stops further downgrades, because the first build rejected the second one's data.
    pub fn disable_downgrade(&self) {
        self.one_way.store(true, Ordering::Relaxed);
    }

    /// The build to switch to next, given the builds that members run now.
    pub fn next(&self, running: &[PathBuf]) -> &Path {
        let upgraded = running.iter().all(|build| *build == self.second);
        if upgraded && !self.one_way.load(Ordering::Relaxed) { &self.first } else { &self.second }
    }
}

impl fmt::Display for Builds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = if self.same { "a copy of the same build" } else { "another build" };
        write!(f, "{what} at {}", self.second.display())
    }
}

/// Whether two files have the same contents.
fn same(first: &Path, second: &Path) -> std::io::Result<bool> {
    let open = |path: &Path| std::fs::File::open(path).map(BufReader::new);
    let (mut first, mut second) = (open(first)?, open(second)?);
    loop {
        let (a, b) = (first.fill_buf()?, second.fill_buf()?);
        let common = a.len().min(b.len());
        if common == 0 || a[..common] != b[..common] {
            return Ok(a.is_empty() && b.is_empty());
        }
        first.consume(common);
        second.consume(common);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    fn builds(first: &[u8], second: &[u8]) -> (tempfile::TempDir, Result<Builds>) {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, content: &[u8]| {
            std::fs::write(dir.path().join(name), content).unwrap();
            dir.path().join(name)
        };
        let builds = Builds::new(&write("first", first), &write("second", second));
        (dir, builds)
    }

    #[test]
    fn copy_is_distinguished_from_a_different_build() {
        let long = vec![7; 100_000];
        for (first, second, words) in [
            (&long[..], &long[..], "a copy of the same build at"),
            (&long, &long[1..], "another build at"),
            (b"", b"x", "another build at"),
        ] {
            let (_dir, builds) = builds(first, second);
            assert!(builds.unwrap().to_string().starts_with(words));
        }
        let (dir, _) = builds(b"1", b"2");
        let first = dir.path().join("first");
        assert!(Builds::new(&first, &first).is_err());
        assert!(Builds::new(&first, &dir.path().join("none")).is_err());
    }

    #[test]
    fn builds_alternate_until_a_downgrade_is_rejected() {
        let (_dir, builds) = builds(b"1", b"2");
        let builds = builds.unwrap();
        let (first, second) = (builds.first.clone(), builds.second.clone());
        assert_eq!(builds.next(&[first.clone(), first.clone()]), second);
        assert_eq!(builds.next(&[second.clone(), first.clone()]), second);
        assert_eq!(builds.next(&[second.clone(), second.clone()]), first);
        builds.disable_downgrade();
        assert_eq!(builds.next(&[second.clone(), second.clone()]), second);
    }
}
