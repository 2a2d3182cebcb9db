//! The disk space and inodes that pods use: writable layers, logs and volumes.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use k8s_openapi::api::core::v1::{Pod, Volume};
use k8s_openapi::jiff::Timestamp;
use procfs_core::process::MountInfo;
use tokio::sync::{OnceCell, Semaphore};
use tricorn_proto::cri;

use super::cache::Cache;
pub use super::cache::Freshness;
use crate::context::Context;
use crate::pod::observed::Observed;
use crate::pod::{container, spec};
use crate::volumes::{self, VolumeUsage};

/// How many pods are measured at once.
const CONCURRENT_PODS: usize = 4;

/// The mount table, read when the first of several pods needs it.
type Mounts = Arc<LazyLock<String>>;

/// The cached measurements.
#[derive(Debug, Default)]
pub(super) struct Disks {
    local: Cache<LocalUsage>,
    external: Cache<ExternalUsage>,
    runtime_directories: OnceCell<RuntimeDirectories>,
}

impl Disks {
    pub fn retain(&self, uids: &HashSet<String>) {
        self.local.retain(uids);
        self.external.retain(uids);
    }
}

/// What some files use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Used {
    /// Disk space.
    pub bytes: u64,
    /// Inodes.
    pub inodes: u64,
}

impl std::iter::Sum for Used {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |sum, one| Self { bytes: sum.bytes + one.bytes, inodes: sum.inodes + one.inodes })
    }
}

/// What a container uses, apart from its volumes.
#[derive(Debug, Clone, Default)]
pub struct ContainerDisk {
    /// Its name in the pod.
    pub name: String,
    /// The writable layer of its newest instance, unless that has completed.
    pub layer: Used,
    /// The logs of all its instances.
    pub logs: Used,
}

/// What a pod uses on the node's own disks.
#[derive(Debug, Clone, Default)]
pub struct LocalUsage {
    /// When it was measured.
    pub time: Timestamp,
    /// Its containers.
    pub containers: Vec<ContainerDisk>,
    /// The volumes that live and end with the pod.
    pub volumes: Vec<VolumeUsage>,
    /// Its `/etc/hosts` and termination messages.
    pub files: Used,
}

impl LocalUsage {
    /// What is on the runtime's file system.
    pub fn layers(&self) -> Used {
        self.containers.iter().map(|container| container.layer).sum()
    }

    /// What is on the kubelet's file system.
    pub fn logs_and_volumes(&self) -> Used {
        let volumes = self.volumes.iter().filter(|volume| volume.is_ephemeral_storage);
        let volumes = volumes.map(|volume| Used { bytes: volume.used_bytes, inodes: volume.inodes_used });
        self.containers.iter().map(|container| container.logs).chain(volumes).chain([self.files]).sum()
    }

    /// The pod's ephemeral storage.
    pub fn total(&self) -> Used {
        [self.layers(), self.logs_and_volumes()].into_iter().sum()
    }
}

/// The other volumes of a pod, such as claims. They may be on a server that does not answer.
#[derive(Debug, Clone, Default)]
pub struct ExternalUsage {
    /// When they were measured.
    pub time: Timestamp,
    /// The volumes.
    pub volumes: Vec<VolumeUsage>,
}

/// Where the runtime keeps its data.
#[derive(Debug, Clone)]
pub struct RuntimeDirectories {
    /// The images.
    pub images: PathBuf,
    /// The writable layers.
    pub containers: PathBuf,
}

/// Asks the runtime once. `None` while it does not answer.
pub async fn runtime_directories(context: &Context) -> Option<&RuntimeDirectories> {
    let ask = async || {
        let info = context.cri.image_fs_info("the node", cri::ImageFsInfoRequest::default()).await.map_err(drop)?;
        let first = |all: &[cri::FilesystemUsage]| Some(PathBuf::from(&all.first()?.fs_id.as_ref()?.mountpoint));
        let images = first(&info.image_filesystems).ok_or(())?;
        Ok::<_, ()>(RuntimeDirectories { containers: first(&info.container_filesystems).unwrap_or_else(|| images.clone()), images })
    };
    context.stats.disks.runtime_directories.get_or_try_init(ask).await.ok()
}

/// What the images use, as the runtime last measured it.
pub async fn images_usage(context: &Context) -> Option<Used> {
    context.cri.image_fs_info("the node", cri::ImageFsInfoRequest::default()).await.ok()?.image_filesystems.first().map(reported)
}

