//! A kubelet's shared state for tests.

use std::path::Path;
use std::sync::Arc;

use crate::config::KubeletConfig;
use crate::context::Context;
use crate::cri::Cri;
use crate::images::pull::ImagePuller;
use crate::runtime::RuntimeInfo;

/// The configuration of the node `w1`, with all of its directories below `root`.
pub fn config(root: &Path) -> KubeletConfig {
    KubeletConfig::new("w1", [127, 0, 0, 1].into(), root)
}

/// A client whose servers are all down.
pub fn unreachable_api() -> kube::Client {
    let down = tower::service_fn(async |_| Err::<http::Response<kube::client::Body>, _>(std::io::Error::other("down")));
    tricorn_client::in_process(down, "default")
}

/// A context without pods, whose managers do not run. Its runtime is whatever listens at [`KubeletConfig::runtime_socket`].
pub fn context(config: KubeletConfig, client: kube::Client) -> Context {
    for path in [config.pods_dir(), config.checkpoints_dir()] {
        std::fs::create_dir_all(path).unwrap();
    }
    let cri = Cri::new(&config.runtime_socket());
    let puller = ImagePuller::new(&config, cri.clone()).unwrap();
    let runtime = RuntimeInfo { name: "containerd".into(), ..Default::default() };
    Context::new(config, cri, runtime, puller, client, tricorn_client::Recorder::silent(), Arc::new(crate::network::OpenNetwork)).unwrap()
}
