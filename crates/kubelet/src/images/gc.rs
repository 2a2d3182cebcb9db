//! Image garbage collection: removes unused images that can be pulled again, the least recently used first.

#[cfg(test)]
mod tests;
mod usage;

use std::collections::HashSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tricorn_proto::cri;

use self::usage::{Usage, UsageRecords};
use super::reference::Reference;
use crate::context::Context;
use crate::error::{Error, Result, ignore_not_found};
use crate::pod::{labels, spec};
use crate::pod_manager;

const INTERVAL: Duration = Duration::from_mins(5);

/// The settings of image garbage collection.
#[derive(Debug, Clone, Copy)]
pub struct ImageGcConfig {
    /// The disk usage at which unused images are removed. At 100 they never are.
    pub high_threshold_percent: u8,
    /// The disk usage at which that stops.
    pub low_threshold_percent: u8,
    /// Younger images are kept.
    pub minimum_age: Duration,
    /// An image that is unused for this long is removed whatever the disk usage.
    pub maximum_age: Option<Duration>,
}

impl Default for ImageGcConfig {
    fn default() -> Self {
        Self { high_threshold_percent: 85, low_threshold_percent: 80, minimum_age: Duration::from_mins(2), maximum_age: None }
    }
}

impl ImageGcConfig {
    fn bytes_to_free(&self, disk: Disk) -> u64 {
        if self.high_threshold_percent >= 100 || disk.used_percent() < u64::from(self.high_threshold_percent) {
            return 0;
        }
        (disk.capacity_bytes * u64::from(100_u8.saturating_sub(self.low_threshold_percent)) / 100).saturating_sub(disk.available_bytes)
    }

    /// Whether an unused image is to be removed.
    fn is_due(&self, usage: Usage, needs_space: bool, now: Instant) -> bool {
        let is_old_enough = usage.arrived.is_none_or(|arrived| now - arrived >= self.minimum_age);
        is_old_enough && (needs_space || self.maximum_age.is_some_and(|age| now - usage.last_used > age))
    }
}

/// The file system of the images.
#[derive(Debug, Clone, Copy)]
struct Disk {
    capacity_bytes: u64,
    available_bytes: u64,
}

impl Disk {
    fn used_percent(self) -> u64 {
        100_u64.saturating_sub(self.available_bytes * 100 / self.capacity_bytes.max(1))
    }
}

/// Remembers when each image was last used.
#[derive(Debug, Default)]
pub(crate) struct ImageGc {
    records: parking_lot::Mutex<UsageRecords>,
    /// The names of the image that is being removed.
    removing: watch::Sender<Vec<String>>,
    /// Held during a collection.
    collecting: tokio::sync::Mutex<()>,
}

impl ImageGc {
    /// Waits while the image is being removed. A later removal sees the caller's pod, and leaves the image alone.
    pub(crate) async fn wait_for_removal(&self, reference: &Reference) {
        let name = reference.to_string();
        let _ = self.removing.subscribe().wait_for(|names| !names.contains(&name)).await;
    }

    /// Records a use, since a short-lived pod may come and go between two collections.
    pub(crate) fn record_use(&self, image: &cri::Image) {
        self.records.lock().record_use(&image.id, Instant::now());
    }
}

/// Clears [`ImageGc::removing`], also when the collection is cancelled.
struct Removal<'a>(&'a ImageGc);

impl Drop for Removal<'_> {
    fn drop(&mut self) {
        self.0.removing.send_replace(Vec::new());
    }
}

/// Removes the containers of finished pods, and all unused images that can be pulled again. Returns the size of those images.
pub(crate) async fn reclaim(context: &Context) -> Result<u64> {
    let pods = pod_manager::list(&context.pods);
    let finished: HashSet<&str> = pods.iter().filter(|pod| spec::is_terminal(pod)).map(|pod| spec::uid(pod)).collect();
    for container in context.cri.list_containers("the node", cri::ListContainersRequest::default()).await?.containers {
        let is_finished = container.labels.get(labels::POD_UID).is_some_and(|uid| finished.contains(uid.as_str()));
        if is_finished && container.state() == cri::ContainerState::ContainerExited {
            let request = cri::RemoveContainerRequest { container_id: container.id.clone() };
            if let Err(error) = ignore_not_found(context.cri.remove_container(&container.id, request).await) {
                tracing::warn!(%error, "failed to remove the container of a finished pod");
            }
        }
    }
    collect(context, u64::MAX).await
}

