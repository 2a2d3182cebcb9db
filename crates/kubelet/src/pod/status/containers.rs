//! The statuses of a pod's containers.

use k8s_openapi::api::core::v1::{
    ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting, ContainerStatus, ContainerUser,
    LinuxContainerUser, PodStatus, VolumeMount, VolumeMountStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use tricorn_meta::field::truncate_to_bytes;

use super::Input;
use crate::pod::observed::{ContainerInstance, Observed, STATUS_UNKNOWN, State, UNKNOWN_EXIT_CODE, User};
use crate::pod::phase::has_terminated_before;
use crate::pod::plan::{is_outside_pod_cidr, is_ready, is_started};
use crate::pod::spec::{PodContainer, Role};

/// The termination messages of a pod's containers share this much of its status.
const MAX_MESSAGES_BYTES: usize = 12 << 10;
const UNKNOWN_MESSAGE: &str = "The container could not be located when the pod was terminated";

/// The status of the container with this name.
pub fn find_container<'a>(status: &'a PodStatus, name: &str) -> Option<&'a ContainerStatus> {
    let lists = [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
    lists.into_iter().flatten().flatten().find(|known| known.name == name)
}

/// The containers that the runtime no longer has, made up from the `previous` status. With them, a container that has ended does not run
/// again, and its exit code and restart count stay.
pub fn removed_instances(pod_containers: &[PodContainer], observed: &Observed, previous: &PodStatus) -> Vec<ContainerInstance> {
    let missing = pod_containers.iter().filter(|pod_container| observed.latest(&pod_container.container.name).is_none());
    missing.filter_map(|pod_container| removed_instance(find_container(previous, &pod_container.container.name)?)).collect()
}

fn removed_instance(known: &ContainerStatus) -> Option<ContainerInstance> {
    let (_, id) = known.container_id.as_deref()?.split_once("://")?;
    let state = known.state.as_ref()?;
    let ended = match &state.running {
        Some(running) => &ContainerStateTerminated { started_at: running.started_at.clone(), ..unknown_end() },
        None => state.terminated.as_ref().or_else(|| known.last_state.as_ref()?.terminated.as_ref())?,
    };
    let at = |time: &Option<Time>| time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    let user = known.user.as_ref().and_then(|user| user.linux.as_ref());
    Some(ContainerInstance {
        id: id.to_owned(),
        name: known.name.clone(),
        attempt: known.restart_count.unsigned_abs(),
        state: State::Exited {
            started: at(&ended.started_at),
            finished: at(&ended.finished_at),
            code: ended.exit_code,
            reason: ended.reason.clone().unwrap_or_default(),
            message: ended.message.clone().unwrap_or_default(),
        },
        image: known.image.clone(),
        image_ref: known.image_id.clone(),
        user: user.map(|user| User { uid: user.uid, gid: user.gid, groups: user.supplemental_groups.clone().unwrap_or_default() }),
        ..ContainerInstance::default()
    })
}

pub(super) fn status(input: &Input<'_>, pod_container: &PodContainer) -> ContainerStatus {
    let container = &pod_container.container;
    let known = find_container(input.previous, &container.name);
    let waiting = input.plan.waiting.iter().find(|(name, _)| *name == container.name).map(|(_, waiting)| waiting);
    let waiting = waiting.map(|waiting| waiting_state(&waiting.reason, &waiting.message));
    let mounts = container.volume_mounts.as_ref().filter(|mounts| !mounts.is_empty());
    let mut status = ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone().unwrap_or_default(),
        started: Some(false),
        volume_mounts: mounts.map(|mounts| mounts.iter().map(|mount| mount_status(input, mount)).collect()),
        ..ContainerStatus::default()
    };
    let mut instances =
        input.observed.containers.iter().filter(|instance| instance.name == container.name && instance.state != State::Created);
    let Some(instance) = instances.next() else {
        let has_init = input.pod_containers.iter().any(|other| matches!(other.role, Role::Init | Role::Sidecar));
        status.state = waiting.or_else(|| Some(waiting_state(if has_init { "PodInitializing" } else { "ContainerCreating" }, "")));
        return status;
    };
    status.image.clone_from(&instance.image);
    status.image_id.clone_from(&instance.image_ref);
    status.container_id = Some(runtime_id(input, instance));
    status.restart_count = i32::try_from(instance.attempt).unwrap_or(i32::MAX);
    status.user = instance.user.as_ref().map(user_status);
    let allocated = container.resources.clone().unwrap_or_default();
    let applied = input.sync_state.resize.applied(&container.name).unwrap_or(&allocated);
    status.allocated_resources = if input.plan.finished { applied } else { &allocated }.requests.clone();
    status.resources = Some(applied.clone());
    status.last_state = match instances.next() {
        Some(before) => Some(ended_state(input, before)),
        None => known.and_then(|known| remembered_last_state(known, status.container_id.as_ref())),
    };
    if let State::Running { started } = instance.state {
        let running = Some(ContainerStateRunning { started_at: Some(Time(started)) });
        status.state = Some(ContainerState { running, ..ContainerState::default() });
        status.started = Some(is_started(input.sync_state, pod_container, instance));
        status.ready = matches!(pod_container.role, Role::Main | Role::Sidecar)
            && is_ready(input.sync_state, pod_container, instance)
            && !is_outside_pod_cidr(input.pod, input.observed, input.sync_state);
    } else if waiting.is_some() {
        (status.state, status.last_state) = (waiting, Some(ended_state(input, instance)));
    } else {
        status.state = Some(ended_state(input, instance));
        status.ready = pod_container.role == Role::Init && instance.exit_code() == Some(0);
    }
    status
}

