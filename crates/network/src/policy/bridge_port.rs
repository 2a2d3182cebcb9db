//! Finds the bridge port of a pod: the host's end of its veth pair.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use futures::TryStreamExt;
use nix::sched::{CloneFlags, setns};
use rtnetlink::packet_route::link::LinkAttribute;
use tokio::sync::oneshot;

use crate::{Error, Result};

/// The name that container runtimes give a pod's interface.
const POD_INTERFACE: &str = "eth0";
const TIMEOUT: Duration = Duration::from_secs(2);

/// The name of the interface at the other end of the pod interface in `netns`.
pub async fn find(netns: &Path) -> Result<String> {
    let name = async {
        let index = tokio::time::timeout(TIMEOUT, peer_index(File::open(netns)?)).await??;
        let name = nix::net::if_::if_indextoname(index)?.to_string_lossy().into_owned();
        if !is_valid_name(&name) {
            return Err(io::Error::other(format!("{name:?} is not the name of a bridge port")));
        }
        Ok(name)
    };
    name.await.map_err(|source| Error::Io { operation: format!("find the bridge port of {POD_INTERFACE} in {}", netns.display()), source })
}

/// Whether the name of an interface can be part of a rule.
pub fn is_valid_name(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

async fn peer_index(netns: File) -> io::Result<u32> {
    // A socket stays in the namespace in which it was opened. The thread ends at once, so nothing else runs there.
    let (runtime, (sender, opened)) = (tokio::runtime::Handle::current(), oneshot::channel());
    std::thread::Builder::new().name("pod-netns".into()).spawn(move || {
        let _runtime = runtime.enter();
        let _ = sender.send(setns(netns, CloneFlags::CLONE_NEWNET).map_err(io::Error::from).and_then(|()| rtnetlink::new_connection()));
    })?;
    let (connection, handle, _) = opened.await.map_err(io::Error::other)??;
    let mut links = std::pin::pin!(handle.link().dump().match_name(POD_INTERFACE).execute());
    let link = tokio::select! {
        link = links.try_next() => link.map_err(io::Error::other)?,
        _ = connection => None,
    };
    let peer = link.into_iter().flat_map(|link| link.attributes).find_map(|attribute| match attribute {
        LinkAttribute::Link(index) => Some(index),
        _ => None,
    });
    peer.ok_or_else(|| io::Error::other("it is not one end of a veth pair"))
}