/// Collects images by the thresholds and the maximum age, until cancelled.
pub(crate) async fn run(context: Arc<Context>, stop: CancellationToken) {
    let work = async {
        // The pods that are bound to the node are about to use their images, which may take long to pull again.
        let _ = tokio::time::timeout(INTERVAL, context.sources.synced()).await;
        let mut has_failed = false;
        loop {
            let result = collect_by_thresholds(&context).await;
            if let Err(error) = &result {
                tracing::warn!(%error, "image garbage collection failed");
                if has_failed {
                    context.warn_about_node("ImageGCFailed", error.to_string());
                }
            }
            has_failed = result.is_err();
            tokio::time::sleep(INTERVAL).await;
        }
    };
    stop.run_until_cancelled(work).await;
}

async fn collect_by_thresholds(context: &Context) -> Result<()> {
    let disk = image_disk(context).await?;
    let wanted_bytes = context.config.image_gc.bytes_to_free(disk);
    let freed_bytes = collect(context, wanted_bytes).await?;
    if freed_bytes >= wanted_bytes {
        return Ok(());
    }
    let message = format!(
        "Insufficient free disk space on the node's image filesystem ({}% of {:.1} GiB used). Failed to free sufficient space by deleting \
         unused images (freed {freed_bytes} bytes). Imported images and images in use are kept; look also at logs and volumes.",
        disk.used_percent(),
        disk.capacity_bytes as f64 / f64::from(1 << 30),
    );
    context.warn_about_node("FreeDiskSpaceFailed", message.clone());
    Err(Error::Invalid(message))
}

async fn image_disk(context: &Context) -> Result<Disk> {
    let reported = context.cri.image_fs_info("the node", cri::ImageFsInfoRequest {}).await?.image_filesystems;
    let path = reported.into_iter().find_map(|usage| usage.fs_id).unwrap_or_default().mountpoint;
    let stat = nix::sys::statvfs::statvfs(path.as_str())
        .map_err(|error| Error::io("measure the image file system", Path::new(&path))(error.into()))?;
    if stat.blocks() == 0 {
        let message = "invalid capacity 0 on image filesystem";
        context.warn_about_node("InvalidDiskCapacity", message.into());
        return Err(Error::Invalid(message.into()));
    }
    Ok(Disk { capacity_bytes: stat.blocks() * stat.fragment_size(), available_bytes: stat.blocks_available() * stat.fragment_size() })
}

/// Removes the images that are past the maximum age, and others until `wanted_bytes` are freed. Returns the bytes freed.
async fn collect(context: &Context, wanted_bytes: u64) -> Result<u64> {
    let _alone = context.image_gc.collecting.lock().await;
    let images = context.images.list().await?;
    let (used, now) = (usage::names_in_use(context).await?, Instant::now());
    let unused = context.image_gc.records.lock().update(images, &used, now);
    let (mut freed_bytes, mut failure) = (0, None);
    for (image, usage) in unused {
        if context.config.image_gc.is_due(usage, freed_bytes < wanted_bytes, now) {
            match remove(context, &image.id, usage).await {
                Ok(size) => freed_bytes += size,
                // One image that cannot be removed must not keep the disk full.
                Err(error) => failure = Some(error),
            }
        }
    }
    failure.map_or(Ok(freed_bytes), Err)
}

/// Removes an image that is still unused and can be pulled again, and returns the bytes freed. The removals before it may have taken minutes.
async fn remove(context: &Context, id: &str, usage: Usage) -> Result<u64> {
    let Some(image) = context.cri.image(id).await? else { return Ok(0) };
    if image.pinned || !context.images.can_pull_again(&image).await? {
        return Ok(0);
    }
    let _removal = Removal(&context.image_gc);
    context.image_gc.removing.send_replace(usage::names(&image).cloned().collect());
    let wanted: HashSet<String> = active_pods(context).iter().flat_map(|pod| usage::names_in_spec(pod)).collect();
    if usage::names(&image).any(|name| wanted.contains(name)) || context.image_gc.records.lock().get(id) != Some(usage) {
        return Ok(0);
    }
    let spec = cri::ImageSpec { image: id.to_owned(), ..Default::default() };
    context.cri.remove_image(id, cri::RemoveImageRequest { image: Some(spec) }).await?;
    tracing::info!(image = id, names = image.repo_tags.join(","), bytes = image.size, "removed an unused image");
    Ok(image.size)
}

fn active_pods(context: &Context) -> Vec<Arc<Pod>> {
    pod_manager::list(&context.pods).into_iter().filter(|pod| !spec::is_terminal(pod)).collect()
}
