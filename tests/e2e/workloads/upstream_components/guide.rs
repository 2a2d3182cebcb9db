//! Runs the commands of `docs/upstream-components.md` on the hosts of a test cluster.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tricorn_bench::node::{SYSCTL_GUARD, test_host_config};
use tricorn_bench::proxy::KUBE_PROXY_FLAGS;
use tricorn_e2e::{TestCluster, binary, run_within};
use tricorn_testbed::{BareHost, CLIENT, exec_command};

use crate::workloads::guestbook::build_images;

const TIMEOUT: Duration = Duration::from_mins(2);

/// A cluster with an empty host, [`CLIENT`], for upstream's kubelet. All hosts share one working directory, so no file is copied.
pub struct Guide<'a> {
    cluster: &'a TestCluster,
    node: BareHost,
    /// Runs before the guide's commands, and keeps the programs from changing the machine.
    prelude: String,
}

impl<'a> Guide<'a> {
    /// `programs` is the folder with upstream's programs.
    pub async fn new(cluster: &'a TestCluster, programs: &Path) -> Self {
        let (dir, work) = (cluster.testbed.dir(), cluster.scratch("guide"));
        let node = cluster.testbed.power_on_client().await.unwrap();
        std::fs::create_dir_all(dir.join("logs").join(CLIENT)).unwrap();
        std::fs::create_dir_all(work.join("kubelet.d")).unwrap();
        let config = test_host_config(&dir.join(CLIENT).join("agent/containerd/c.sock"), &node.cgroup_root);
        std::fs::write(work.join("kubelet.d/test.conf"), config.to_string()).unwrap();
        std::fs::write(work.join("sysctl-guard"), SYSCTL_GUARD).unwrap();
        let prelude = format!(
            r#"cd '{work}'
            export PATH='{programs}':$PATH KUBECONFIG='{dir}/s1/kubeconfig'
            tricorn() {{ '{binary}' "$@"; }}
            kube-controller-manager() {{ command kube-controller-manager "$@" --flex-volume-plugin-dir /run/volume-plugins; }}
            kube-proxy() {{ command kube-proxy "$@" {proxy_flags}; }}
            kubelet() {{ sh -e sysctl-guard kubelet "$@" --config-dir kubelet.d; }}"#,
            work = work.display(),
            programs = programs.display(),
            dir = dir.display(),
            binary = std::path::absolute(binary()).unwrap().display(),
            proxy_flags = KUBE_PROXY_FLAGS.join(" "),
        );
        Self { cluster, node, prelude }
    }

    /// Runs the block of commands that contains `text`.
    pub async fn run(&self, host: &str, text: &str) {
        self.on(host, &["bash", "-euo", "pipefail", "-c", &format!("{}\n{}", self.prelude, self.block(text))]).await;
    }

    /// Starts the block that ends by running `program`, which then runs until the host is off.
    pub async fn start(&self, host: &str, program: &str) {
        let log = self.cluster.testbed.dir().join(format!("logs/{host}/{program}.log"));
        let script = format!("exec >'{}' 2>&1\n{}\n{}", log.display(), self.prelude, self.block(&format!("\n{program} --")));
        self.on(host, &["setsid", "--fork", "bash", "-euo", "pipefail", "-c", &script]).await;
    }

    /// Starts containerd on the empty host, with the images that the test needs.
    pub async fn start_containerd(&self) {
        let (dir, images) = (self.cluster.testbed.dir(), build_images().await);
        let script = tests_dir().join("e2e/workloads/upstream_components/containerd.sh");
        let archives = [dir.join("images/web-v1.tar"), images.join("postgres.tar"), images.join("guestbook.tar")];
        let argv = [[script, dir.join("w1"), dir.join(CLIENT), self.node.cgroup_root.clone().into()].as_slice(), &archives].concat();
        self.on(CLIENT, &argv.iter().map(|word| word.to_str().unwrap()).collect::<Vec<_>>()).await;
    }

    /// Kills what runs on the empty host.
    pub async fn finish(self) {
        self.node.host.power_off().await.unwrap();
    }

    /// The one block of commands that contains `text`, with this cluster's addresses and directories.
    fn block(&self, text: &str) -> String {
        let guide = std::fs::read_to_string(tests_dir().join("../docs/upstream-components.md")).unwrap();
        let found: Vec<&str> = guide.split("```").filter_map(|part| part.strip_prefix("sh")).filter(|block| block.contains(text)).collect();
        let [block] = found[..] else { panic!("{} blocks of the guide contain {text:?}", found.len()) };
        let dir = self.cluster.testbed.dir().display();
        block
            .replace("10.0.0.", "172.30.0.")
            .replace("/var/lib/tricorn", &format!("{dir}/s1"))
            .replace("/etc/cni/net.d", &format!("{dir}/{CLIENT}/agent/cni/conf"))
    }

    async fn on(&self, host: &str, argv: &[&str]) {
        let argv: Vec<String> = argv.iter().copied().map(str::to_owned).collect();
        let command =
            if host == CLIENT { self.node.host.command(&argv).unwrap() } else { exec_command(self.cluster.file(), host, &argv).unwrap() };
        let arguments: Vec<_> = command.as_std().get_args().collect();
        run_within(TIMEOUT, command.as_std().get_program(), &arguments, &[]).await.ok();
    }
}

fn tests_dir() -> PathBuf {
    std::env::var("CARGO_MANIFEST_DIR").unwrap().into()
}
