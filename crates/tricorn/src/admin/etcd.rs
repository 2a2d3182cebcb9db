//! The administrator's way to a store through the etcd v3 API: to `tricorn etcd`, or to an etcd.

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
use tricorn_etcd_api::REASON;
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
use crate::protocol::{MemberInfo, QuotaInfo, find_member};

/// How long an answer may take, and each piece of a snapshot.
const PATIENCE: Duration = Duration::from_secs(120);
/// How long an endpoint may take to say how it is.
const GREETING: Duration = Duration::from_secs(15);

/// Where a store that runs alone is, and who asks.
#[derive(clap::Args)]
pub struct Endpoints {
    /// Client URLs of `tricorn etcd` or of an etcd, in the place of a kubeconfig. Of several, one that votes and has a leader is asked
    #[arg(long, value_delimiter = ',', global = true)]
    endpoints: Vec<String>,
    #[command(flatten)]
    tls: ClientTls,
    /// Log in there as this user
    #[arg(long, global = true)]
    user: Option<String>,
    /// A file with that user's password
    #[arg(long, global = true)]
    password_file: Option<PathBuf>,
}

/// What the flags come to. The password is read once: its file may be a pipe.
#[derive(Clone)]
struct Group {
    endpoints: Vec<String>,
    tls: ClientTls,
    login: Option<AuthenticateRequest>,
}

/// One member, to which there is a connection.
#[derive(Clone)]
pub struct Etcd {
    all: Group,
    channel: Channel,
    token: Option<AsciiMetadataValue>,
    id: u64,
    /// 0 for none.
    leader: u64,
    is_learner: bool,
}

impl Endpoints {
    pub fn are_named(&self) -> bool {
        !self.endpoints.is_empty()
    }

    /// Who has forgotten the endpoints does not mean the cluster of some kubeconfig.
    pub fn check_unused(&self) -> Result<()> {
        if self.tls.is_named() || self.user.is_some() {
            bail!("--cacert, --cert and --user go with --endpoints: name those, or leave these out to use a kubeconfig");
        }
        Ok(())
    }

    /// The only one is taken as it is: a backup is wanted most where the quorum is lost.
    pub async fn admin(&self) -> Result<Etcd> {
        let all = Group { endpoints: self.endpoints.clone(), tls: self.tls.clone(), login: self.login()? };
        if let [only] = &self.endpoints[..] {
            return all.greet(only).await.with_context(|| only.clone());
        }
        all.first(|one| !one.is_learner)
            .await
            .map_err(|why| anyhow!("no endpoint votes and has a leader; name one alone to ask it all the same{why}"))
    }

    fn login(&self) -> Result<Option<AuthenticateRequest>> {
        match (&self.user, &self.password_file) {
            (None, None) => Ok(None),
            (Some(name), Some(file)) => {
                let text = std::fs::read_to_string(file).with_context(|| format!("--password-file {}", file.display()))?;
                Ok(Some(AuthenticateRequest { name: name.clone(), password: text.trim_end_matches(['\r', '\n']).to_owned() }))
            }
            _ => bail!("--user NAME goes with --password-file FILE"),
        }
    }
}

impl Group {
    /// The first that `fits`, and has shown that it is part of a quorum; or a line on each that has failed. All are asked at once, so that none is
    /// waited for that stands still.
    async fn first(&self, fits: impl Fn(&Etcd) -> bool) -> Result<Etcd, String> {
        let current = async |url: &str| {
            let one = self.greet(url).await?;
            // One that has just been removed still names a leader. etcd 3.4 answers this without one.
            let listed = one.list(true).await?;
            let one = one.anew().await?;
            if one.leader != 0 && listed.iter().any(|member| member.id == one.id) { Ok(one) } else { bail!("it has no leader") }
        };
        let mut asked = FuturesUnordered::new();
        for url in &self.endpoints {
            asked.push(current(url).map(move |answer| (answer, url)));
        }
        let mut failures = String::new();
        while let Some((answer, url)) = asked.next().await {
            match answer {
                Ok(one) if fits(&one) => return Ok(one),
                Ok(_) => {}
                Err(error) => failures += &format!("\n  {url}: {error:#}"),
            }
        }
        Err(failures)
    }

    async fn greet(&self, url: &str) -> Result<Etcd> {
        let greeting = async {
            let channel = self.tls.endpoint(url)?.timeout(PATIENCE).connect().await?;
            let mut one = Etcd { all: self.clone(), channel, token: None, id: 0, leader: 0, is_learner: false };
            if let Some(login) = self.login.clone() {
                match AuthClient::new(one.channel.clone()).authenticate(login).await {
                    Err(status) if status.message() == "etcdserver: authentication is not enabled" => {}
                    answered => one.token = Some(answer(answered)?.token.parse().context("read the token")?),
                }
            }
            one.anew().await
        };
        tokio::time::timeout(GREETING, greeting).await.unwrap_or_else(|_| bail!("no answer within {GREETING:?}"))
    }
}

