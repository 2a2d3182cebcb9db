//! Gets a container's image as its pull policy says, with upstream's events, waiting reasons and back-off.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Container, ImageVolumeSource, Pod};
use k8s_openapi::jiff::Timestamp;
use tricorn_client::EventKind::{Normal, Warning};
use tricorn_proto::cri::Image;

use super::backoff::BackoffEntry;
use super::observed::{Failure, SyncState, Waiting};
use super::spec;
use crate::context::Context;
use crate::images::credentials::Keyring;
use crate::images::reference::Reference;
use crate::volumes::payload::Objects;

const ERR_IMAGE_PULL: &str = "ErrImagePull";
/// The waiting reason between two pulls.
pub const IMAGE_PULL_BACK_OFF: &str = "ImagePullBackOff";
/// How long the status shows `ErrImagePull` before it shows the back-off.
const ERROR_DISPLAY_TIME: Duration = Duration::from_secs(2);
/// How often a waiting container checks whether its image has been imported or its `image` changed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long the back-off of an image volume is remembered. Its pod may be gone.
const VOLUME_FAILURE_LIFETIME: Duration = Duration::from_mins(10);

/// The last failed pull for a container or an image volume.
#[derive(Debug, Clone)]
pub struct FailedPull {
    image: Option<String>,
    backoff: BackoffEntry,
    error: String,
}

impl FailedPull {
    /// The end of the back-off, if it has not passed and the container still names the same image.
    fn blocks_until(&self, container: &Container, now: Timestamp) -> Option<Timestamp> {
        self.backoff.until(self.backoff.updated, now).filter(|_| self.image == container.image)
    }
}

/// Returns the container's image, or why the container has to wait. The future may be dropped at any point.
pub async fn ensure(context: &Context, pod: &Pod, container: &Container, failed: Option<&FailedPull>) -> Result<Image, Waiting> {
    let failed = failed.filter(|failed| failed.blocks_until(container, Timestamp::now()).is_some());
    let (name, policy) = (container.image.as_deref(), container.image_pull_policy.as_deref());
    get(context, pod, Some(&container.name), name.unwrap_or_default(), policy, failed).await
}

/// Returns the image of an image volume, or why its containers have to wait. After a failed pull it fails at once until the back-off ends.
pub async fn ensure_volume(context: &Context, pod: &Pod, volume: &ImageVolumeSource) -> Result<Image, Waiting> {
    let name = volume.reference.as_deref().unwrap_or_default();
    let key = (pod.metadata.uid.clone().unwrap_or_default(), name.to_owned());
    let previous = context.images.failed_volumes.lock().get(&key).cloned();
    let blocking = previous.as_ref().filter(|failed| failed.backoff.until(failed.backoff.updated, Timestamp::now()).is_some());
    let result = get(context, pod, None, name, volume.pull_policy.as_deref(), blocking).await;
    if let Err(waiting) = &result
        && waiting.reason == ERR_IMAGE_PULL
    {
        let now = Timestamp::now();
        let backoff = BackoffEntry::next(previous.map(|failed| failed.backoff), now);
        let mut failures = context.images.failed_volumes.lock();
        failures.retain(|_, failed| now.duration_since(failed.backoff.updated).unsigned_abs() < VOLUME_FAILURE_LIFETIME);
        failures.insert(key, FailedPull { image: volume.reference.clone(), backoff, error: waiting.message.clone() });
    }
    result
}

/// Gets the image `name`, with events about `container` or else the pod. While a failed pull is `blocking`, there is no new one.
async fn get(
    context: &Context,
    pod: &Pod,
    container: Option<&str>,
    name: &str,
    policy: Option<&str>,
    blocking: Option<&FailedPull>,
) -> Result<Image, Waiting> {
    let policy = policy.unwrap_or("IfNotPresent");
    let event = |kind, reason: &str, message: String| {
        context.recorder.event_about(spec::reference(pod, container), kind, reason, message);
    };
    let fail = |event_reason: &str, reason: &str, message: String| {
        event(Warning, event_reason, message.clone());
        event(Warning, "Failed", format!("Error: {reason}"));
        Waiting { reason: reason.into(), message }
    };
    let reference = Reference::parse(name)
        .map_err(|error| fail("InspectFailed", "InvalidImageName", format!("Failed to parse image name {name:?}: {error}")))?;
    context.image_gc.wait_for_removal(&reference).await;
    if policy != "Always" {
        let present = context.cri.image(name).await;
        let present =
            present.map_err(|error| fail("InspectFailed", "ImageInspectError", format!("Failed to inspect image {name:?}: {error}")))?;
        // Secrets are fetched only for an image that needs one.
        if let Some(image) = present
            && (context.images.allows(&reference, &image, &Keyring::default()).await
                || context.images.allows(&reference, &image, &keyring(context, pod).await).await)
        {
            event(Normal, "Pulled", format!("Container image {name:?} already present on machine and can be accessed by the pod"));
            context.image_gc.record_use(&image);
            return Ok(image);
        }
    }
    if policy == "Never" {
        return Err(fail(
            "ErrImageNeverPull",
            "ErrImageNeverPull",
            format!("Container image {name:?} is not present with pull policy of Never"),
        ));
    }
    if let Some(failed) = blocking {
        let message = format!("Back-off pulling image {name:?}: {ERR_IMAGE_PULL}: {}", failed.error);
        return Err(Waiting { reason: IMAGE_PULL_BACK_OFF.into(), message });
    }
    let keyring = keyring(context, pod).await;
    event(Normal, "Pulling", format!("Pulling image {name:?}"));
    let started = Instant::now();
    match context.images.pull(&reference, &keyring).await {
        Ok(image) => {
            let seconds = started.elapsed().as_secs_f64();
            event(Normal, "Pulled", format!("Successfully pulled image {name:?} in {seconds:.3}s. Image size: {} bytes.", image.size));
            context.image_gc.record_use(&image);
            Ok(image)
        }
        Err(error) => {
            Err(Waiting { message: error.clone(), ..fail("Failed", ERR_IMAGE_PULL, format!("Failed to pull image {name:?}: {error}")) })
        }
    }
}

