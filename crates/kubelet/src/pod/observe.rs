//! Reads a pod's sandboxes and containers from the runtime.

use std::net::IpAddr;

use k8s_openapi::jiff::Timestamp;
use tricorn_meta::IpFamily;
use tricorn_proto::cri;

use super::observed::{ContainerInstance, Observed, Sandbox, State, User};
use super::{labels, termination_message};
use crate::context::Context;
use crate::error::Result;

/// Converts a CRI timestamp, which is in nanoseconds since the epoch.
pub fn timestamp(nanoseconds: i64) -> Timestamp {
    Timestamp::from_nanosecond(i128::from(nanoseconds)).unwrap_or(Timestamp::UNIX_EPOCH)
}

/// Reads the pod's sandboxes and containers from the runtime. Those whose state has not changed are copied from `known`.
pub async fn observe(context: &Context, uid: &str, known: &Observed) -> Result<Observed> {
    let selector = std::collections::HashMap::from([(labels::POD_UID.to_owned(), uid.to_owned())]);
    let filter = cri::PodSandboxFilter { label_selector: selector.clone(), ..Default::default() };
    let sandboxes = context.cri.list_pod_sandbox(uid, cri::ListPodSandboxRequest { filter: Some(filter) }).await?.items;
    let filter = cri::ContainerFilter { label_selector: selector, ..Default::default() };
    let containers = context.cri.list_containers(uid, cri::ListContainersRequest { filter: Some(filter) }).await?.containers;
    let mut observed = Observed::default();
    for sandbox in sandboxes {
        let ready = sandbox.state == cri::PodSandboxState::SandboxReady as i32;
        let before = known.sandboxes.iter().find(|before| before.id == sandbox.id && before.ready == ready);
        observed.sandboxes.push(match before {
            Some(before) => before.clone(),
            None => describe_sandbox(context, sandbox, ready).await?,
        });
    }
    for found in containers {
        let before = known.containers.iter().find(|before| before.id == found.id && same_state(&before.state, found.state));
        match before {
            Some(before) => observed.containers.push(before.clone()),
            None => observed.containers.extend(describe_container(context, uid, &found).await?),
        }
    }
    observed.sort();
    Ok(observed)
}

fn same_state(known: &State, now: i32) -> bool {
    matches!(
        (known, cri::ContainerState::try_from(now)),
        (State::Running { .. }, Ok(cri::ContainerState::ContainerRunning))
            | (State::Exited { .. }, Ok(cri::ContainerState::ContainerExited))
    )
}

async fn describe_sandbox(context: &Context, sandbox: cri::PodSandbox, ready: bool) -> Result<Sandbox> {
    let addresses = if ready { sandbox_addresses(context, &sandbox.id).await? } else { Vec::new() };
    let attempt = sandbox.metadata.map_or(0, |metadata| metadata.attempt);
    Ok(Sandbox { id: sandbox.id, attempt, ready, created: timestamp(sandbox.created_at), addresses })
}

/// The addresses of a sandbox, with that of the primary family first. containerd puts IPv4 first.
pub async fn sandbox_addresses(context: &Context, id: &str) -> Result<Vec<String>> {
    let request = cri::PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: false };
    let status = context.cri.pod_sandbox_status(id, request).await?.status;
    Ok(pod_addresses(status.and_then(|status| status.network).unwrap_or_default(), context.config.primary_pod_family))
}

/// A pod's status may have only one address of each family.
fn pod_addresses(network: cri::PodSandboxNetworkStatus, primary: IpFamily) -> Vec<String> {
    let texts = std::iter::once(network.ip).chain(network.additional_ips.into_iter().map(|address| address.ip));
    let mut addresses: Vec<IpAddr> = texts.filter_map(|text| text.parse().ok()).collect();
    addresses.sort_by_key(|address| IpFamily::of(*address) != primary);
    addresses.dedup_by_key(|address| IpFamily::of(*address));
    addresses.iter().map(IpAddr::to_string).collect()
}

async fn describe_container(context: &Context, uid: &str, found: &cri::Container) -> Result<Option<ContainerInstance>> {
    let request = cri::ContainerStatusRequest { container_id: found.id.clone(), verbose: false };
    let status = match context.cri.container_status(&found.id, request).await {
        Ok(response) => response.status,
        Err(error) if error.is_runtime_not_found() => None,
        Err(error) => return Err(error),
    };
    let Some(status) = status else { return Ok(None) };
    let metadata = status.metadata.clone().unwrap_or_default();
    let state = match cri::ContainerState::try_from(status.state) {
        Ok(cri::ContainerState::ContainerCreated) => State::Created,
        Ok(cri::ContainerState::ContainerRunning) => State::Running { started: timestamp(status.started_at) },
        Ok(cri::ContainerState::ContainerExited) => State::Exited {
            started: timestamp(status.started_at),
            finished: timestamp(status.finished_at),
            code: status.exit_code,
            reason: status.reason.clone(),
            message: termination_message::read(&context.config, uid, &status, &metadata),
        },
        _ => State::Unknown,
    };
    Ok(Some(ContainerInstance {
        id: status.id,
        name: metadata.name,
        sandbox: found.pod_sandbox_id.clone(),
        attempt: metadata.attempt,
        created: timestamp(status.created_at),
        state,
        image: status.image.map(|image| image.image).unwrap_or_default(),
        image_ref: status.image_ref,
        hash: status.annotations.get(labels::CONTAINER_HASH).cloned().unwrap_or_default(),
        log_path: status.log_path,
        user: status.user.and_then(|user| user.linux).map(|user| User { uid: user.uid, gid: user.gid, groups: user.supplemental_groups }),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_has_one_address_of_each_family_and_the_primary_is_first() {
        let additional_ips = ["fd00::2", "10.42.0.3"].map(|ip| cri::PodIp { ip: ip.into() }).into();
        let network = cri::PodSandboxNetworkStatus { ip: "10.42.0.2".into(), additional_ips };
        assert_eq!(pod_addresses(network.clone(), IpFamily::V4), ["10.42.0.2", "fd00::2"]);
        assert_eq!(pod_addresses(network, IpFamily::V6), ["fd00::2", "10.42.0.2"]);
        assert!(pod_addresses(Default::default(), IpFamily::V4).is_empty());
    }
}
