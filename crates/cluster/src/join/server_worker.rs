//! The worker of `tricorn server --worker`: where it keeps its identity, how it joins, and the roles of its Node.
//!
//! It is an ordinary agent, except that its `agent.json` and `pki/` are in `agent/`, since the server has a `pki/` too.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, Patch, PatchParams};
use kube::runtime::watcher::{self, Event};
use serde_json::{Map, Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tricorn_pki::Role;
use tricorn_pki::files::{read, write_private, write_public};

use super::agent::trusted_authority_hashes;
use super::{AgentJoinConfig, AgentMembership, ServerJoinConfig, TokenSource, join_agent};
use crate::protocol::{BASE_PATH, CreateTokenRequest, CreateTokenResponse};
use crate::server_file::ServerFile;

const AGENT_FILE: &str = "agent.json";
const SUBDIRECTORY: &str = "agent";
/// The files in `pki/` that only a worker has.
const IDENTITY_FILES: [&str; 6] = ["node.key", "node.crt", "kubelet.key", "kubelet.crt", "proxy.key", "proxy.crt"];
/// The lifetime of the token with which the worker joins. It matters only if the process dies before it deletes the token.
const TOKEN_LIFETIME: Duration = Duration::from_mins(10);
const ROLE_LABELS: [&str; 3] = ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/etcd", "node-role.kubernetes.io/worker"];
const LABEL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// An administrator's client of the server in this process, while that serves.
pub type OwnServer = watch::Receiver<Option<kube::Client>>;

/// The directory of `agent.json` and `pki/` for the worker of a server.
pub fn server_worker_dir(data_dir: &Path) -> PathBuf {
    data_dir.join(SUBDIRECTORY)
}

/// The directory of `agent.json` and `pki/` for `tricorn agent`. A server's worker can go on as an agent, as the same node.
pub fn agent_dir(data_dir: &Path) -> PathBuf {
    joined_dir(data_dir).unwrap_or_else(|| data_dir.to_owned())
}

fn joined_dir(data_dir: &Path) -> Option<PathBuf> {
    [data_dir.to_owned(), server_worker_dir(data_dir)].into_iter().find(|dir| dir.join(AGENT_FILE).exists())
}

/// Prepares a locked data directory for a server: checks that a worker in it is of the same cluster and, with `has_worker`, moves an
/// agent's identity out of the server's way.
pub fn share_data_dir(server: &ServerJoinConfig, has_worker: bool) -> Result<()> {
    let data_dir = &server.data_dir;
    let Some(dir) = joined_dir(data_dir) else { return Ok(()) };
    if ServerFile::read(data_dir)?.is_none() {
        if server.servers.is_empty() {
            bail!(
                "the data directory {} belongs to a worker: use --worker --join https://HOST:6443 to make it a server of its cluster too, \
                 or choose another --data-dir",
                data_dir.display()
            );
        }
        server.token.read()?;
        server.token.check_same_cluster(data_dir, &trusted_authority_hashes(&dir.join("pki"))?)?;
    }
    if !has_worker {
        tracing::warn!(
            data_dir = %data_dir.display(),
            "this server has run a worker, and now has no --worker: nothing manages the containers that are left, and its node will be NotReady"
        );
        return Ok(());
    }
    if dir != *data_dir {
        return Ok(());
    }
    let membership = read(&dir.join(AGENT_FILE))?;
    let saved: Value = serde_json::from_str(&membership).with_context(|| format!("read {}", dir.join(AGENT_FILE).display()))?;
    if let Some(name) = saved["name"].as_str().filter(|name| !name.eq_ignore_ascii_case(&server.name)) {
        bail!("the data directory {} belongs to worker {name}, but this server is named {}: use --name {name}", dir.display(), server.name);
    }
    move_identity(data_dir, &membership).with_context(|| format!("move the worker's keys to {}", server_worker_dir(data_dir).display()))
}

/// The originals count until their `agent.json` is gone, so a crash leaves one whole identity.
fn move_identity(data_dir: &Path, membership: &str) -> Result<()> {
    let target = server_worker_dir(data_dir);
    let (old_pki, new_pki) = (data_dir.join("pki"), target.join("pki"));
    std::fs::create_dir_all(&new_pki)?;
    let files: Vec<&str> = IDENTITY_FILES.into_iter().filter(|file| old_pki.join(file).exists()).collect();
    for file in files.iter().chain(&["ca.crt"]) {
        write_private(&new_pki.join(file), &read(&old_pki.join(file))?)?;
    }
    write_public(&target.join(AGENT_FILE), membership)?;
    std::fs::File::open(data_dir)?.sync_all()?;
    std::fs::remove_file(data_dir.join(AGENT_FILE))?;
    std::fs::File::open(data_dir)?.sync_all()?;
    Ok(files.iter().try_for_each(|file| std::fs::remove_file(old_pki.join(file)))?)
}

/// Like [`join_agent`], without a token from the user. A worker that has a valid certificate does not wait for its server.
pub async fn join_own_server(config: &AgentJoinConfig, server: &OwnServer, stop: &CancellationToken) -> Result<Option<AgentMembership>> {
    // This fails if a token is needed. Any other failure recurs below.
    if let Ok(membership) = join_agent(config, stop).await {
        return Ok(membership);
    }
    let mut server = server.clone();
    let serving = async { server.wait_for(Option::is_some).await.ok()?.clone() };
    let Some(Some(admin)) = stop.run_until_cancelled(serving).await else { return Ok(None) };
    let request = CreateTokenRequest {
        role: Role::Agent.as_str().to_owned(),
        description: format!("for the worker of server {}", config.name),
        ttl_seconds: Some(TOKEN_LIFETIME.as_secs().cast_signed()),
    };
    let post = http::Request::post(format!("{BASE_PATH}/tokens")).header(http::header::CONTENT_TYPE, "application/json");
    let created: CreateTokenResponse = admin.request(post.body(serde_json::to_vec(&request)?)?).await.context("create a join token")?;
    let with_token = AgentJoinConfig { token: TokenSource { token: Some(created.token), file: None }, ..config.clone() };
    let joined = join_agent(&with_token, stop).await;
    let delete = http::Request::delete(format!("{BASE_PATH}/tokens/{}", created.info.id)).body(Vec::new())?;
    if let Err(error) = admin.request_text(delete).await {
        tracing::warn!(%error, id = created.info.id, "failed to delete the worker's join token; it expires by itself");
    }
    joined
}

/// Keeps the role labels on the Node `name` until `stop` is cancelled. The server does this, because a node may not choose its roles.
pub async fn keep_role_labels(admin: kube::Client, name: &str, stop: &CancellationToken) {
    let nodes = Api::<Node>::all(admin);
    let (sender, mut missing) = watch::channel(Map::new());
    let selector = watcher::Config::default().fields(&format!("metadata.name={name}"));
    let watching = tricorn_client::reflect(nodes.clone(), selector, stop.clone(), |event| match event {
        Event::InitApply(node) | Event::Apply(node) => drop(sender.send_replace(missing_roles(&node))),
        Event::Init | Event::Delete(_) => drop(sender.send_replace(Map::new())),
        Event::InitDone => {}
    });
    let labelling = async {
        while let Ok(labels) = missing.wait_for(|labels| !labels.is_empty()).await.map(|labels| labels.clone()) {
            let patch = Patch::Merge(json!({"metadata": {"labels": labels}}));
            if let Err(error) = nodes.patch_metadata(name, &PatchParams::default(), &patch).await {
                tracing::debug!(%error, node = name, "failed to set the node's role labels; retrying");
            }
            tokio::time::sleep(LABEL_RETRY_DELAY).await;
        }
    };
    tokio::join!(watching, stop.run_until_cancelled(labelling));
}

/// A label that is there keeps its value, since node selectors written for k3s expect `true`.
fn missing_roles(node: &Node) -> Map<String, Value> {
    let has = |label: &str| node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(label));
    ROLE_LABELS.into_iter().filter(|label| !has(label)).map(|label| (label.to_owned(), "".into())).collect()
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use tricorn_pki::{Authority, JoinToken};

    use super::*;

    fn authority() -> Authority {
        Authority::create("ca", SystemTime::now(), TOKEN_LIFETIME).unwrap()
    }

    /// The data directory of the agent `w1`.
    fn agents_directory(authority: &Authority) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let pki = dir.path().join("pki");
        std::fs::create_dir(&pki).unwrap();
        IDENTITY_FILES.iter().for_each(|file| std::fs::write(pki.join(file), file).unwrap());
        std::fs::write(pki.join("ca.crt"), authority.certificate_pem()).unwrap();
        std::fs::write(dir.path().join(AGENT_FILE), r#"{"name": "w1"}"#).unwrap();
        dir
    }

    fn server(name: &str, dir: &Path, joins: Option<&Authority>) -> ServerJoinConfig {
        let token =
            joins.map(|authority| JoinToken { authority_hash: authority.hash(), role: Role::Server, secret: tricorn_pki::new_secret() });
        ServerJoinConfig {
            name: name.to_owned(),
            data_dir: dir.to_owned(),
            peer_url: String::new(),
            cluster_init: joins.is_none(),
            servers: joins.iter().map(|_| "https://s1:6443".to_owned()).collect(),
            token: TokenSource { token: token.map(|token| token.to_string()), file: None },
            force_new_cluster: false,
        }
    }

    #[test]
    fn an_agent_keeps_its_identity_when_it_becomes_a_server_and_an_agent_again() {
        let authority = authority();
        let dir = agents_directory(&authority);
        for _ in 0..2 {
            share_data_dir(&server("w1", dir.path(), Some(&authority)), true).unwrap();
            assert_eq!(agent_dir(dir.path()), server_worker_dir(dir.path()));
            for file in IDENTITY_FILES {
                assert_eq!(read(&agent_dir(dir.path()).join("pki").join(file)).unwrap(), file);
                assert!(!dir.path().join("pki").join(file).exists(), "{file}");
            }
        }
    }

    #[test]
    fn an_agents_directory_is_refused_and_left_alone_for_another_cluster_or_name() {
        let (own, other) = (authority(), authority());
        let dir = agents_directory(&own);
        for (name, joins, has_worker, expected) in [
            ("w1", None, true, "belongs to a worker"),
            ("w1", None, false, "belongs to a worker"),
            ("w1", Some(&other), true, "another cluster"),
            ("w1", Some(&other), false, "another cluster"),
            ("s2", Some(&own), true, "use --name w1"),
        ] {
            let error = share_data_dir(&server(name, dir.path(), joins), has_worker).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
            assert!(agent_dir(dir.path()) == dir.path() && !server_worker_dir(dir.path()).exists());
        }
    }
}
