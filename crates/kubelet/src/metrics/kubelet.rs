//! `/metrics`: the kubelet's operations, and the present state of its pods and volumes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use prometheus_client::registry::Registry;

use super::exposition::Exposition;
use super::operations;
use crate::config::KubeletConfig;
use crate::context::Context;
use crate::pod::observed::State;
use crate::pod::spec;
use crate::stats::{self, disk, summary};
use crate::volumes::VolumeUsage;

/// The end of a name, the help, and the value.
type Column = (&'static str, &'static str, fn(&VolumeUsage) -> u64);

const VOLUME_STATS: [Column; 6] = [
    ("capacity_bytes", "Size of the volume", |usage| usage.capacity_bytes),
    ("available_bytes", "Free space in the volume", |usage| usage.available_bytes),
    ("used_bytes", "Space in use in the volume", |usage| usage.used_bytes),
    ("inodes", "All inodes of the volume", |usage| usage.inodes),
    ("inodes_free", "Free inodes of the volume", |usage| usage.inodes_free),
    ("inodes_used", "Inodes in use in the volume", |usage| usage.inodes_used),
];

/// The response.
pub async fn encode(context: &Arc<Context>) -> Result<String, std::fmt::Error> {
    let mut registry = Registry::default();
    operations::register(&mut registry);
    tricorn_metrics::register_process_metrics(&mut registry);
    let mut out = Exposition(tricorn_metrics::encode(&registry)?);
    operations::write_evictions(&mut out);
    write_node(&mut out, &context.config);
    write_pods(&mut out, context);
    write_volumes(&mut out, context).await;
    Ok(out.0)
}

/// `/metrics/slis`.
pub fn health_checks() -> String {
    let mut out = Exposition::default();
    out.gauge("kubernetes_healthcheck", "1 if the check passes").sample(&[("name", "ping"), ("type", "healthz")], 1);
    out.0
}

fn write_node(out: &mut Exposition, config: &KubeletConfig) {
    out.gauge("kubelet_node_name", "Always 1").sample(&[("node", &config.node_name)], 1);
    out.gauge("kubernetes_build_info", "Always 1").sample(&[("git_version", &config.version)], 1);
    if let Some(certificate) = std::fs::read_to_string(&config.tls_cert).ok().and_then(|pem| tricorn_pki::certificate_info(&pem).ok()) {
        let remaining = certificate.remaining(SystemTime::now()).unwrap_or_default();
        out.gauge("kubelet_certificate_manager_server_ttl_seconds", "Time until the serving certificate expires")
            .sample(&[], remaining.as_secs());
    }
}

fn write_pods(out: &mut Exposition, context: &Context) {
    let (mut running, mut active) = (0, [0; 2]);
    let mut containers = BTreeMap::from([("running", 0)]);
    for worker in stats::workers(context) {
        let observed = worker.observed();
        running += u32::from(observed.sandboxes.iter().any(|sandbox| sandbox.ready));
        active[usize::from(crate::sources::is_static(&worker.pod()))] += u32::from(worker.is_active());
        for instance in &observed.containers {
            let state = match instance.state {
                State::Created => "created",
                State::Running { .. } => "running",
                State::Exited { .. } => "exited",
                State::Unknown => "unknown",
            };
            *containers.entry(state).or_default() += 1;
        }
    }
    out.gauge("kubelet_running_pods", "Pods that have a running sandbox").sample(&[], running);
    let mut metric = out.gauge("kubelet_active_pods", "Pods that were admitted and may still run containers");
    ["", "true"].into_iter().zip(active).for_each(|(is_static, count)| metric.sample(&[("static", is_static)], count));
    let mut metric = out.gauge("kubelet_running_containers", "Containers in the runtime");
    containers.into_iter().for_each(|(state, count)| metric.sample(&[("container_state", state)], count));
}

async fn write_volumes(out: &mut Exposition, context: &Arc<Context>) {
    let pods: Vec<_> = stats::active_workers(context).iter().map(|worker| worker.pod()).collect();
    let measured = disk::external(context, pods.clone(), summary::disk_freshness()).await;
    // Several pods can use one claim.
    let mut claims = BTreeMap::new();
    for (pod, external) in pods.iter().zip(&measured) {
        let volumes = external.iter().flat_map(|external| &external.volumes);
        claims.extend(volumes.filter_map(|usage| Some(((spec::namespace(pod), usage.claim.as_deref()?), usage))));
    }
    for (suffix, help, value) in VOLUME_STATS {
        let name = format!("kubelet_volume_stats_{suffix}");
        let mut metric = out.gauge(&name, help);
        for (&(namespace, claim), usage) in &claims {
            metric.sample(&[("namespace", namespace), ("persistentvolumeclaim", claim)], value(usage));
        }
    }
    let mut metric = out.gauge("volume_manager_total_volumes", "Volumes that pods need, and volumes that are set up");
    for (plugin, count) in context.volumes.counts() {
        metric.sample(&[("plugin_name", &plugin), ("state", "desired_state_of_world")], count.desired);
        metric.sample(&[("plugin_name", &plugin), ("state", "actual_state_of_world")], count.actual);
    }
    let mut metric = out.gauge("kubelet_podcertificate_states", "The podCertificate projections of pods");
    for ((signer, state), count) in context.objects.certificate_counts() {
        metric.sample(&[("signer_name", &signer), ("state", state)], count);
    }
}