impl Etcd {
    /// The same member, as it stands now.
    async fn anew(&self) -> Result<Self> {
        let status = answer(self.maintenance().status(self.asking(StatusRequest {})).await)?;
        Ok(Self { id: status.header.unwrap_or_default().member_id, leader: status.leader, is_learner: status.is_learner, ..self.clone() })
    }

    async fn list(&self, linearizable: bool) -> Result<Vec<Member>> {
        Ok(answer(self.cluster().member_list(self.asking(MemberListRequest { linearizable })).await)?.members)
    }

    fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel.clone())
    }

    fn asking<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }

    fn described(&self, members: Vec<Member>) -> Vec<MemberInfo> {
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
impl StoreAdmin for Etcd {
    async fn members(&self) -> Result<Vec<MemberInfo>> {
        // Without a leader, who should be there is still worth knowing.
        let members = self.list(self.leader != 0).await?;
        // That may have waited for an election.
        Ok(self.anew().await?.described(members))
    }

    async fn add(&self, name: &str, peer_urls: &[String], is_learner: bool) -> Result<Vec<MemberInfo>> {
        if peer_urls.is_empty() {
            bail!("say with --peer-urls where the others will reach {name}");
        }
        if self.members().await?.iter().any(|one| one.name == name) {
            bail!("{name} is a member already: remove it first, or choose another name");
        }
        let request = self.asking(MemberAddRequest { peer_ur_ls: peer_urls.to_vec(), is_learner });
        let mut added = answer(self.cluster().member_add(request).await)?;
        // The group learns the name when the member starts.
        let id = added.member.unwrap_or_default().id;
        added.members.iter_mut().filter(|one| one.id == id).for_each(|one| name.clone_into(&mut one.name));
        Ok(self.described(added.members))
    }

    async fn update(&self, member: &str, peer_urls: &[String]) -> Result<()> {
        let request = self.asking(MemberUpdateRequest { id: self.id_of(member).await?, peer_ur_ls: peer_urls.to_vec() });
        answer(self.cluster().member_update(request).await).map(drop)
    }

    async fn promote(&self, member: &str) -> Result<()> {
        let request = self.asking(MemberPromoteRequest { id: self.id_of(member).await? });
        answer(self.cluster().member_promote(request).await).map(drop)
    }

    async fn remove(&self, member: &str) -> Result<()> {
        let request = self.asking(MemberRemoveRequest { id: self.id_of(member).await? });
        answer(self.cluster().member_remove(request).await).map(drop)
    }

    async fn move_leader(&self, member: &str) -> Result<()> {
        let target_id = self.id_of(member).await?;
        // Only the leader takes this. The URL that it is listed with may lead elsewhere from here, as `localhost` does.
        let leader = self.all.first(|one| one.id == one.leader).await.map_err(|why| anyhow!("no endpoint leads: name all members{why}"))?;
        answer(leader.maintenance().move_leader(leader.asking(MoveLeaderRequest { target_id })).await).map(drop)
    }

    async fn quota(&self, bytes: Option<u64>) -> Result<QuotaInfo> {
        // First, since it goes through the log: a quota that was set through another member is then seen on this one.
        let alarms = async || answer(self.maintenance().alarm(self.asking(AlarmRequest::default())).await);
        let before = alarms().await?;
        let now = match QuotaClient::new(self.channel.clone()).quota(self.asking(QuotaRequest { bytes })).await {
            Err(status) if status.code() == Code::Unimplemented => bail!("this is an etcd, whose quota is its flag --quota-backend-bytes"),
            answered => answer(answered)?,
        };
        let on = if bytes.is_some() { alarms().await? } else { before };
        Ok(QuotaInfo::new(now.bytes, now.used, &on.alarms))
    }

    async fn snapshot(&self) -> Result<BoxStream<'_, Result<Bytes>>> {
        let pieces = answer(self.maintenance().snapshot(self.asking(SnapshotRequest {})).await)?;
        let pieces = tokio_stream::StreamExt::timeout(pieces.map_err(|status| refusal(&status)), PATIENCE);
        Ok(pieces.map(|piece| Ok(piece.with_context(|| format!("nothing has come for {PATIENCE:?}"))??.blob)).boxed())
    }
}

fn answer<T>(answered: Result<Response<T>, Status>) -> Result<T> {
    answered.map(Response::into_inner).map_err(|status| refusal(&status))
}

/// The server's own words, with the reason that Tricorn gives beside them.
fn refusal(status: &Status) -> anyhow::Error {
    let reason = status.metadata().get_bin(REASON).and_then(|reason| reason.to_bytes().ok());
    match (reason, std::error::Error::source(status)) {
        (Some(reason), _) => anyhow!("{}: {}", status.message(), String::from_utf8_lossy(&reason)),
        (None, Some(source)) => anyhow!("{}: {}", status.message(), anyhow::Chain::new(source).last().unwrap_or(source)),
        (None, None) => anyhow!("{}", status.message()),
    }
}