/// How the instance before `container_id` ended, if only an earlier status still knows.
fn remembered_last_state(known: &ContainerStatus, container_id: Option<&String>) -> Option<ContainerState> {
    let is_earlier = |state: &&ContainerState| state.terminated.as_ref().is_some_and(|ended| ended.container_id.as_ref() != container_id);
    known.state.iter().chain(&known.last_state).find(is_earlier).cloned()
}

fn runtime_id(input: &Input<'_>, instance: &ContainerInstance) -> String {
    format!("{}://{}", input.runtime_name, instance.id)
}

fn mount_status(input: &Input<'_>, mount: &VolumeMount) -> VolumeMountStatus {
    let read_only = mount.read_only.filter(|read_only| *read_only);
    VolumeMountStatus {
        name: mount.name.clone(),
        mount_path: mount.mount_path.clone(),
        read_only,
        recursive_read_only: read_only.map(|_| if (input.is_recursive_read_only)(mount) { "Enabled" } else { "Disabled" }.into()),
        volume_status: None,
    }
}

fn user_status(user: &User) -> ContainerUser {
    let supplemental_groups = (!user.groups.is_empty()).then(|| user.groups.clone());
    ContainerUser { linux: Some(LinuxContainerUser { uid: user.uid, gid: user.gid, supplemental_groups }) }
}

fn waiting_state(reason: &str, message: &str) -> ContainerState {
    let waiting = ContainerStateWaiting { reason: Some(reason.to_owned()), message: (!message.is_empty()).then(|| message.to_owned()) };
    ContainerState { waiting: Some(waiting), ..ContainerState::default() }
}

fn unknown_end() -> ContainerStateTerminated {
    let (reason, message) = (Some(STATUS_UNKNOWN.into()), Some(UNKNOWN_MESSAGE.into()));
    ContainerStateTerminated { exit_code: UNKNOWN_EXIT_CODE, reason, message, ..ContainerStateTerminated::default() }
}

fn ended_state(input: &Input<'_>, instance: &ContainerInstance) -> ContainerState {
    let mut ended = unknown_end();
    if let State::Exited { started, finished, code, reason, message } = &instance.state {
        let fallback = if *code == 0 { "Completed" } else { "Error" };
        let message = truncate_to_bytes(message, MAX_MESSAGES_BYTES / input.pod_containers.len().max(1));
        let finished = Some(*finished).filter(|finished| *finished != Timestamp::UNIX_EPOCH);
        ended.exit_code = *code;
        ended.reason = Some(if reason.is_empty() { fallback } else { reason }.to_owned());
        ended.message = (!message.is_empty()).then(|| message.to_owned());
        // A container whose start failed has no start time.
        ended.started_at = Some(*started).filter(|started| *started != Timestamp::UNIX_EPOCH).or(finished).map(Time);
        ended.finished_at = finished.map(Time);
    }
    ended.container_id = Some(runtime_id(input, instance));
    ContainerState { terminated: Some(ended), ..ContainerState::default() }
}

/// Whether a container runs or has run.
pub(super) fn has_left_waiting(status: &ContainerStatus) -> bool {
    status.state.as_ref().is_some_and(|state| state.waiting.is_none()) || has_terminated_before(status)
}

/// Marks the containers of a finished pod as terminated whose turn had come, but that never ran. Those behind them keep waiting.
pub(super) fn end_waiting(init: &mut [ContainerStatus], main: &mut [ContainerStatus], was_initialized: bool) {
    let is_initialized = was_initialized || init.last().is_none_or(|last| last.ready) || main.iter().any(has_left_waiting);
    let reached = init.iter().rposition(has_left_waiting).map_or(1, |last| last + 1);
    for status in init.iter_mut().take(reached).chain(main.iter_mut().filter(|_| is_initialized)) {
        if !has_left_waiting(status) {
            status.state = Some(ContainerState { terminated: Some(unknown_end()), ..ContainerState::default() });
        }
    }
}
