//! Asks every server for its report: concurrently, at its own address, and with a deadline.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use http::{Request, Uri};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::assess::{Answer, Failure, assess};
use super::known_servers::{KnownServer, KnownServers};
use super::report::{MemberHealth, READ_TIMEOUT, ServerReport};
use super::summary::{ClusterStatus, Nodes, ServerState};
use crate::protocol::{BASE_PATH, MemberInfo, ServerStatus};
use crate::skew::worker_version;

/// How long a server has to connect and report.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long each step of asking a silent server's peer port may take.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);

/// Finds a cluster's servers and asks them. It remembers them from one run to the next.
pub struct Survey {
    config: kube::Config,
    /// Asked for the member list when no known server answers.
    seeds: Vec<Uri>,
    known: Vec<KnownServer>,
}

impl Survey {
    /// Starts from the member list in the first of `data_dirs` that has this cluster's, then from `config`'s URL and `seeds`.
    pub fn new(config: kube::Config, data_dirs: &[&Path], mut seeds: Vec<Uri>) -> Self {
        let known = data_dirs.iter().find_map(|dir| KnownServers::read(dir, &config.cluster_url));
        seeds.insert(0, config.cluster_url.clone());
        Self { config, seeds, known: known.map(|known| known.servers).unwrap_or_default() }
    }

    /// The cluster's status, at `now` in Unix seconds. Fails if no server is known, or if none accepts the request.
    pub async fn run(&mut self, now: i64) -> Result<ClusterStatus> {
        let mut answers = join_all(self.known.iter().map(|server| self.ask(server))).await;
        let mut seed = None;
        if answers.iter().all(|answer| answer.report.is_err()) {
            match self.ask_seeds().await {
                Ok(answered) => seed = Some(answered),
                Err(why) if answers.is_empty() => bail!("{why}. To ask other servers, run this on one of them, or name them with --server"),
                Err(_) => {}
            }
        }
        let reports = answers.iter().filter_map(|answer| answer.report.as_ref().ok()).chain(seed.as_ref().map(|(_, report)| report));
        if let Some(best) = reports.filter(|report| !report.members.is_empty()).max_by_key(|report| report.freshness()) {
            self.known = best.members.iter().map(|one| KnownServer::of(&one.member, best.api_port)).collect();
        }
        answers.retain(|answer| self.known.contains(&answer.server));
        let unasked = self.known.iter().filter(|server| answers.iter().all(|answer| answer.server != **server));
        let later = join_all(unasked.map(|server| self.ask(server)).collect::<Vec<_>>()).await;
        answers.extend(later);
        answers.sort_by(|a, b| a.server.name.cmp(&b.server.name));

        let in_quorum = answers.iter().find(|answer| answer.report.as_ref().is_ok_and(|report| report.has_quorum));
        let mut nodes_from = in_quorum.and_then(|answer| url_of(&answer.server).ok());
        if let Some((url, report)) = seed {
            let Some(answer) = answers.iter_mut().find(|answer| answer.server.name == report.name) else {
                bail!("{} has no quorum, and is of a release that lists its members only with one", report.name);
            };
            // Behind a load balancer or NAT, this may be the only way to that server.
            if answer.report.is_err() {
                nodes_from = nodes_from.or(report.has_quorum.then_some(url));
                answer.report = Ok(report);
            }
        }
        let refusals: Option<Vec<_>> =
            answers.iter().map(|answer| answer.report.as_ref().err().filter(|failure| failure.state == ServerState::Error)).collect();
        if let Some([first, ..]) = refusals.as_deref() {
            bail!("no server accepts the request: {}", first.reason);
        }
        let nodes = match nodes_from {
            Some(url) => self.nodes(url).await,
            None => None,
        };
        Ok(assess(answers, nodes, now))
    }

    /// The first seed that answers, or why each did not.
    async fn ask_seeds(&self) -> Result<(Uri, ServerReport), String> {
        let mut asked: FuturesUnordered<_> = self.seeds.iter().map(|url| async move { (url, self.report(url.clone()).await) }).collect();
        let mut failures = Vec::new();
        while let Some((url, report)) = asked.next().await {
            match report {
                Ok(report) => return Ok((url.clone(), report)),
                Err(failure) => failures.push(format!("{url}: {}", failure.reason)),
            }
        }
        Err(failures.join("; "))
    }

    async fn ask(&self, server: &KnownServer) -> Answer {
        let report = match async { self.report(url_of(server)?).await }.await {
            Ok(report) if report.name != server.name && server.name != server.id => {
                Err(Failure::new(ServerState::Unreachable, format!("its address leads to the server {}", report.name)))
            }
            Err(failure) if failure.state == ServerState::Silent => Err(ask_peer_port(&server.peer_url).await),
            report => report,
        };
        Answer { server: server.clone(), report }
    }

    fn client(&self, url: Uri) -> kube::Result<kube::Client> {
        let mut config = self.config.clone();
        if url != config.cluster_url {
            // Workers have certificates for their addresses too. Only servers get this name.
            config.tls_server_name = Some("kubernetes".to_owned());
            config.cluster_url = url;
        }
        config.default_retry = false;
        config.try_into()
    }

