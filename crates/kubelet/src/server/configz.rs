//! `/configz`: the kubelet's settings, in the shape of upstream's `KubeletConfiguration`.

use axum::Json;
use axum::extract::State;
use serde_json::{Map, Value, json};
use tricorn_meta::Quantity;

use super::ServerState;
use crate::cgroup::Driver;
use crate::eviction::Threshold;
use crate::pod::backoff::go_duration;
use crate::resources::Reserved;
use crate::{KubeletConfig, ResolvConf};

pub(super) async fn get(State(state): State<ServerState>) -> Json<Value> {
    Json(json!({"kubeletconfig": configuration(&state.context.config, state.context.runtime.cgroup_driver)}))
}

fn configuration(config: &KubeletConfig, driver: Driver) -> Value {
    let (eviction, image_gc, resources) = (&config.eviction, &config.image_gc, &config.resources);
    let by_signal = |value: fn(&Threshold) -> Option<String>| -> Value {
        eviction.thresholds.iter().filter_map(|threshold| Some((threshold.signal.name(), value(threshold)?))).collect()
    };
    let server = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "enableServer": true,
        "address": config.node_ip.to_string(),
        "port": config.port,
        "tlsCertFile": config.tls_cert.to_string_lossy(),
        "tlsPrivateKeyFile": config.tls_key.to_string_lossy(),
        "rotateCertificates": true,
        "authentication": {
            "x509": {"clientCAFile": config.client_ca.to_string_lossy()},
            "webhook": {"enabled": true},
            "anonymous": {"enabled": false},
        },
        "authorization": {"mode": "Webhook"},
        "enableDebuggingHandlers": true,
        "enableProfilingHandler": false,
        "enableSystemLogHandler": true,
        "enableSystemLogQuery": false,
        "registerNode": config.register,
        "registerWithTaints": config.taints,
    });
    let pods = json!({
        "containerRuntimeEndpoint": format!("unix://{}", config.runtime_socket().display()),
        "staticPodPath": config.static_pods_dir.to_string_lossy(),
        "podLogsDir": config.pod_logs_dir.to_string_lossy(),
        "containerLogMaxSize": Quantity::from_bytes(config.container_log_max_bytes as i64).to_string(),
        "containerLogMaxFiles": config.container_log_max_files,
        "clusterDomain": config.cluster_domain,
        "clusterDNS": [config.cluster_dns.to_string()],
        "resolvConf": config.resolv_conf.clone().unwrap_or_else(ResolvConf::default_path).to_string_lossy(),
        "allowedUnsafeSysctls": config.allowed_unsafe_sysctls,
        "maxPods": config.max_pods,
        "shutdownGracePeriod": go_duration(config.shutdown_grace_period),
        "shutdownGracePeriodCriticalPods": go_duration(config.shutdown_grace_period_critical_pods),
    });
    let limits = json!({
        "cgroupRoot": config.cgroup_parent,
        "cgroupsPerQOS": true,
        "cgroupDriver": if driver == Driver::Systemd { "systemd" } else { "cgroupfs" },
        "cpuCFSQuota": true,
        "cpuCFSQuotaPeriod": "100ms",
        "cpuManagerPolicy": "none",
        "memoryManagerPolicy": "None",
        "topologyManagerPolicy": "none",
        "podPidsLimit": resources.pod_max_pids.map_or(-1, i64::from),
        "systemReserved": reserved(&resources.system_reserved),
        "kubeReserved": reserved(&resources.kube_reserved),
        "enforceNodeAllocatable": ["pods"],
        "localStorageCapacityIsolation": true,
    });
    let reclaim = json!({
        "evictionHard": by_signal(|threshold| threshold.grace_period.is_none().then(|| threshold.amount.to_string())),
        "evictionSoft": by_signal(|threshold| threshold.grace_period.map(|_| threshold.amount.to_string())),
        "evictionSoftGracePeriod": by_signal(|threshold| threshold.grace_period.map(go_duration)),
        "evictionMinimumReclaim": by_signal(|threshold| threshold.minimum_reclaim.map(|amount| amount.to_string())),
        "evictionMaxPodGracePeriod": eviction.max_pod_grace_period.as_secs(),
        "evictionPressureTransitionPeriod": go_duration(eviction.pressure_transition_period),
        "imageGCHighThresholdPercent": image_gc.high_threshold_percent,
        "imageGCLowThresholdPercent": image_gc.low_threshold_percent,
        "imageMinimumGCAge": go_duration(image_gc.minimum_age),
        "imageMaximumGCAge": go_duration(image_gc.maximum_age.unwrap_or_default()),
    });
    [server, pods, limits, reclaim].iter().filter_map(Value::as_object).flat_map(Map::clone).collect()
}

fn reserved(reserved: &Reserved) -> Value {
    let amounts = [
        ("cpu", Quantity::from_milli(reserved.milli_cpu)),
        ("memory", Quantity::from_bytes(reserved.memory_bytes)),
        ("ephemeral-storage", Quantity::from_bytes(reserved.storage_bytes)),
        ("pid", Quantity::from_integer(reserved.pids)),
    ];
    amounts.into_iter().filter(|(_, amount)| !amount.is_zero()).map(|(name, amount)| (name, amount.to_string())).collect()
}
