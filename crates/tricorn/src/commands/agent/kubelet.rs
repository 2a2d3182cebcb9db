//! The kubelet's flags of `tricorn agent`. Those that upstream's kubelet has too have its names and syntax.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use k8s_openapi::api::core::v1::Taint;
use tricorn_admission::plugins::is_reserved_node_label;
use tricorn_kubelet::KubeletConfig;
use tricorn_kubelet::cgroup::Driver;
use tricorn_kubelet::eviction::{EvictionConfig, EvictionFlags};
use tricorn_kubelet::images::gc::ImageGcConfig;
use tricorn_kubelet::images::registries::Registries;
use tricorn_kubelet::resources::{Reserved, ResourceConfig};

use crate::units;

/// All of the kubelet's flags.
#[derive(clap::Args)]
pub struct Flags {
    #[command(flatten)]
    node: NodeFlags,
    #[command(flatten)]
    runtime: RuntimeFlags,
    #[command(flatten)]
    resources: ResourceFlags,
    #[command(flatten)]
    pressure: PressureFlags,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Node and pods")]
struct NodeFlags {
    /// Label to set when the node registers, as KEY=VALUE (repeatable)
    #[arg(long, env = "TRICORN_NODE_LABEL", value_name = "LABEL", value_delimiter = ',')]
    node_label: Vec<String>,
    /// Taint to set when the node registers, as KEY[=VALUE]:EFFECT (repeatable)
    #[arg(long, env = "TRICORN_NODE_TAINT", value_name = "TAINT", value_delimiter = ',')]
    node_taint: Vec<String>,
    /// Directory of static pod manifests [default: manifests in the data directory]
    #[arg(long, env = "TRICORN_POD_MANIFEST_PATH", value_name = "DIR")]
    pod_manifest_path: Option<PathBuf>,
    /// Directory for the volumes of the local-path StorageClass [default: storage in the data directory]
    #[arg(long, env = "TRICORN_LOCAL_STORAGE_DIR", value_name = "DIR")]
    local_storage_dir: Option<PathBuf>,
    /// Directory that is shared with CSI drivers and device plugins
    #[arg(long, env = "TRICORN_KUBELET_DIR", value_name = "DIR", default_value = "/var/lib/kubelet")]
    kubelet_dir: PathBuf,
    /// Directory in memory for containerd's state and the agent's checkpoints
    #[arg(long, env = "TRICORN_RUN_DIR", value_name = "DIR", default_value = "/run/tricorn")]
    run_dir: PathBuf,
    /// The host's resolver configuration [default: /etc/resolv.conf; for pods, systemd-resolved's upstream file if that lists only its
    /// stub]
    #[arg(long, env = "TRICORN_RESOLV_CONF", value_name = "FILE")]
    resolv_conf: Option<PathBuf>,
    /// Sysctls outside Kubernetes' safe set that pods may set, such as net.core.somaxconn or kernel.msg*
    #[arg(long, env = "TRICORN_ALLOWED_UNSAFE_SYSCTLS", value_delimiter = ',', value_name = "NAMES")]
    allowed_unsafe_sysctls: Vec<String>,
    /// Directory for pod logs. Links for log collectors go into `containers` beside it
    #[arg(long, env = "TRICORN_POD_LOGS_DIR", value_name = "DIR", default_value = "/var/log/pods")]
    pod_logs_dir: PathBuf,
    /// Size at which a container's log is rotated
    #[arg(long, env = "TRICORN_CONTAINER_LOG_MAX_SIZE", value_name = "SIZE", default_value = "10Mi", value_parser = units::bytes::<u64>(1024..))]
    container_log_max_size: u64,
    /// Number of log files that are kept for a container
    #[arg(long, env = "TRICORN_CONTAINER_LOG_MAX_FILES", value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u16).range(2..))]
    container_log_max_files: u16,
    /// How long a shutdown of the host waits for pods to stop; 0 turns this off
    #[arg(long, env = "TRICORN_SHUTDOWN_GRACE_PERIOD", value_name = "TIME", default_value = "30s", value_parser = units::duration)]
    shutdown_grace_period: Duration,
    /// The last part of that time, which is kept for critical pods [default: a third of it]
    #[arg(long, env = "TRICORN_SHUTDOWN_GRACE_PERIOD_CRITICAL_PODS", value_name = "TIME", value_parser = units::duration)]
    shutdown_grace_period_critical_pods: Option<Duration>,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Container runtime and images")]
struct RuntimeFlags {
    /// Path of containerd [default: found on PATH]
    #[arg(long, env = "TRICORN_CONTAINERD", value_name = "FILE")]
    containerd: Option<PathBuf>,
    /// Path of runc [default: found on PATH]
    #[arg(long, env = "TRICORN_RUNC", value_name = "FILE")]
    runc: Option<PathBuf>,
    /// Socket of a running CRI runtime to use instead of the agent's own containerd, such as unix:///run/crio/crio.sock
    #[arg(long, env = "TRICORN_CONTAINER_RUNTIME_ENDPOINT", value_name = "SOCKET", value_parser = parse_socket, conflicts_with_all = ["containerd", "runc"])]
    container_runtime_endpoint: Option<PathBuf>,
    /// Directory of image archives to import at every start [default: images in the data directory]
    #[arg(long, env = "TRICORN_IMAGES_DIR", value_name = "DIR")]
    images_dir: Option<PathBuf>,
    /// Registry mirrors, TLS settings and credentials, in k3s' format [default: /etc/tricorn/registries.yaml, if it exists]
    #[arg(long, env = "TRICORN_PRIVATE_REGISTRY", value_name = "FILE")]
    private_registry: Option<PathBuf>,
    /// Disk usage at which unused images are removed; 100 turns this off
    #[arg(long, env = "TRICORN_IMAGE_GC_HIGH_THRESHOLD", value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(..=100))]
    #[arg(default_value_t = ImageGcConfig::default().high_threshold_percent)]
    image_gc_high_threshold: u8,
    /// Disk usage at which their removal stops
    #[arg(long, env = "TRICORN_IMAGE_GC_LOW_THRESHOLD", value_name = "PERCENT", value_parser = clap::value_parser!(u8).range(..=100))]
    #[arg(default_value_t = ImageGcConfig::default().low_threshold_percent)]
    image_gc_low_threshold: u8,
    /// Age below which an image is not removed
    #[arg(long, env = "TRICORN_IMAGE_MINIMUM_GC_AGE", value_name = "TIME", default_value = "2m", value_parser = units::duration)]
    image_minimum_gc_age: Duration,
    /// Remove images that have been unused for this long, whatever the disk usage
    #[arg(long, env = "TRICORN_IMAGE_MAXIMUM_GC_AGE", value_name = "TIME", value_parser = units::duration)]
    image_maximum_gc_age: Option<Duration>,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Resources")]
struct ResourceFlags {
    /// Maximum number of pods on the node
    #[arg(long, env = "TRICORN_MAX_PODS", value_name = "N", default_value_t = 110)]
    max_pods: u32,
    /// What pods must leave for the operating system, such as cpu=500m,memory=1Gi,ephemeral-storage=5Gi,pid=1000
    #[arg(long, env = "TRICORN_SYSTEM_RESERVED", value_name = "LIST", value_delimiter = ',')]
    system_reserved: Vec<String>,
    /// What pods must leave for the agent, the runtime and a server, in the same form
    #[arg(long, env = "TRICORN_KUBE_RESERVED", value_name = "LIST", value_delimiter = ',')]
    kube_reserved: Vec<String>,
    /// Maximum number of processes and threads in a pod
    #[arg(long, env = "TRICORN_POD_MAX_PIDS", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pod_max_pids: Option<u32>,
    /// cgroupfs or systemd [default: systemd if the host runs it]
    #[arg(long, env = "TRICORN_CGROUP_DRIVER", value_name = "DRIVER")]
    cgroup_driver: Option<Driver>,
    /// Parent cgroup of this node's pods [default: /tricorn/NAME]
    #[arg(long, env = "TRICORN_CGROUP_ROOT", value_name = "CGROUP")]
    cgroup_root: Option<String>,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Eviction")]
struct PressureFlags {
    /// Thresholds at which pods are evicted at once, such as 'memory.available<500Mi,nodefs.available<10%' [default: 100Mi of memory, and
    /// 5% of disk space and inodes]
    #[arg(long, env = "TRICORN_EVICTION_HARD", value_name = "LIST", value_delimiter = ',')]
    eviction_hard: Option<Vec<String>>,
    /// Thresholds at which pods are evicted after a grace period
    #[arg(long, env = "TRICORN_EVICTION_SOFT", value_name = "LIST", value_delimiter = ',')]
    eviction_soft: Option<Vec<String>>,
    /// The grace period of each soft threshold, such as memory.available=1m30s
    #[arg(long, env = "TRICORN_EVICTION_SOFT_GRACE_PERIOD", value_name = "LIST", value_delimiter = ',')]
    eviction_soft_grace_period: Option<Vec<String>>,
    /// How much to reclaim beyond a threshold, such as nodefs.available=1Gi
    #[arg(long, env = "TRICORN_EVICTION_MINIMUM_RECLAIM", value_name = "LIST", value_delimiter = ',')]
    eviction_minimum_reclaim: Option<Vec<String>>,
    /// Longest termination grace period of a pod that a soft threshold evicts
    #[arg(long, env = "TRICORN_EVICTION_MAX_POD_GRACE_PERIOD", value_name = "TIME", value_parser = units::seconds::<u32>(..))]
    eviction_max_pod_grace_period: Option<u32>,
    /// How long a pressure condition stays after the pressure has ended [default: 5m]
    #[arg(long, env = "TRICORN_EVICTION_PRESSURE_TRANSITION_PERIOD", value_name = "TIME", value_parser = units::duration)]
    eviction_pressure_transition_period: Option<Duration>,
}

impl Flags {
    /// Validates the flags, before the join, which may wait a long time for a server. `data_dir` is absolute.
    pub fn config(self, name: &str, node_ip: IpAddr, data_dir: &Path) -> Result<KubeletConfig> {
        let mut config = KubeletConfig::new(name, node_ip, &data_dir.join("agent"));
        config.version = crate::version::GIT_VERSION.to_owned();
        config.flags = crate::process::flags::recorded_for_worker();
        self.node.apply(&mut config, data_dir)?;
        self.runtime.apply(&mut config, data_dir)?;
        self.resources.apply(&mut config)?;
        config.eviction = self.pressure.config()?;
        Ok(config)
    }
}

impl NodeFlags {
    fn apply(self, config: &mut KubeletConfig, data_dir: &Path) -> Result<()> {
        config.node_labels = self.node_label.iter().map(|label| parse_label(label)).collect::<Result<BTreeMap<_, _>>>()?;
        config.taints = self.node_taint.iter().map(|taint| parse_taint(taint)).collect::<Result<_>>()?;
        check_labels_and_taints(config)?;
        config.static_pods_dir = absolute(&self.pod_manifest_path.unwrap_or_else(|| data_dir.join("manifests")))?;
        config.local_storage_dir = absolute(&self.local_storage_dir.unwrap_or_else(|| data_dir.join("storage")))?;
        config.kubelet_dir = absolute(&self.kubelet_dir)?;
        config.run_dir = absolute(&self.run_dir)?;
        ensure!(
            !["/run", "/var/run"].iter().any(|shared| config.run_dir == Path::new(shared)),
            "--run-dir needs a directory of its own, such as /run/tricorn: the host's containerd has its state in /run/containerd"
        );
        config.resolv_conf = self.resolv_conf;
        config.allowed_unsafe_sysctls = self.allowed_unsafe_sysctls;
        config.pod_logs_dir = absolute(&self.pod_logs_dir)?;
        config.container_logs_dir = config.pod_logs_dir.with_file_name("containers");
        config.node_logs_dir = "/var/log".into();
        config.container_log_max_bytes = self.container_log_max_size;
        config.container_log_max_files = self.container_log_max_files.into();
        config.shutdown_grace_period = self.shutdown_grace_period;
        config.shutdown_grace_period_critical_pods = self.shutdown_grace_period_critical_pods.unwrap_or(self.shutdown_grace_period / 3);
        ensure!(
            config.shutdown_grace_period_critical_pods <= config.shutdown_grace_period,
            "--shutdown-grace-period-critical-pods is a part of --shutdown-grace-period, and must not be longer"
        );
        Ok(())
    }
}

impl RuntimeFlags {
    fn apply(self, config: &mut KubeletConfig, data_dir: &Path) -> Result<()> {
        ensure!(
            self.image_gc_low_threshold < self.image_gc_high_threshold,
            "--image-gc-low-threshold ({}) must be below --image-gc-high-threshold ({})",
            self.image_gc_low_threshold,
            self.image_gc_high_threshold
        );
        let maximum_age = self.image_maximum_gc_age.filter(|age| !age.is_zero());
        ensure!(
            maximum_age.is_none_or(|age| age > self.image_minimum_gc_age),
            "--image-maximum-gc-age must be longer than --image-minimum-gc-age"
        );
        config.image_gc = ImageGcConfig {
            high_threshold_percent: self.image_gc_high_threshold,
            low_threshold_percent: self.image_gc_low_threshold,
            minimum_age: self.image_minimum_gc_age,
            maximum_age,
        };
        Registries::load(self.private_registry.as_deref())?;
        config.private_registry = self.private_registry;
        config.images_dir = absolute(&self.images_dir.unwrap_or_else(|| data_dir.join("images")))?;
        config.runtime_endpoint = self.container_runtime_endpoint;
        if config.runtime_endpoint.is_none() {
            config.containerd = find_program(self.containerd, "containerd")?;
            config.runc = find_program(self.runc, "runc")?;
        }
        Ok(())
    }
}

impl ResourceFlags {
    fn apply(self, config: &mut KubeletConfig) -> Result<()> {
        let reserved = |flag: &str, items: &[String]| match items {
            [] => Ok(Reserved::default()),
            items => items.join(",").parse().map_err(|problem| anyhow!("{flag}: {problem}")),
        };
        config.max_pods = self.max_pods;
        config.resources = ResourceConfig {
            system_reserved: reserved("--system-reserved", &self.system_reserved)?,
            kube_reserved: reserved("--kube-reserved", &self.kube_reserved)?,
            pod_max_pids: self.pod_max_pids,
            cgroup_driver: self.cgroup_driver,
        };
        if let Some(root) = self.cgroup_root {
            config.cgroup_parent = root;
        }
        Ok(())
    }
}

impl PressureFlags {
    fn config(self) -> Result<EvictionConfig> {
        // The flags are lists so that the configuration file can have one item a line.
        let [hard, soft, grace, reclaim] =
            [self.eviction_hard, self.eviction_soft, self.eviction_soft_grace_period, self.eviction_minimum_reclaim]
                .map(|items| items.map(|items| items.join(",")));
        let flags = EvictionFlags {
            hard: hard.as_deref(),
            soft: soft.as_deref(),
            soft_grace_period: grace.as_deref(),
            minimum_reclaim: reclaim.as_deref(),
            max_pod_grace_period: self.eviction_max_pod_grace_period.map(|seconds| Duration::from_secs(seconds.into())),
            pressure_transition_period: self.eviction_pressure_transition_period,
        };
        EvictionConfig::parse(flags).map_err(anyhow::Error::msg)
    }
}

/// containerd and plugins get these paths, and have other working directories.
fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).with_context(|| format!("find {}", path.display()))
}

fn parse_socket(text: &str) -> Result<PathBuf, &'static str> {
    let path = Path::new(text.strip_prefix("unix://").unwrap_or(text));
    if path.is_absolute() { Ok(path.into()) } else { Err("expected a Unix socket, such as unix:///run/crio/crio.sock") }
}

/// The given path, or else the first `name` on `PATH` or in the usual directories.
fn find_program(given: Option<PathBuf>, name: &str) -> Result<PathBuf> {
    if let Some(path) = given {
        return if path.is_file() {
            absolute(&path)
        } else {
            bail!("{} does not exist: pass the path of {name} as --{name}", path.display())
        };
    }
    let path = std::env::var("PATH").unwrap_or_default();
    let dirs = path.split(':').chain(["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin"]).filter(|dir| !dir.is_empty());
    let found = dirs.map(|dir| Path::new(dir).join(name)).find(|path| path.is_file());
    found
        .with_context(|| format!("{name} is not installed: on Debian or Ubuntu run `apt-get install {name}`, or pass its path as --{name}"))
}

/// Refuses what could never be set. The agent would otherwise retry forever, without a Node.
fn check_labels_and_taints(config: &KubeletConfig) -> Result<()> {
    let registered = tricorn_kubelet::node_labels(config);
    for (key, value) in &config.node_labels {
        ensure!(
            !is_reserved_node_label(key),
            "--node-label {key}: a node may not give itself this label: use a prefix outside kubernetes.io and k8s.io, or \
             node.kubernetes.io/, or set it as an administrator with `kubectl label node {} {key}={value}`",
            config.node_name
        );
        if let Some(own) = registered.get(key).filter(|own| *own != value) {
            bail!("--node-label {key}={value}: the kubelet sets this label to {own}: remove it");
        }
    }
    for (index, taint) in config.taints.iter().enumerate() {
        let is_repeated = config.taints[..index].iter().any(|earlier| earlier.key == taint.key && earlier.effect == taint.effect);
        ensure!(!is_repeated, "--node-taint: {}:{} is given twice: keep one of them", taint.key, taint.effect);
    }
    Ok(())
}

fn parse_label(text: &str) -> Result<(String, String)> {
    let (key, value) = text.split_once('=').with_context(|| format!("label {text:?}: expected KEY=VALUE"))?;
    let problems = [tricorn_meta::names::qualified_name(key), tricorn_meta::names::label_value(value)].concat();
    match problems.first() {
        None => Ok((key.to_owned(), value.to_owned())),
        Some(problem) => bail!("label {text:?}: {problem}"),
    }
}

fn parse_taint(text: &str) -> Result<Taint> {
    let (rest, effect) = text.rsplit_once(':').with_context(|| format!("taint {text:?}: expected KEY[=VALUE]:EFFECT"))?;
    if !["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect) {
        bail!("taint {text:?}: the effect must be NoSchedule, PreferNoSchedule or NoExecute");
    }
    let (key, value) = rest.split_once('=').map_or((rest, None), |(key, value)| (key, Some(value.to_owned())));
    let problems = [tricorn_meta::names::qualified_name(key), tricorn_meta::names::label_value(value.as_deref().unwrap_or_default())];
    match problems.concat().first() {
        None => Ok(Taint { key: key.to_owned(), value, effect: effect.to_owned(), time_added: None }),
        Some(problem) => bail!("taint {text:?}: {problem}"),
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    fn config(line: &str) -> Result<KubeletConfig> {
        let arguments = ["agent", "--container-runtime-endpoint=unix:///run/crio.sock"].into_iter().chain(line.split_whitespace());
        let matches = Flags::augment_args(Command::new("agent")).try_get_matches_from(arguments)?;
        Flags::from_arg_matches(&matches)?.config("w1", [192, 0, 2, 1].into(), Path::new("/data"))
    }

    #[test]
    fn flags_reach_the_kubelet() {
        let config =
            config("--system-reserved cpu=1 --system-reserved memory=1Ki --eviction-hard memory.available<1Mi --shutdown-grace-period 0")
                .unwrap();
        assert_eq!((config.resources.system_reserved.milli_cpu, config.resources.system_reserved.memory_bytes), (1000, 1024));
        assert_eq!(config.eviction.hard_memory_bytes(1 << 30), 1 << 20);
        assert_eq!(config.shutdown_grace_period_critical_pods, Duration::ZERO);
        let paths = [config.runtime_socket(), config.static_pods_dir, config.container_logs_dir];
        assert_eq!(paths, ["/run/crio.sock", "/data/manifests", "/var/log/containers"].map(PathBuf::from));
    }

    #[test]
    fn a_bad_value_is_refused_with_its_flag() {
        for line in [
            "--kube-reserved memory=lots",
            "--eviction-hard memory<1Gi",
            "--image-gc-high-threshold 50",
            "--image-maximum-gc-age 1m",
            "--container-log-max-size 10m",
            "--shutdown-grace-period-critical-pods 1m",
            "--cgroup-driver other",
            "--node-taint a=1:NoSchedule,a=2:NoSchedule",
            "--node-label node-role.kubernetes.io/builder=yes",
            "--node-label node-restriction.kubernetes.io/a=b",
            "--node-label kubernetes.io/hostname=other",
            "--run-dir /run/",
            "--runc /usr/sbin/runc",
        ] {
            let (flag, message) = (line.split(' ').next().unwrap(), format!("{:#}", config(line).unwrap_err()));
            assert!(message.contains(flag), "{line}: {message}");
        }
    }

    #[test]
    fn labels_and_taints_are_parsed_and_validated() {
        config("--node-label node.kubernetes.io/a=b,topology.kubernetes.io/zone=a,kubernetes.io/hostname=w1").unwrap();
        assert_eq!(parse_label("disk=fast").unwrap(), ("disk".into(), "fast".into()));
        let taint = parse_taint("gpu=yes:NoSchedule").unwrap();
        assert_eq!((taint.key.as_str(), taint.value.as_deref(), taint.effect.as_str()), ("gpu", Some("yes"), "NoSchedule"));
        assert_eq!(parse_taint("gpu:NoExecute").unwrap().value, None);
        for bad in ["disk", "a b=c"] {
            assert!(parse_label(bad).is_err(), "{bad}");
        }
        for bad in ["gpu", "gpu:Never", ":NoExecute", "gpu=a b:NoExecute"] {
            assert!(parse_taint(bad).is_err(), "{bad}");
        }
    }
}