    async fn report(&self, url: Uri) -> Result<ServerReport, Failure> {
        let api_port = url.port_u16().unwrap_or(443);
        let request = async {
            let client = self.client(url)?;
            match get_report(&client).await? {
                Some(report) => Ok(report),
                None => earlier_release_report(&client, api_port).await,
            }
        };
        match timeout(REQUEST_TIMEOUT, Box::pin(request)).await {
            Ok(report) => report.map_err(|error| failure(&error)),
            Err(_) => Err(Failure::new(ServerState::Silent, format!("no response within {} s", REQUEST_TIMEOUT.as_secs()))),
        }
    }

    /// `None` if the user may not list Nodes, or if that takes too long.
    async fn nodes(&self, url: Uri) -> Option<Nodes> {
        let client = self.client(url).ok()?;
        let list: NodeList = timeout(REQUEST_TIMEOUT, get(&client, "/api/v1/nodes")).await.ok()?.ok()?;
        let mut nodes = Nodes { total: list.items.len(), ..Nodes::default() };
        for Node { status } in &list.items {
            nodes.ready += usize::from(status.conditions.iter().any(|one| one.kind == "Ready" && one.status == "True"));
            if let Some(version) = worker_version(&status.node_info.kubelet_version) {
                *nodes.versions.entry(version.to_owned()).or_default() += 1;
            }
        }
        Some(nodes)
    }
}

fn url_of(server: &KnownServer) -> Result<Uri, Failure> {
    let url = format!("https://{}", server.api).parse();
    url.map_err(|_| Failure::new(ServerState::Unreachable, format!("its peer URL {:?} is invalid", server.peer_url)))
}

/// The report of the server that `client` reaches. `None` if it is of a release that has none.
pub async fn get_report(client: &kube::Client) -> kube::Result<Option<ServerReport>> {
    match get(client, &format!("{BASE_PATH}/health")).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        report => report.map(Some),
    }
}

/// What release 0.1 can tell.
async fn earlier_release_report(client: &kube::Client, api_port: u16) -> kube::Result<ServerReport> {
    let members: Option<Vec<MemberInfo>> =
        timeout(READ_TIMEOUT, get(client, &format!("{BASE_PATH}/members"))).await.ok().and_then(Result::ok);
    let status: ServerStatus = get(client, &format!("{BASE_PATH}/status")).await?;
    Ok(ServerReport {
        name: status.name,
        version: status.version,
        leader: Some(status.leader).filter(|name| !name.is_empty()),
        term: status.term,
        revision: status.revision,
        applied: status.applied,
        has_quorum: members.is_some(),
        stalled: status.stalled,
        damaged: status.damaged,
        members: members.into_iter().flatten().map(|member| MemberHealth { member, reachable: None }).collect(),
        api_port,
        ..ServerReport::default()
    })
}

async fn get<T: DeserializeOwned>(client: &kube::Client, path: &str) -> kube::Result<T> {
    client.request(Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError)?).await
}

fn failure(error: &kube::Error) -> Failure {
    if let kube::Error::Api(status) = error {
        return Failure::new(ServerState::Error, &status.message);
    }
    let causes = || std::iter::successors(Some(error as &(dyn std::error::Error + 'static)), |error| error.source());
    let state = causes().filter_map(|cause| cause.downcast_ref::<io::Error>()).find_map(connection_state);
    Failure::new(state.unwrap_or(ServerState::Error), causes().last().map(ToString::to_string).unwrap_or_default())
}

fn connection_state(error: &io::Error) -> Option<ServerState> {
    match error.kind() {
        ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset => Some(ServerState::Down),
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable | ErrorKind::TimedOut => Some(ServerState::Unreachable),
        _ => None,
    }
}

/// Finds out why an API does not respond. A server opens its peer port at once, but serves its API only after it has found a leader.
async fn ask_peer_port(peer_url: &str) -> Failure {
    let address = peer_url.parse::<Uri>().ok().and_then(|url| Some(url.authority()?.to_string())).unwrap_or_default();
    let stream = match timeout(PEER_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            return Failure::new(ServerState::Silent, "its API does not respond, and its store is not open yet");
        }
        _ => return Failure::new(ServerState::Unreachable, format!("no response within {} s", REQUEST_TIMEOUT.as_secs())),
    };
    // Nothing is sent or trusted: it only matters whether a process completes the handshake.
    let handshake = async {
        let tls = TlsConnector::from(Arc::new(tricorn_pki::unverified_client_config().ok()?));
        tls.connect("kubernetes".try_into().ok()?, stream).await.ok()
    };
    match timeout(PEER_TIMEOUT, Box::pin(handshake)).await {
        Ok(Some(_)) => Failure::new(ServerState::Waiting, "its store runs, but it serves no API until it has found a leader and caught up"),
        _ => Failure::new(ServerState::Silent, "its host accepts connections, but the process does not respond"),
    }
}

/// The few fields of Nodes that are needed.
#[derive(Deserialize)]
struct NodeList {
    items: Vec<Node>,
}

#[derive(Deserialize)]
struct Node {
    #[serde(default)]
    status: NodeStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeStatus {
    conditions: Vec<Condition>,
    node_info: NodeInfo,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeInfo {
    kubelet_version: String,
}

#[derive(Deserialize)]
struct Condition {
    #[serde(rename = "type")]
    kind: String,
    status: String,
}
