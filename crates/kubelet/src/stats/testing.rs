//! A node with one running pod, whose cgroups are plain files.

use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::cgroup::Hierarchy;
use super::{Snapshot, pod_stats, snapshot};
use crate::context::Context;
use crate::pod::observed::{ContainerInstance, Observed, Sandbox, State};

pub fn hierarchy(mount: &Path, files: &[(impl AsRef<Path>, &str)]) -> Hierarchy {
    for (path, text) in files {
        std::fs::create_dir_all(mount.join(path).parent().unwrap()).unwrap();
        std::fs::write(mount.join(path), text).unwrap();
    }
    Hierarchy::at(mount)
}

/// The pod `shop/web`, whose container `app` has used 1.5 s of CPU and has a working set of 3000 bytes. An earlier instance has exited.
pub async fn node(root: &Path) -> (Arc<Context>, Snapshot) {
    let mut context = crate::testing::context(crate::testing::config(root), crate::testing::unreachable_api());
    let pod = json!({"metadata": {"name": "web", "namespace": "shop", "uid": "u"}, "spec": {"containers": [{"name": "app"}]}});
    let pod: Pod = serde_json::from_value(pod).unwrap();
    let (parent, process) = (context.resources.pod_cgroup_path(&pod), std::process::id().to_string());
    let mut files = vec![("cgroup.controllers".to_owned(), "")];
    for child in ["", "/cri-containerd-new.scope"] {
        let contents = [
            ("cpu.stat", "usage_usec 1500000\n"),
            ("cpu.pressure", "some avg10=0.10 avg60=0.00 avg300=0.00 total=2000000\nfull avg10=0.00 avg60=0.00 avg300=0.00 total=0\n"),
            ("memory.current", "4000\n"),
            ("memory.stat", "inactive_file 1000\n"),
            ("cgroup.procs", if child.is_empty() { "" } else { &process }),
        ];
        files.extend(contents.map(|(file, text)| (format!("{}{child}/{file}", parent.trim_matches('/')), text)));
    }
    context.stats.cgroups = hierarchy(&root.join("cgroup"), &files);
    let started = Timestamp::from_second(1000).unwrap();
    let instance =
        |id: &str, state| ContainerInstance { id: id.into(), name: "app".into(), image: "app:1".into(), state, ..Default::default() };
    let observed = Observed {
        sandboxes: vec![Sandbox { id: "sandbox".into(), attempt: 0, ready: true, created: started, addresses: Vec::new() }],
        containers: vec![instance("new", State::Running { started }), instance("old", State::Unknown)],
    };
    let context = Arc::new(context);
    let pods = vec![pod_stats(&context, Arc::new(pod), Arc::new(observed)).unwrap()];
    let snapshot = Snapshot { pods, ..snapshot(&context, false).await };
    (context, snapshot)
}