/// The pod's `imagePullSecrets`, into which admission has copied those of its service account. One that is unusable is reported and skipped.
async fn keyring(context: &Context, pod: &Pod) -> Keyring {
    let (mut keyring, mut problems) = (Keyring::default(), Vec::new());
    let references = pod.spec.iter().flat_map(|spec| spec.image_pull_secrets.iter().flatten());
    for name in references.map(|reference| &reference.name).filter(|name| !name.is_empty()) {
        let secret = context.objects.secret(pod, name).await.and_then(|found| found.ok_or_else(|| "not found".to_owned()));
        if let Err(error) = secret.and_then(|secret| keyring.add(&secret)) {
            problems.push(format!("{name}: {error}"));
        }
    }
    if !problems.is_empty() {
        let message =
            format!("Unable to retrieve some image pull secrets ({}); attempting to pull the image may not succeed.", problems.join(", "));
        context.recorder.event_about(spec::reference(pod, None), Warning, "FailedToRetrieveImagePullSecret", message);
    }
    keyring
}

/// Records why [`ensure`] failed, and when to call it again.
pub fn record_failure(sync_state: &mut SyncState, container: &Container, waiting: Waiting, now: Timestamp) {
    let previous = sync_state.pulls.get(&container.name).filter(|failed| failed.image == container.image);
    let after = |delay: Duration| now.checked_add(delay).unwrap_or(now);
    let retry_at = match waiting.reason.as_str() {
        ERR_IMAGE_PULL => {
            let backoff = BackoffEntry::next(previous.map(|failed| failed.backoff), now);
            sync_state
                .pulls
                .insert(container.name.clone(), FailedPull { image: container.image.clone(), backoff, error: waiting.message.clone() });
            after(ERROR_DISPLAY_TIME)
        }
        IMAGE_PULL_BACK_OFF => previous.and_then(|failed| failed.blocks_until(container, now)).unwrap_or(now).min(after(RECHECK_INTERVAL)),
        _ => after(RECHECK_INTERVAL),
    };
    sync_state.failures.insert(container.name.clone(), Failure { waiting, retry_at });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cri::fake::FakeRuntime;
    use crate::testing;

    #[tokio::test]
    async fn a_volume_follows_its_pull_policy_and_backs_off() {
        let root = tempfile::tempdir().unwrap();
        let context = testing::context(testing::config(root.path()), testing::unreachable_api());
        let runtime = FakeRuntime::serve(&context.config.runtime_socket());
        let reason = async |name: &str, policy: &str| {
            let volume = ImageVolumeSource { reference: Some(name.into()), pull_policy: Some(policy.into()) };
            ensure_volume(&context, &Pod::default(), &volume).await.err().map(|waiting| waiting.reason).unwrap_or_default()
        };
        assert_eq!(reason("r.test/A", "Always").await, "InvalidImageName");
        assert_eq!(reason("r.test/a", "Never").await, "ErrImageNeverPull");
        for policy in ["IfNotPresent", "IfNotPresent", "Never"] {
            assert_eq!(reason("r.test/a", policy).await, "");
        }
        runtime.fail("PullImage", tonic::Status::not_found("not found"));
        assert_eq!(reason("r.test/a", "Always").await, ERR_IMAGE_PULL);
        assert_eq!(reason("r.test/a", "Always").await, IMAGE_PULL_BACK_OFF);
        assert_eq!(runtime.calls("PullImage"), ["r.test/a:latest"; 2]);
    }

    #[test]
    fn the_back_off_doubles_and_ends_when_the_image_is_changed() {
        let container = |image: &str| Container { name: "c".into(), image: Some(image.into()), ..Container::default() };
        let waiting = |reason: &str| Waiting { reason: reason.into(), message: String::new() };
        let (mut sync_state, mut now, mut delays) = (SyncState::default(), Timestamp::UNIX_EPOCH, Vec::new());
        for _ in 0..4 {
            record_failure(&mut sync_state, &container("typo"), waiting(ERR_IMAGE_PULL), now);
            assert_eq!(sync_state.pulls["c"].blocks_until(&container("fixed"), now), None);
            record_failure(&mut sync_state, &container("typo"), waiting(IMAGE_PULL_BACK_OFF), now);
            assert_eq!(sync_state.failures["c"].retry_at, now + RECHECK_INTERVAL);
            let until = sync_state.pulls["c"].blocks_until(&container("typo"), now).unwrap();
            delays.push(until.duration_since(now).as_secs());
            now = until;
        }
        assert_eq!(delays, [10, 20, 40, 80]);
    }
}
