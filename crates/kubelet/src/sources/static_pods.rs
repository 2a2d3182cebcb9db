//! Reads the directory of static pod manifests whenever it changes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use nix::sys::inotify::AddWatchFlags;

use super::checkpoints::hash;
use super::{SEEN_ANNOTATION, Sources, has_same_name, manifest};
use crate::config::KubeletConfig;
use crate::pod::spec;
use crate::volumes::inotify::DirectoryWatcher;

const CHECKPOINTS: &str = "manifests";
const MAX_MANIFEST_BYTES: u64 = 1 << 20;
/// Covers what inotify does not report, such as a change to the target of a link.
const RESCAN_INTERVAL: Duration = Duration::from_secs(20);
/// Editors save a file in several steps, between which it may be missing.
const SETTLE_DELAY: Duration = Duration::from_millis(200);
/// What editors and package managers leave beside a file.
const IGNORED_SUFFIXES: [&str; 12] = ["~", "#", ".swp", ".bak", ".backup", ".old", ".orig", ".rej", ".save", ".tmp", ".rpmnew", ".rpmsave"];

/// What is known of the directory.
#[derive(Debug, Default, Clone)]
struct Manifests {
    /// The pods of each file's last valid version.
    pods: BTreeMap<String, Vec<Pod>>,
    /// The hash of each file's content and what is wrong with it, so that it is parsed only once.
    parsed: BTreeMap<String, (String, Option<String>)>,
    /// The path and the cause of each current problem.
    problems: BTreeSet<(PathBuf, String)>,
}

impl Manifests {
    /// Reads the directory. The pods of a file or directory that cannot be read stay as they are.
    fn scan(&mut self, directory: &Path, node_name: &str) {
        self.problems.clear();
        let names = match manifest_names(directory) {
            Ok(names) => names,
            Err(error) => return self.problems.extend([(directory.to_owned(), error.to_string())]),
        };
        self.pods.retain(|name, _| names.contains(name));
        self.parsed.retain(|name, _| names.contains(name));
        for name in names {
            let path = directory.join(&name);
            let problem = read(&path).map_or_else(|error| Some(error.to_string()), |bytes| self.update(name, &bytes, node_name));
            self.problems.extend(problem.map(|problem| (path, problem)));
        }
    }

    /// Takes a file's content, and returns what is wrong with it.
    fn update(&mut self, name: String, bytes: &[u8], node_name: &str) -> Option<String> {
        let content = hash(bytes);
        if let Some((_, problem)) = self.parsed.get(&name).filter(|(known, _)| *known == content) {
            return problem.clone();
        }
        let parsed = manifest::parse(bytes, node_name).map(|mut pods| {
            for pod in &mut pods {
                match self.pods.values().flatten().find(|known| spec::uid(known) == spec::uid(pod)) {
                    Some(known) => pod.clone_from(known),
                    None => {
                        drop(pod.metadata.annotations.get_or_insert_default().insert(SEEN_ANNOTATION.into(), Timestamp::now().to_string()))
                    }
                }
            }
            self.pods.insert(name.clone(), pods);
        });
        let problem = parsed.err();
        self.parsed.insert(name, (content, problem.clone()));
        problem
    }

    /// The pods to run. Of several with one name, one in `running` wins, so that a copy of a file does not replace the original's pod.
    fn choose(&mut self, directory: &Path, running: &[Arc<Pod>]) -> Vec<Arc<Pod>> {
        let mut all: Vec<(&String, &Pod)> = self.pods.iter().flat_map(|(file, pods)| pods.iter().map(move |pod| (file, pod))).collect();
        all.sort_by_key(|(_, pod)| running.iter().all(|known| spec::uid(known) != spec::uid(pod)));
        let mut chosen: Vec<(&String, &Pod)> = Vec::new();
        for (file, pod) in all {
            match chosen.iter().find(|(_, other)| has_same_name(pod, other)) {
                Some((first, _)) => {
                    self.problems.insert((directory.join(file), format!("pod {} is already defined in {first}", spec::name(pod))));
                }
                None => chosen.push((file, pod)),
            }
        }
        chosen.sort_by_key(|(file, _)| *file);
        chosen.into_iter().map(|(_, pod)| Arc::new(pod.clone())).collect()
    }
}

fn manifest_names(directory: &Path) -> io::Result<BTreeSet<String>> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    let is_ignored =
        |name: &str| name.starts_with('.') || name.contains(".dpkg-") || IGNORED_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
    let files = entries.iter().filter(|entry| !entry.path().is_dir());
    Ok(files.map(|entry| entry.file_name().to_string_lossy().into_owned()).filter(|name| !is_ignored(name)).collect())
}

