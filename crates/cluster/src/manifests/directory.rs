//! Reads the directory of manifests, and notices changes in it.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, ensure};
use jiff::Timestamp;
use nix::sys::inotify::{AddWatchFlags, InitFlags, Inotify};
use tokio::io::unix::AsyncFd;
use tokio::time::Instant;

use super::document::{self, Document};

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const MAX_FILE_BYTES: u64 = 64 << 20;
/// Also ends a cycle of links.
const MAX_DEPTH: usize = 4;

/// An object, and the file that it is in.
#[derive(Debug)]
pub(super) struct Manifest {
    pub document: Document,
    pub digest: String,
    pub file: PathBuf,
    pub modified: String,
}

/// The files, each with what shows a change (inode, size, change time), and what could not be listed.
#[derive(Default, PartialEq)]
struct Listing {
    files: BTreeSet<(PathBuf, (u64, u64, i64, i64))>,
    errors: BTreeSet<(PathBuf, String)>,
}

pub(super) struct Directory {
    path: PathBuf,
    /// `None` if the host's limit on inotify instances is reached.
    watcher: Option<(Arc<Inotify>, AsyncFd<OwnedFd>)>,
    listing: Arc<Listing>,
    scanned: Instant,
}

impl Directory {
    /// Creates the directory if it is missing. Only its owner may write it, since its files are applied with every permission.
    pub fn new(path: &Path) -> Self {
        if let Err(error) = DirBuilder::new().recursive(true).mode(0o700).create(path) {
            tracing::warn!(path = %path.display(), %error, "failed to create the directory of manifests");
        }
        let watcher = watcher().inspect_err(|error| tracing::warn!(%error, "failed to watch the manifests; changes are noticed later"));
        Self { path: path.to_owned(), watcher: watcher.ok(), listing: Arc::default(), scanned: Instant::now() }
    }

    /// When [`Self::scan`] last ran.
    pub fn scanned(&self) -> Instant {
        self.scanned
    }

    /// Waits until a file may have changed since the last scan.
    pub async fn changed(&self) {
        if let Some((inotify, readiness)) = &self.watcher
            && let Ok(mut ready) = readiness.readable().await
        {
            while inotify.read_events().is_ok() {}
            return ready.clear_ready();
        }
        std::future::pending().await
    }

    /// All objects in the order to apply them, if a file has changed. A bad file is logged and left out.
    pub async fn scan(&mut self) -> Option<Vec<Manifest>> {
        self.scanned = Instant::now();
        let (path, known, inotify) = (self.path.clone(), self.listing.clone(), self.watcher.as_ref().map(|(inotify, _)| inotify.clone()));
        let scanning = tokio::task::spawn_blocking(move || {
            let mut listing = Listing::default();
            listing.add_directory(&path, inotify.as_deref(), MAX_DEPTH);
            (listing != *known).then(|| (listing.read(), listing))
        });
        let (manifests, listing) = scanning.await.ok()??;
        self.listing = Arc::new(listing);
        Some(manifests)
    }
}

fn watcher() -> io::Result<(Arc<Inotify>, AsyncFd<OwnedFd>)> {
    let inotify = Inotify::init(InitFlags::IN_NONBLOCK | InitFlags::IN_CLOEXEC)?;
    let descriptor = inotify.as_fd().try_clone_to_owned()?;
    // SAFETY: an `OwnedFd` keeps its descriptor open until it is dropped, and only the `AsyncFd` can drop it.
    Ok((Arc::new(inotify), unsafe { AsyncFd::register(descriptor) }?))
}

impl Listing {
    fn add_directory(&mut self, dir: &Path, inotify: Option<&Inotify>, depth: usize) {
        let events = AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_MOVE | AddWatchFlags::IN_ATTRIB;
        // Without the watch, the periodic scan still finds changes.
        let _ = inotify.map(|inotify| inotify.add_watch(dir, events | AddWatchFlags::IN_CREATE | AddWatchFlags::IN_DELETE));
        match fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Ok(entries) => {
                let visible = entries.iter().filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
                visible.for_each(|entry| self.add_entry(entry.path(), inotify, depth));
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => drop(self.errors.insert((dir.to_owned(), error.to_string()))),
        }
    }

    fn add_entry(&mut self, path: PathBuf, inotify: Option<&Inotify>, depth: usize) {
        let is_manifest = path.extension().is_some_and(|found| EXTENSIONS.iter().any(|extension| found.eq_ignore_ascii_case(extension)));
        let problem = match fs::metadata(&path) {
            Ok(found) if found.is_dir() && depth > 0 => return self.add_directory(&path, inotify, depth - 1),
            Ok(found) if found.is_dir() => format!("it is more than {MAX_DEPTH} directories deep"),
            _ if !is_manifest => return,
            Ok(found) if found.is_file() => {
                self.files.insert((path, (found.ino(), found.size(), found.ctime(), found.ctime_nsec())));
                return;
            }
            Ok(_) => "it is not a regular file".to_owned(),
            Err(error) => error.to_string(),
        };
        self.errors.insert((path, problem));
    }

    fn read(&self) -> Vec<Manifest> {
        let skip =
            |path: &Path, error: &str| tracing::error!(file = %path.display(), error, "failed to read a manifest; skipping the file");
        self.errors.iter().for_each(|(path, error)| skip(path, error));
        let files = self.files.iter().filter_map(|(path, _)| read_file(path).inspect_err(|error| skip(path, &format!("{error:#}"))).ok());
        let mut manifests: Vec<Manifest> = files.flatten().collect();
        manifests.sort_by_key(|manifest| !["Namespace", "CustomResourceDefinition"].contains(&manifest.document.kind.kind.as_str()));
        manifests
    }
}

fn read_file(path: &Path) -> Result<Vec<Manifest>> {
    let before = fs::metadata(path)?;
    ensure!(before.size() <= MAX_FILE_BYTES, "it is larger than {} MiB", MAX_FILE_BYTES >> 20);
    let modified = format!("{:.9}", Timestamp::try_from(before.modified()?)?);
    let manifest = |document: Document| {
        let digest = tricorn_pki::sha256_hex(document.json.as_bytes());
        Manifest { document, digest, file: path.to_owned(), modified: modified.clone() }
    };
    Ok(document::parse(&fs::read_to_string(path)?)?.into_iter().map(manifest).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn good_files_are_read_in_order_and_only_when_something_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let write = |file: &str, kind: &str, name: &str| {
            fs::write(dir.path().join(file), format!("{{apiVersion: v1, kind: {kind}, metadata: {{name: {name}}}}}")).unwrap();
        };
        let mut directory = Directory::new(dir.path());
        assert!(directory.scan().await.is_none());
        fs::create_dir(dir.path().join("c")).unwrap();
        for (file, kind, name) in [
            ("b.yml", "Pod", "b"),
            ("a.YAML", "Pod", "a"),
            ("c/c.json", "Namespace", "c"),
            ("bad.yaml", "[", "x"),
            (".hidden.yaml", "Pod", "x"),
            ("a.yaml.bak", "Pod", "x"),
        ] {
            write(file, kind, name);
        }
        directory.changed().await;
        let names: String = directory.scan().await.unwrap().iter().map(|manifest| manifest.document.name.as_str()).collect();
        assert_eq!(names, "cab");
        assert!(directory.scan().await.is_none());
        fs::remove_file(dir.path().join("c/c.json")).unwrap();
        directory.changed().await;
        assert_eq!(directory.scan().await.unwrap().len(), 2);
    }
}
