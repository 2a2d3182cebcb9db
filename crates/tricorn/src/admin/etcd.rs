//! Administers `tricorn etcd`, or an etcd, through the etcd v3 API.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt, TryStreamExt};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};
use tricorn_bench::ClientTls;
use tricorn_etcd_api::REASON_METADATA_KEY;
use tricorn_proto::etcdserverpb::auth_client::AuthClient;
use tricorn_proto::etcdserverpb::cluster_client::ClusterClient;
use tricorn_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use tricorn_proto::etcdserverpb::{
    AlarmRequest, AuthenticateRequest, Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MemberUpdateRequest, MoveLeaderRequest, SnapshotRequest, StatusRequest,
};
use tricorn_proto::tricornpb::QuotaRequest;
use tricorn_proto::tricornpb::quota_client::QuotaClient;

use super::store::StoreAdmin;
use tricorn_cluster::protocol::{MemberInfo, QuotaInfo, find_member};

/// The timeout of a request, and of each chunk of a snapshot.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for connecting to an endpoint and getting its status.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// The flags that select a standalone store and the user.
#[derive(clap::Args)]
pub struct Endpoints {
    /// Client URLs of `tricorn etcd` or etcd, instead of a kubeconfig. Of several, a voter that has a leader is used
    #[arg(long, value_delimiter = ',', global = true)]
    endpoints: Vec<String>,
    #[command(flatten)]
    tls: ClientTls,
    /// User name for --endpoints
    #[arg(long, global = true)]
    user: Option<String>,
    /// File that contains the password of --user
    #[arg(long, global = true)]
    password_file: Option<PathBuf>,
}

/// The resolved flags. The password is read only once, because its file may be a pipe.
#[derive(Clone)]
struct Connector {
    endpoints: Vec<String>,
    tls: ClientTls,
    login: Option<AuthenticateRequest>,
}

/// A connection to one member.
#[derive(Clone)]
pub struct EtcdAdmin {
    connector: Connector,
    channel: Channel,
    token: Option<AsciiMetadataValue>,
    id: u64,
    /// The leader's id; 0 if there is none.
    leader: u64,
    is_learner: bool,
}

impl Endpoints {
    pub fn is_set(&self) -> bool {
        !self.endpoints.is_empty()
    }

    /// Refuses credentials without `--endpoints`. Falling back to a kubeconfig could change a different cluster.
    pub fn check_unused(&self) -> Result<()> {
        if self.tls.is_configured() || self.user.is_some() {
            bail!("--cacert, --cert and --user go with --endpoints: add --endpoints, or remove them to use a kubeconfig");
        }
        Ok(())
    }

    /// Connects to a healthy voter. A single endpoint is used whatever its state, because a backup matters most when quorum is lost.
    pub async fn admin(&self) -> Result<EtcdAdmin> {
        let connector = Connector { endpoints: self.endpoints.clone(), tls: self.tls.clone(), login: self.login()? };
        if let [only] = &self.endpoints[..] {
            return connector.connect_to(only).await.with_context(|| only.clone());
        }
        connector
            .first(|one| !one.is_learner)
            .await
            .map_err(|why| anyhow!("no endpoint is a voter with a leader; pass a single endpoint to use it anyway{why}"))
    }

    fn login(&self) -> Result<Option<AuthenticateRequest>> {
        match (&self.user, &self.password_file) {
            (None, None) => Ok(None),
            (Some(name), Some(file)) => {
                let text = tricorn_cluster::text_file::read(file).with_context(|| format!("--password-file {}", file.display()))?;
                Ok(Some(AuthenticateRequest { name: name.clone(), password: text.trim_end_matches(['\r', '\n']).to_owned() }))
            }
            _ => bail!("--user and --password-file must be given together"),
        }
    }
}

impl Connector {
    /// The first member that is part of a quorum and satisfies `accept`, or else one line for each endpoint that failed. All endpoints are
    /// tried concurrently, so a hung one causes no delay.
    async fn first(&self, accept: impl Fn(&EtcdAdmin) -> bool) -> Result<EtcdAdmin, String> {
        let current = async |url: &str| {
            let one = self.connect_to(url).await?;
            // A member that was just removed still reports a leader, and etcd 3.4 lists members without a quorum. So check both.
            let listed = one.list(true).await?;
            let one = one.refreshed().await?;
            if one.leader != 0 && listed.iter().any(|member| member.id == one.id) { Ok(one) } else { bail!("the member has no leader") }
        };
        let mut attempts = FuturesUnordered::new();
        for url in &self.endpoints {
            attempts.push(current(url).map(move |result| (result, url)));
        }
        let mut failures = String::new();
        while let Some((result, url)) = attempts.next().await {
            match result {
                Ok(one) if accept(&one) => return Ok(one),
                Ok(_) => {}
                Err(error) => failures += &format!("\n  {url}: {error:#}"),
            }
        }
        Err(failures)
    }

    async fn connect_to(&self, url: &str) -> Result<EtcdAdmin> {
        let connecting = async {
            let channel = self.tls.endpoint(url)?.timeout(REQUEST_TIMEOUT).connect().await?;
            let mut one = EtcdAdmin { connector: self.clone(), channel, token: None, id: 0, leader: 0, is_learner: false };
            if let Some(login) = self.login.clone() {
                match AuthClient::new(one.channel.clone()).authenticate(login).await {
                    Err(status) if status.message() == "etcdserver: authentication is not enabled" => {}
                    response => one.token = Some(into_result(response)?.token.parse().context("read the token")?),
                }
            }
            one.refreshed().await
        };
        tokio::time::timeout(CONNECT_TIMEOUT, connecting)
            .await
            .unwrap_or_else(|_| bail!("no response within {} s", CONNECT_TIMEOUT.as_secs()))
    }
}