fn read(path: &Path) -> io::Result<Vec<u8>> {
    // Opening a pipe would block.
    if !path.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Vec::new();
    std::fs::File::open(path)?.take(MAX_MANIFEST_BYTES + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > MAX_MANIFEST_BYTES {
        return Err(io::Error::other(format!("the file is larger than {} MiB", MAX_MANIFEST_BYTES >> 20)));
    }
    Ok(bytes)
}

/// Watches the directory, or else its nearest parent that exists.
fn add_watch(watcher: &DirectoryWatcher, directory: &Path) {
    let entries = AddWatchFlags::IN_CREATE | AddWatchFlags::IN_MOVE | AddWatchFlags::IN_ONLYDIR;
    let contents = AddWatchFlags::IN_CLOSE_WRITE | AddWatchFlags::IN_DELETE | AddWatchFlags::IN_MOVE_SELF;
    // Without a watch, the periodic scan still finds the changes.
    let _ = directory.ancestors().any(|path| watcher.add(path, if path == directory { entries | contents } else { entries }));
}

/// Keeps [`Sources::static_pods`] up to date.
pub(super) async fn watch(config: &KubeletConfig, sources: &Sources) {
    let directory = &config.static_pods_dir;
    let watcher =
        DirectoryWatcher::new().inspect_err(|error| tracing::warn!(%error, "failed to set up inotify; polling for static pods")).ok();
    // A file may be invalid when the kubelet starts, while the pod of its previous version runs.
    let mut known = Manifests { pods: sources.checkpoints.load(CHECKPOINTS).pop().unwrap_or_default(), ..Default::default() };
    let mut running: Vec<Arc<Pod>> = sources.checkpointed_pods().into_values().filter(|pod| super::is_static(pod)).collect();
    loop {
        watcher.iter().for_each(|watcher| add_watch(watcher, directory));
        let (mut scanned, path, node_name) = (known.clone(), directory.clone(), config.node_name.clone());
        let scan = move || {
            scanned.scan(&path, &node_name);
            scanned
        };
        let mut scanned = tokio::task::spawn_blocking(scan).await.unwrap_or_else(|_| known.clone());
        running = scanned.choose(directory, &running);
        for (path, error) in scanned.problems.difference(&known.problems) {
            tracing::warn!(path = %path.display(), error, "failed to load a static pod manifest; pods that already run are left as they are");
        }
        if scanned.pods != known.pods {
            sources.checkpoints.save(CHECKPOINTS, "all", scanned.pods.clone());
        }
        known = scanned;
        sources.static_pods.send_if_modified(|pods| pods.replace(running.clone()).as_ref() != Some(&running));
        match &watcher {
            Some(watcher) => drop(tokio::time::timeout(RESCAN_INTERVAL, watcher.changed()).await),
            None => tokio::time::sleep(RESCAN_INTERVAL).await,
        }
        tokio::time::sleep(SETTLE_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::manifest::tests::WEB;
    use super::*;

    #[test]
    fn a_pod_stays_until_its_file_is_valid_again_or_removed() {
        let root = tempfile::tempdir().unwrap();
        let (mut manifests, mut running) = (Manifests::default(), Vec::new());
        let mut after = |name: &str, content: Option<&str>| {
            let path = root.path().join(name);
            content.map_or_else(|| std::fs::remove_file(&path), |content| std::fs::write(&path, content)).unwrap();
            manifests.scan(root.path(), "w1");
            running = manifests.choose(root.path(), &running);
            let images: Vec<_> = running.iter().filter_map(|pod| pod.spec.as_ref()?.containers[0].image.clone()).collect();
            let problems: Vec<_> = manifests.problems.iter().map(|(path, _)| path.file_name().unwrap().to_str().unwrap()).collect();
            format!("{}; {}", images.join(" "), problems.join(" "))
        };
        let second = &WEB.replace(":1", ":2");
        assert_eq!(after("web.yaml", Some(WEB)), "nginx:1; ");
        for name in [".web.yaml.swp", "web.yaml~", "#web.yaml#", "web.yaml.bak", "web.yaml.dpkg-old"] {
            assert_eq!(after(name, Some(second)), "nginx:1; ", "{name}");
        }
        assert_eq!(after("copy.yaml", Some(second)), "nginx:1; copy.yaml");
        assert_eq!(after("copy.yaml", None), "nginx:1; ");
        for broken in ["", &WEB[..60], &format!("{second}{}", " ".repeat(1 << 20))] {
            assert_eq!(after("web.yaml", Some(broken)), "nginx:1; web.yaml");
        }
        assert_eq!(after("web.yaml", Some(second)), "nginx:2; ");
        assert_eq!(after("web.yaml", None), "; ");
    }

    #[tokio::test]
    async fn a_directory_that_appears_later_is_read_at_once_and_a_restart_keeps_the_pod_of_a_bad_file() {
        let root = tempfile::tempdir().unwrap();
        let config = crate::testing::config(root.path());
        let file = config.static_pods_dir.join("web.yaml");
        let run = async |sources: &Sources, change: &dyn Fn()| {
            let mut pods = sources.static_pods.subscribe();
            let steps = async {
                pods.wait_for(Option::is_some).await.unwrap();
                change();
                pods.wait_for(|pods| pods.iter().flatten().count() == 1).await.unwrap();
            };
            tokio::select! {
                () = watch(&config, sources) => unreachable!(),
                done = tokio::time::timeout(RESCAN_INTERVAL / 2, steps) => done.unwrap(),
            }
            sources.checkpoints.flush();
        };
        let create = || std::fs::create_dir(&config.static_pods_dir).and_then(|()| std::fs::write(&file, WEB)).unwrap();
        run(&Sources::new(&config).unwrap(), &create).await;
        std::fs::write(&file, "kind: [").unwrap();
        run(&Sources::new(&config).unwrap(), &|| ()).await;
    }
}