/// The local usage of each pod, in order.
pub async fn local(context: &Arc<Context>, pods: Vec<(Arc<Pod>, Arc<Observed>)>, freshness: Freshness) -> Vec<Option<Arc<LocalUsage>>> {
    let mounts: Mounts =
        Arc::new(LazyLock::new(|| String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo").unwrap_or_default()).into()));
    let mut measurements = Vec::new();
    for (pod, observed) in pods {
        let measure = measure_local(context.clone(), pod.clone(), observed, mounts.clone());
        measurements.push(async move { context.stats.disks.local.get(spec::uid(&pod), freshness, measure).await });
    }
    run_few_at_once(measurements).await
}

/// For each pod, the writable layers that [`local`] leaves out: those of containers that have completed or were restarted. No limit
/// counts them, but they stay on the disk until the pod goes.
pub async fn retired_layers(context: &Context, pods: &[(Arc<Pod>, Arc<Observed>)]) -> Vec<Used> {
    let mut measurements = Vec::new();
    for (_, observed) in pods {
        measurements.push(async move {
            let mut layers = Vec::new();
            for instance in &observed.containers {
                if instance.exit_code() == Some(0) || observed.latest(&instance.name).is_some_and(|latest| latest.id != instance.id) {
                    layers.extend(reported_layer(context, &instance.id).await);
                }
            }
            layers.into_iter().sum::<Used>()
        });
    }
    run_few_at_once(measurements).await
}

/// The usage of each pod's other volumes, in order.
pub async fn external(context: &Arc<Context>, pods: Vec<Arc<Pod>>, freshness: Freshness) -> Vec<Option<Arc<ExternalUsage>>> {
    let mut measurements = Vec::new();
    for pod in pods {
        let (uid, owned) = (spec::uid(&pod).to_owned(), context.clone());
        let measure = async move { ExternalUsage { volumes: measure_volumes(&owned, &pod, false).await, time: Timestamp::now() } };
        measurements.push(async move { context.stats.disks.external.get(&uid, freshness, measure).await });
    }
    run_few_at_once(measurements).await
}

/// Unlike in a buffered stream, a slow pod does not keep those after it from being measured before the deadline.
async fn run_few_at_once<F: Future>(measurements: Vec<F>) -> Vec<F::Output> {
    let (permits, mut limited) = (&Semaphore::new(CONCURRENT_PODS), Vec::new());
    for measurement in measurements {
        limited.push(async move {
            let _permit = permits.acquire().await;
            measurement.await
        });
    }
    futures::future::join_all(limited).await
}

fn is_local(volume: &Volume) -> bool {
    let Volume { empty_dir, config_map, secret, downward_api, projected, .. } = volume;
    empty_dir.is_some() || config_map.is_some() || secret.is_some() || downward_api.is_some() || projected.is_some()
}

async fn measure_volumes(context: &Context, pod: &Pod, local: bool) -> Vec<VolumeUsage> {
    let all = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let wanted: Vec<Volume> = all.filter(|volume| is_local(volume) == local).cloned().collect();
    if wanted.is_empty() {
        return Vec::new();
    }
    let mut pod = pod.clone();
    pod.spec.get_or_insert_default().volumes = Some(wanted);
    context.volumes.usage(&pod).await
}

async fn measure_local(context: Arc<Context>, pod: Arc<Pod>, observed: Arc<Observed>, mounts: Mounts) -> LocalUsage {
    let logs = context.config.pod_log_dir(spec::namespace(&pod), spec::name(&pod), spec::uid(&pod));
    let files = container::writable_files(&context.config, spec::uid(&pod), &observed);
    let (measured, files) = super::blocking(&context, move |_| (measure_containers(&observed, &logs, &mounts), measure_files(files))).await;
    let mut containers = Vec::new();
    for (mut container, unmeasured_id) in measured {
        if let Some(id) = unmeasured_id {
            container.layer = reported_layer(&context, &id).await.unwrap_or_default();
        }
        containers.push(container);
    }
    LocalUsage { containers, files, volumes: measure_volumes(&context, &pod, true).await, time: Timestamp::now() }
}

fn measure_files(paths: impl IntoIterator<Item = PathBuf>) -> Used {
    paths.into_iter().filter_map(|path| path.symlink_metadata().ok()).map(|file| Used { bytes: file.blocks() * 512, inodes: 1 }).sum()
}

/// Each container, and its ID if its layer could not be measured here. The runtime's own figure is only the fallback: it can be ten
/// seconds old, and would not show which pod has just filled the disk.
fn measure_containers(observed: &Observed, pod_logs: &Path, mounts: &str) -> Vec<(ContainerDisk, Option<String>)> {
    let newest = observed.containers.iter().filter(|instance| observed.latest(&instance.name).is_some_and(|it| it.id == instance.id));
    newest
        .map(|instance| {
            let files = std::fs::read_dir(pod_logs.join(&instance.name)).into_iter().flatten().flatten();
            let logs = measure_files(files.map(|file| file.path()));
            let layer = upper_directory(mounts, &instance.id).and_then(|upper| volumes::directory_usage(&upper).ok());
            let (bytes, inodes) = layer.unwrap_or_default();
            // An instance that failed may have filled the disk first. Its layer is no longer mounted, but still there.
            let unmeasured_id = (layer.is_none() && instance.exit_code() != Some(0)).then(|| instance.id.clone());
            (ContainerDisk { name: instance.name.clone(), layer: Used { bytes, inodes }, logs }, unmeasured_id)
        })
        .collect()
}

/// The writable directory of the overlay that containerd has mounted for a container. The first mount is containerd's own.
fn upper_directory(mounts: &str, id: &str) -> Option<PathBuf> {
    let mount_point = format!("/k8s.io/{id}/rootfs ");
    let mut mount = MountInfo::from_line(mounts.lines().find(|line| line.contains(&mount_point))?).ok()?;
    mount.super_options.remove("upperdir")?.map(PathBuf::from)
}

async fn reported_layer(context: &Context, id: &str) -> Option<Used> {
    let filter = Some(cri::ContainerStatsFilter { id: id.to_owned(), ..Default::default() });
    let found = context.cri.list_container_stats(id, cri::ListContainerStatsRequest { filter }).await.ok()?.stats;
    found.iter().find(|stats| stats.attributes.as_ref().is_some_and(|about| about.id == id))?.writable_layer.as_ref().map(reported)
}

fn reported(usage: &cri::FilesystemUsage) -> Used {
    let [bytes, inodes] = [&usage.used_bytes, &usage.inodes_used].map(|number| number.as_ref().map_or(0, |number| number.value));
    Used { bytes, inodes }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::cri::fake::FakeRuntime;
    use crate::pod::observed::{ContainerInstance, State};

    #[tokio::test(start_paused = true)]
    async fn a_slow_pod_does_not_delay_the_others() {
        let start = Instant::now();
        let measure = |seconds| async move {
            sleep(Duration::from_secs(seconds)).await;
            start.elapsed().as_secs()
        };
        assert_eq!(run_few_at_once([60, 1, 1, 1, 1, 1].map(measure).into()).await, [60, 1, 1, 1, 2, 2]);
    }

    #[tokio::test]
    async fn each_layer_is_either_in_use_or_retired() {
        let root = tempfile::tempdir().unwrap();
        let config = crate::testing::config(root.path());
        let runtime = FakeRuntime::serve(&config.runtime_socket());
        let context = Arc::new(crate::testing::context(config, crate::testing::unreachable_api()));
        let time = Timestamp::UNIX_EPOCH;
        let containers = [("app", 1, 1), ("app", 1, 20), ("init", 0, 300)].map(|(name, code, inodes)| {
            let state = State::Exited { started: time, finished: time, code, reason: String::new(), message: String::new() };
            runtime.set_layer_inodes(&inodes.to_string(), inodes);
            ContainerInstance { id: inodes.to_string(), name: name.into(), state, ..Default::default() }
        });
        let pods = vec![(Arc::default(), Arc::new(Observed { sandboxes: Vec::new(), containers: containers.into() }))];
        assert_eq!(retired_layers(&context, &pods).await[0].inodes, 320);
        let usage = local(&context, pods, Freshness::new(Duration::ZERO, Duration::from_secs(10))).await.remove(0).unwrap();
        assert_eq!(usage.layers().inodes, 1);
    }

    #[test]
    fn a_containers_writable_layer_is_found_in_the_mount_table() {
        let mounts = "21 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
            90 21 0:50 / /run/c/io.containerd.runtime.v2.task/k8s.io/abc/rootfs rw shared:4 - overlay overlay rw,lowerdir=/s/1/fs,upperdir=/s/2/fs\n\
            91 21 0:51 / /run/c/io.containerd.runtime.v2.task/k8s.io/def/rootfs rw - zfs pool/7 rw\n";
        assert_eq!(["abc", "def", "ab"].map(|id| upper_directory(mounts, id)), [Some("/s/2/fs".into()), None, None]);
    }
}