impl EtcdAdmin {
    /// The same connection with the member's current status.
    async fn refreshed(&self) -> Result<Self> {
        let status = into_result(self.maintenance().status(self.request(StatusRequest {})).await)?;
        Ok(Self { id: status.header.unwrap_or_default().member_id, leader: status.leader, is_learner: status.is_learner, ..self.clone() })
    }

    async fn list(&self, linearizable: bool) -> Result<Vec<Member>> {
        Ok(into_result(self.cluster().member_list(self.request(MemberListRequest { linearizable })).await)?.members)
    }

    fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel.clone())
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    fn to_member_infos(&self, members: Vec<Member>) -> Vec<MemberInfo> {
        let info = |one: Member| MemberInfo {
            id: format!("{:x}", one.id),
            name: one.name,
            peer_urls: one.peer_ur_ls,
            client_urls: one.client_ur_ls,
            learner: one.is_learner,
            leader: one.id == self.leader,
        };
        members.into_iter().map(info).collect()
    }

    async fn id_of(&self, member: &str) -> Result<u64> {
        find_member(&self.members().await?, member).map_err(anyhow::Error::msg)
    }
}

#[async_trait]
impl StoreAdmin for EtcdAdmin {
    async fn members(&self) -> Result<Vec<MemberInfo>> {
        // Without a leader, a possibly stale list is better than none.
        let members = self.list(self.leader != 0).await?;
        // The call may have waited for an election, so refresh the leader.
        Ok(self.refreshed().await?.to_member_infos(members))
    }

    async fn add(&self, name: &str, peer_urls: &[String], is_learner: bool) -> Result<Vec<MemberInfo>> {
        if peer_urls.is_empty() {
            bail!("--peer-urls is required: give the URLs at which the other members will reach {name}");
        }
        if self.members().await?.iter().any(|one| one.name == name) {
            bail!("{name} is a member already: remove it first, or choose another name");
        }
        let request = self.request(MemberAddRequest { peer_ur_ls: peer_urls.to_vec(), is_learner });
        let mut added = into_result(self.cluster().member_add(request).await)?;
        // The cluster learns the name only when the member starts.
        let id = added.member.unwrap_or_default().id;
        added.members.iter_mut().filter(|one| one.id == id).for_each(|one| name.clone_into(&mut one.name));
        Ok(self.to_member_infos(added.members))
    }

    async fn update(&self, member: &str, peer_urls: &[String]) -> Result<()> {
        let request = self.request(MemberUpdateRequest { id: self.id_of(member).await?, peer_ur_ls: peer_urls.to_vec() });
        into_result(self.cluster().member_update(request).await).map(drop)
    }

    async fn promote(&self, member: &str) -> Result<()> {
        let request = self.request(MemberPromoteRequest { id: self.id_of(member).await? });
        into_result(self.cluster().member_promote(request).await).map(drop)
    }

    async fn remove(&self, member: &str) -> Result<()> {
        let request = self.request(MemberRemoveRequest { id: self.id_of(member).await? });
        into_result(self.cluster().member_remove(request).await).map(drop)
    }

    async fn move_leader(&self, member: &str) -> Result<()> {
        let target_id = self.id_of(member).await?;
        // Only the leader accepts this request. Its advertised URL may not work from here (`localhost`, say), so search the endpoints.
        let leader = self
            .connector
            .first(|one| one.id == one.leader)
            .await
            .map_err(|why| anyhow!("no endpoint is the leader: list all members in --endpoints{why}"))?;
        into_result(leader.maintenance().move_leader(leader.request(MoveLeaderRequest { target_id })).await).map(drop)
    }

    async fn quota(&self, bytes: Option<u64>) -> Result<QuotaInfo> {
        // This request goes through the Raft log, so the member then also has a quota that was set through another one.
        let alarms = async || into_result(self.maintenance().alarm(self.request(AlarmRequest::default())).await);
        let before = alarms().await?;
        let now = match QuotaClient::new(self.channel.clone()).quota(self.request(QuotaRequest { bytes })).await {
            Err(status) if status.code() == Code::Unimplemented => {
                bail!("the server is etcd, whose quota can only be set with its flag --quota-backend-bytes")
            }
            response => into_result(response)?,
        };
        let on = if bytes.is_some() { alarms().await? } else { before };
        Ok(QuotaInfo::new(now.bytes, now.used, &on.alarms))
    }

    async fn snapshot(&self) -> Result<BoxStream<'_, Result<Bytes>>> {
        let chunks = into_result(self.maintenance().snapshot(self.request(SnapshotRequest {})).await)?;
        let chunks = tokio_stream::StreamExt::timeout(chunks.map_err(|status| status_error(&status)), REQUEST_TIMEOUT);
        Ok(chunks.map(|chunk| Ok(chunk.with_context(|| format!("no data received for {} s", REQUEST_TIMEOUT.as_secs()))??.blob)).boxed())
    }
}

fn into_result<T>(response: Result<Response<T>, Status>) -> Result<T> {
    response.map(Response::into_inner).map_err(|status| status_error(&status))
}

/// The server's message, with the detailed reason that Tricorn sends in the metadata.
pub fn status_error(status: &Status) -> anyhow::Error {
    let reason = status.metadata().get_bin(REASON_METADATA_KEY).and_then(|reason| reason.to_bytes().ok());
    match (reason, std::error::Error::source(status)) {
        (Some(reason), _) => anyhow!("{}: {}", status.message(), String::from_utf8_lossy(&reason)),
        (None, Some(source)) => anyhow!("{}: {}", status.message(), anyhow::Chain::new(source).last().unwrap_or(source)),
        (None, None) => anyhow!("{}", status.message()),
    }
}
