//! What servers answer under `/tricorn/v1/`: joining, tokens, members, backups, status. The API server has said who asks; who may do
//! what is decided here.

mod certificates;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::SystemTime;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use axum::{Extension, Json, Router};
use http::{StatusCode, header};
use tokio_stream::wrappers::ReceiverStream;
use tricorn_meta::UserInfo;
use tricorn_meta::names::dns1123_subdomain;
use tricorn_pki::{Profile, Role, public_key_hash};
use tricorn_registry::{Encryption, Store};

use super::history;
use super::nodes::{self, Claim};
use super::tokens::{AGENT_JOINERS, SERVER_JOINERS, Tokens, seconds_now};
use super::trust::{CERTIFICATE_LIFETIME, Certificates, Trust};
use crate::protocol::{
    Addon, AgentKit, BASE, CreateToken, Failure, HistoryWish, JoinAgent, JoinServer, MemberInfo, NewToken, ObjectHistory, QuotaInfo,
    ServerKit, ServerStatus, Settings, TokenInfo, find_member,
};

const MASTERS: &str = "system:masters";
/// The group of nodes' own certificates.
const NODES: &str = "system:nodes";
const MONITORING: &str = "system:monitoring";

/// What the routes work with.
pub struct Desk {
    /// This server's name.
    pub name: String,
    /// Names and addresses in its certificate.
    pub answers_at: Vec<String>,
    /// The store of this server.
    pub store: Store,
    /// How objects are encrypted in it.
    pub encryption: Encryption,
    /// The cluster's secrets.
    pub trust: Arc<Trust>,
    /// This server's own certificates.
    pub certificates: Arc<Certificates>,
    /// Its join tokens.
    pub tokens: Tokens,
    /// What all have agreed on.
    pub settings: Settings,
    /// The components that are switched off.
    pub disabled: Vec<Addon>,
    /// The API's port, the same on every server.
    pub api_port: u16,
}

/// A refusal.
pub struct Refusal(pub StatusCode, pub String);

type Answer<T> = Result<Json<T>, Refusal>;

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let Self(code, message) = self;
        let failure = Failure { kind: "Status".into(), status: "Failure".into(), message, code: code.as_u16() };
        (code, Json(failure)).into_response()
    }
}

impl From<anyhow::Error> for Refusal {
    fn from(error: anyhow::Error) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}"))
    }
}

impl From<tricorn_store::Error> for Refusal {
    fn from(error: tricorn_store::Error) -> Self {
        let code = match error {
            tricorn_store::Error::MemberNotFound => StatusCode::NOT_FOUND,
            tricorn_store::Error::InvalidUrl(_) => StatusCode::BAD_REQUEST,
            tricorn_store::Error::PeerUrlExists | tricorn_store::Error::MemberExists => StatusCode::CONFLICT,
            tricorn_store::Error::NotLearner
            | tricorn_store::Error::LearnerNotReady
            | tricorn_store::Error::BadTransferee
            | tricorn_store::Error::LastVoter
            | tricorn_store::Error::Unhealthy(_) => StatusCode::PRECONDITION_FAILED,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(code, error.to_string())
    }
}

fn need(user: &UserInfo, groups: &[&str], what: &str) -> Result<(), Refusal> {
    if groups.iter().chain([&MASTERS]).any(|group| user.in_group(group)) {
        return Ok(());
    }
    Err(Refusal(
        StatusCode::FORBIDDEN,
        format!("{} may not {what}: it must be in the group {}", user.name, groups.first().unwrap_or(&MASTERS)),
    ))
}

/// Turns away who may do nothing here, before anything that they send is read.
async fn belongs(Extension(user): Extension<UserInfo>, request: Request, next: Next) -> Result<Response, Refusal> {
    if [MASTERS, NODES, AGENT_JOINERS, SERVER_JOINERS, MONITORING].iter().any(|group| user.in_group(group)) {
        return Ok(next.run(request).await);
    }
    let text = format!("{} may do nothing here: this is for administrators, members of the cluster, and who has a join token", user.name);
    Err(Refusal(StatusCode::FORBIDDEN, text))
}

fn check_name(name: &str) -> Result<(), Refusal> {
    match dns1123_subdomain(name).first() {
        None => Ok(()),
        Some(problem) => Err(Refusal(StatusCode::BAD_REQUEST, format!("name {name:?}: {problem}"))),
    }
}

/// A name or an address in the one form that it is compared in.
fn plain(host: &str) -> String {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        // Some clients take an IPv4 address and its form in IPv6 for the same.
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => host.to_ascii_lowercase(),
    }
}

/// Tells a worker that may not have the name why, and what would help.
fn check_claim(claim: Claim, name: &str) -> Result<(), Refusal> {
    match claim {
        Claim::Granted => Ok(()),
        // Who joins goes on asking: there will be a node, or the name is free again.
        Claim::Awaited => Err(Refusal(
            StatusCode::PRECONDITION_FAILED,
            format!("another worker has just joined as {name}: the name is free if no node comes in {} s", nodes::NODE_COMES_SECONDS),
        )),
        Claim::Taken => Err(Refusal(
            StatusCode::CONFLICT,
            format!(
                "the node {name} is that of a worker with other keys: give this one another --name; if it takes the place of that worker, \
                 or has lost its data directory, delete the node with `kubectl delete node {name}` and start it again"
            ),
        )),
    }
}

/// All routes, over `desk`.
pub fn routes(desk: Desk) -> Router {
    let routes = Router::new()
        .route("/status", get(status))
        .route("/servers", get(servers))
        .route("/disabled", get(disabled))
        .route("/join/server", post(join_server))
        .route("/join/agent", post(join_agent))
        .route("/tokens", get(list_tokens).post(create_token))
        .route("/tokens/{id}", delete(delete_token))
        .route("/members", get(list_members))
        .route("/members/{member}", delete(remove_member))
        .route("/members/{member}/peer-urls", put(update_member))
        .route("/members/{member}/promote", post(promote_member))
        .route("/members/{member}/lead", post(move_leader))
        .route("/members/{member}/certificates", post(certificates::rotate))
        .route("/certificates", post(certificates::rotate_own))
        .route("/quota", get(quota))
        .route("/quota/{bytes}", put(set_quota))
        .route("/snapshot", get(snapshot))
        .route("/history", post(object_history))
        .route_layer(middleware::from_fn(belongs))
        .route("/authority", get(authority))
        .with_state(Arc::new(desk));
    Router::new()
        .nest(BASE, routes)
        .fallback(|| async { Refusal(StatusCode::NOT_FOUND, "the server could not find the requested resource".into()) })
}

type Shared = State<Arc<Desk>>;

async fn status(State(desk): Shared, Extension(user): Extension<UserInfo>) -> Answer<ServerStatus> {
    need(&user, &[MONITORING, SERVER_JOINERS], "see the status of servers")?;
    let status = desk.store.status();
    let leadership = desk.store.leadership().borrow().clone();
    Ok(Json(ServerStatus {
        name: desk.name.clone(),
        leader: leadership.leader_name,
        term: status.term,
        revision: status.revision,
        applied: status.applied_index,
        learner: status.is_learner,
        stalled: desk.store.is_stalled(),
        damaged: status.is_damaged,
        version: crate::cli::VERSION.to_owned(),
    }))
}

async fn quota(State(desk): Shared, Extension(user): Extension<UserInfo>) -> Answer<QuotaInfo> {
    need(&user, &[MONITORING], "see the quota of the store")?;
    // The quota that was set through another server is seen on this one.
    desk.store.read_index().await?;
    let status = desk.store.status();
    Ok(Json(QuotaInfo::new(status.quota, status.db_size, &desk.store.alarms())))
}

async fn set_quota(State(desk): Shared, Extension(user): Extension<UserInfo>, Path(bytes): Path<u64>) -> Result<StatusCode, Refusal> {
    need(&user, &[MASTERS], "change the quota of the store")?;
    desk.store.set_quota(bytes).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Certificates are for everybody to see: a joiner compares it with the hash in its token.
async fn authority(State(desk): Shared) -> String {
    desk.trust.ca.certificate_pem().to_owned()
}

async fn servers(State(desk): Shared, Extension(user): Extension<UserInfo>) -> Answer<Vec<String>> {
    need(&user, &[NODES, AGENT_JOINERS, SERVER_JOINERS], "see the list of servers")?;
    Ok(Json(desk.servers().await?))
}

async fn disabled(State(desk): Shared, Extension(user): Extension<UserInfo>) -> Answer<Vec<Addon>> {
    need(&user, &[NODES], "see which components are disabled")?;
    Ok(Json(desk.disabled.clone()))
}

async fn join_server(State(desk): Shared, Extension(user): Extension<UserInfo>, Json(wish): Json<JoinServer>) -> Answer<ServerKit> {
    need(&user, &[SERVER_JOINERS], "join as a server")?;
    check_name(&wish.name)?;
    let members = desk.store.members(true).await?;
    // It cannot take another id: a member that was added for it would be listed, and never come.
    if let Some(id) = wish.member_id.filter(|id| members.iter().all(|one| one.id != *id)) {
        let text = format!("server {} has the data of member {id:x}, which is not in the cluster: empty its data directory", wish.name);
        return Err(Refusal(StatusCode::CONFLICT, text));
    }
    let known = members.iter().find(|one| one.member.name == wish.name || one.member.peer_urls.contains(&wish.peer_url));
    match known {
        // Asked twice: an earlier try was cut off before its end.
        Some(known) if known.member.peer_urls.contains(&wish.peer_url) && known.member.name == wish.name => {}
        Some(known) => {
            let text = format!(
                "server {} at {} cannot join: {} at {} is a member already; remove it first with `tricorn member remove {}`",
                wish.name,
                wish.peer_url,
                known.member.name,
                known.member.peer_urls.join(", "),
                known.member.name
            );
            return Err(Refusal(StatusCode::CONFLICT, text));
        }
        None => {
            // Where clients find it it tells itself: so the group knows who has run, and must not come back without its data.
            desk.store.member_add(wish.name.clone(), vec![wish.peer_url.clone()], Vec::new(), false).await?;
            tracing::info!(server = wish.name, peer_url = wish.peer_url, "a server joins");
        }
    }
    let trust = &desk.trust;
    let peers = members.iter().flat_map(|one| one.member.peer_urls.iter().cloned()).filter(|url| *url != wish.peer_url).collect();
    Ok(Json(ServerKit {
        ca_crt: trust.ca.certificate_pem().to_owned(),
        ca_key: trust.ca.key_pem(),
        etcd_ca_crt: trust.etcd_ca.certificate_pem().to_owned(),
        etcd_ca_key: trust.etcd_ca.key_pem(),
        service_account_key: trust.service_account.private_pem(),
        peers,
        settings: desk.settings.clone(),
    }))
}

async fn join_agent(
    State(desk): Shared,
    Extension(user): Extension<UserInfo>,
    Extension(peer): Extension<SocketAddr>,
    Json(wish): Json<JoinAgent>,
) -> Answer<AgentKit> {
    check_name(&wish.name)?;
    // A node that has a certificate may have it renewed, for its own name only.
    let node = format!("system:node:{}", wish.name);
    let is_certified = user.name == node && user.in_group(NODES);
    if !is_certified {
        need(&user, &[AGENT_JOINERS, SERVER_JOINERS], "join as a worker")?;
    }
    let address: IpAddr =
        wish.address.parse().map_err(|error| Refusal(StatusCode::BAD_REQUEST, format!("address {:?}: {error}", wish.address)))?;
    desk.check_is_no_server(&[&wish.name, &wish.address], peer.ip()).await?;
    let malformed = |error: tricorn_pki::Error| Refusal(StatusCode::BAD_REQUEST, error.to_string());
    let keys = [&wish.node_key, &wish.serving_key, &wish.proxy_key].map(|key| public_key_hash(key));
    let keys = keys.into_iter().collect::<Result<Vec<_>, _>>().map_err(malformed)?;
    check_claim(nodes::claim(&desk.store, &wish.name, &keys, is_certified, seconds_now()).await?, &wish.name)?;
    let now = SystemTime::now();
    let certify = |profile: Profile, key: &str| desk.trust.ca.certify(&profile, key, now).map_err(malformed);
    let kit = AgentKit {
        ca_crt: desk.trust.ca.certificate_pem().to_owned(),
        node_crt: certify(Profile::client(&node, &[NODES], CERTIFICATE_LIFETIME), &wish.node_key)?,
        serving_crt: certify(Profile::server(&node, desk.hosts_of_worker(&wish.name, address), CERTIFICATE_LIFETIME), &wish.serving_key)?,
        proxy_crt: certify(Profile::client("system:kube-proxy", &[], CERTIFICATE_LIFETIME), &wish.proxy_key)?,
        servers: desk.servers().await?,
        settings: desk.settings.clone(),
        disabled: desk.disabled.clone(),
    };
    tracing::info!(node = wish.name, %address, "a worker joins");
    Ok(Json(kit))
}

async fn list_tokens(State(desk): Shared, Extension(user): Extension<UserInfo>) -> Answer<Vec<TokenInfo>> {
    need(&user, &[MASTERS], "see join tokens")?;
    Ok(Json(desk.tokens.list().await?))
}

async fn create_token(State(desk): Shared, Extension(user): Extension<UserInfo>, Json(wish): Json<CreateToken>) -> Answer<NewToken> {
    need(&user, &[MASTERS], "make join tokens")?;
    let role = match wish.role.as_str() {
        "server" => Role::Server,
        "agent" => Role::Agent,
        other => return Err(Refusal(StatusCode::BAD_REQUEST, format!("role {other:?}: want server or agent"))),
    };
    if wish.ttl_seconds.is_some_and(|ttl| ttl <= 0) {
        return Err(Refusal(StatusCode::BAD_REQUEST, "ttl: want more than nothing".into()));
    }
    let (token, info) = desk.tokens.create(role, &wish.description, wish.ttl_seconds).await?;
    Ok(Json(NewToken { token: token.to_string(), info }))
}

async fn delete_token(State(desk): Shared, Extension(user): Extension<UserInfo>, Path(id): Path<String>) -> Result<StatusCode, Refusal> {
    need(&user, &[MASTERS], "delete join tokens")?;
    if desk.tokens.delete(&id).await? {
        return Ok(StatusCode::NO_CONTENT);
    }
    Err(Refusal(StatusCode::NOT_FOUND, format!("there is no join token {id}; `tricorn token list` shows them")))
}

async fn list_members(State(desk): Shared, Extension(user): Extension<UserInfo>) -> Answer<Vec<MemberInfo>> {
    need(&user, &[MASTERS], "see the members")?;
    Ok(Json(desk.members().await?))
}

async fn update_member(
    State(desk): Shared,
    Extension(user): Extension<UserInfo>,
    Path(member): Path<String>,
    Json(peer_urls): Json<Vec<String>>,
) -> Result<StatusCode, Refusal> {
    need(&user, &[MASTERS], "move members")?;
    let id = desk.member(&member).await?;
    desk.store.member_update(id, peer_urls).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn remove_member(
    State(desk): Shared,
    Extension(user): Extension<UserInfo>,
    Path(member): Path<String>,
) -> Result<StatusCode, Refusal> {
    need(&user, &[MASTERS], "remove members")?;
    let id = desk.member(&member).await?;
    desk.store.member_remove(id).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn promote_member(
    State(desk): Shared,
    Extension(user): Extension<UserInfo>,
    Path(member): Path<String>,
) -> Result<StatusCode, Refusal> {
    need(&user, &[MASTERS], "promote members")?;
    let id = desk.member(&member).await?;
    desk.store.member_promote(id).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn move_leader(State(desk): Shared, Extension(user): Extension<UserInfo>, Path(member): Path<String>) -> Result<StatusCode, Refusal> {
    need(&user, &[MASTERS], "move leadership")?;
    let id = desk.member(&member).await?;
    desk.store.move_leader(id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// A backup as `tricorn snapshot restore` reads it.
async fn snapshot(State(desk): Shared, Extension(user): Extension<UserInfo>) -> Result<Response, Refusal> {
    need(&user, &[MASTERS], "save snapshots")?;
    let snapshot = desk.store.snapshot().await?;
    let body = Body::from_stream(ReceiverStream::new(snapshot.chunks));
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], body).into_response())
}

async fn object_history(State(desk): Shared, Extension(user): Extension<UserInfo>, Json(wish): Json<HistoryWish>) -> Answer<ObjectHistory> {
    // Secrets have a past, too.
    need(&user, &[MASTERS], "see the past of objects")?;
    history::read(&desk.store, &desk.encryption, &wish).await.map(Json)
}

/// Where a server is, as far as the store's members tell.
fn host(one: &tricorn_store::MemberInfo) -> Option<String> {
    let url: http::Uri = one.member.peer_urls.first()?.parse().ok()?;
    Some(url.host()?.to_owned())
}

impl Desk {
    /// URLs of all API servers, as far as the store's members tell.
    async fn servers(&self) -> Result<Vec<String>, Refusal> {
        // Workers forget those that are not in it, so it must not be the old list of a server that is cut off.
        let members = self.store.members(true).await?;
        Ok(members.iter().filter_map(host).map(|host| format!("https://{host}:{}", self.api_port)).collect())
    }

    /// Refuses a worker what leads to a server: with a certificate for that it could pose as the API. Only who asks from a server's machine may have that
    /// server's name and address: it is a worker, too.
    async fn check_is_no_server(&self, wanted: &[&str], peer: IpAddr) -> Result<(), Refusal> {
        let peer = peer.to_canonical();
        let members = self.store.members(true).await?;
        let places =
            members.iter().map(|one| [Some(one.member.name.clone()), host(one)].into_iter().flatten().map(|host| plain(&host)).collect());
        let is_here = |place: &Vec<String>| place.contains(&peer.to_string()) || peer.is_loopback() && place.contains(&self.name);
        let (own, others): (Vec<Vec<String>>, Vec<Vec<String>>) = places.partition(is_here);
        let answers_at = self.answers_at.iter().map(|host| plain(host)).filter(|host| !own.iter().flatten().any(|own| own == host));
        let taken: Vec<String> = others.into_iter().flatten().chain(answers_at).collect();
        match wanted.iter().find(|wanted| taken.contains(&plain(wanted))) {
            None => Ok(()),
            Some(found) => Err(Refusal(
                StatusCode::CONFLICT,
                format!(
                    "{found} is where a server of the cluster is found: give this worker another --name or --node-ip; one on the server's own machine \
                     joins through that server's address"
                ),
            )),
        }
    }

    /// What a worker's certificate is good for. Not for a name under a wildcard of the API's, which may lead to a server; servers call it by its address.
    fn hosts_of_worker(&self, name: &str, address: IpAddr) -> Vec<String> {
        let wildcard = name.split_once('.').map(|(_, zone)| plain(&format!("*.{zone}")));
        let is_free = self.answers_at.iter().all(|host| Some(plain(host)) != wildcard);
        is_free.then(|| name.to_owned()).into_iter().chain([address.to_string()]).collect()
    }

    async fn members(&self) -> Result<Vec<MemberInfo>, Refusal> {
        let members = self.store.members(true).await?;
        let leader = self.store.leadership().borrow().leader;
        let members = members.into_iter().map(|one| MemberInfo {
            id: format!("{:x}", one.id),
            name: one.member.name,
            peer_urls: one.member.peer_urls,
            client_urls: one.member.client_urls,
            learner: one.is_learner,
            leader: leader == Some(one.id),
        });
        Ok(members.collect())
    }

    /// The member of this name or id.
    async fn member(&self, text: &str) -> Result<u64, Refusal> {
        find_member(&self.members().await?, text).map_err(|why| Refusal(StatusCode::NOT_FOUND, why))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use tonic::codegen::Service;
    use tricorn_pki::new_key;
    use tricorn_proto::etcdserverpb::PutRequest;
    use tricorn_store::{MemoryDisk, StoreConfig};

    use super::super::trust::Names;
    use super::*;

    /// The store whose only member is `b`.
    pub(super) async fn store_of_one() -> Store {
        let mut config = StoreConfig::new("b", MemoryDisk::default());
        config.peer_urls = vec!["https://10.0.0.12:2380".into()];
        let store = Store::start(config).await.unwrap();
        tokio::time::timeout(Duration::from_secs(20), store.leadership().wait_for(|now| now.is_leader)).await.unwrap().unwrap();
        store
    }

    /// That of the server `a`, with its data in `dir`.
    pub(super) fn desk_over(store: &Store, trust: &Arc<Trust>, dir: &std::path::Path) -> Desk {
        let settings = Settings {
            cluster_cidr: "10.42.0.0/16".into(),
            service_cidr: "10.43.0.0/16".into(),
            cluster_dns: "10.43.0.10".into(),
            cluster_domain: "cluster.local".into(),
        };
        let names = Names {
            name: "a".into(),
            address: IpAddr::from([10, 0, 0, 11]),
            service: IpAddr::from([10, 43, 0, 1]),
            domain: settings.cluster_domain.clone(),
            further: vec!["API.example.org".into(), "*.k8s.example.org".into()],
        };
        Desk {
            name: "a".into(),
            answers_at: names.all(),
            store: store.clone(),
            encryption: Encryption::default(),
            trust: trust.clone(),
            certificates: Arc::new(Certificates::issue(trust.clone(), dir, "https://10.0.0.11:6443".into(), names).unwrap()),
            tokens: Tokens::new(store.clone(), trust.ca.hash()),
            settings,
            disabled: Vec::new(),
            api_port: 6443,
        }
    }

    /// That of the server `a`, which finds `b` in the store.
    async fn desk() -> Arc<Desk> {
        let (store, trust) = (store_of_one().await, Arc::new(Trust::create().unwrap()));
        // Certificates in use are in memory: their files may go.
        let dir = tempfile::tempdir().unwrap();
        Arc::new(desk_over(&store, &trust, dir.path()))
    }

    /// The code of the answer, and why the worker was refused.
    async fn joined(desk: &Arc<Desk>, user: UserInfo, name: &str, address: &str, keys: [&String; 3]) -> (u16, String) {
        joined_from([10, 0, 0, 1], desk, user, name, address, keys).await
    }

    async fn joined_from(peer: [u8; 4], desk: &Arc<Desk>, user: UserInfo, name: &str, address: &str, keys: [&String; 3]) -> (u16, String) {
        let [node_key, serving_key, proxy_key] = keys.map(Clone::clone);
        let wish = JoinAgent { name: name.into(), address: address.into(), node_key, serving_key, proxy_key };
        match join_agent(State(desk.clone()), Extension(user), Extension(SocketAddr::from((peer, 40_000))), Json(wish)).await {
            Ok(_) => (200, String::new()),
            Err(Refusal(code, text)) => (code.as_u16(), text),
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn tokens_that_have_long_ended_go_and_a_store_that_fails_calls_none_bad() {
        use tricorn_apiserver::TokenAuthenticator;
        let desk = desk().await;
        let make = async |ttl| desk.tokens.create(Role::Agent, "", Some(ttl)).await.unwrap().0.to_string();
        let (_long_ended, ended, good) = (make(-30 * 24 * 3600).await, make(-1).await, make(600).await);
        assert_eq!(desk.tokens.list().await.unwrap().len(), 2);
        let is_good =
            async |token: &str| desk.tokens.authenticate(token).await.map(|user| user.is_some()).map_err(|refusal| refusal.code());
        assert_eq!([is_good(&ended).await, is_good(&good).await], [Ok(false), Ok(true)]);
        desk.store.shutdown().await.unwrap();
        assert_eq!(is_good(&good).await, Err(503));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn no_worker_gets_a_certificate_for_where_servers_are() {
        let (desk, key) = (desk().await, new_key().unwrap().1);
        for (name, address) in [
            ("w1", "10.0.0.11"),
            ("w1", "::ffff:10.0.0.11"),
            ("w1", "10.0.0.12"),
            ("w1", "10.43.0.1"),
            ("w1", "127.0.0.1"),
            ("10.0.0.12", "10.0.0.1"),
            ("a", "10.0.0.1"),
            ("b", "10.0.0.1"),
            ("localhost", "10.0.0.1"),
            ("kubernetes", "10.0.0.1"),
            ("kubernetes.default.svc.cluster.local", "10.0.0.1"),
            ("api.example.org", "10.0.0.1"),
        ] {
            // Whoever has the certificate of a node may not move there, either.
            for user in [UserInfo::new("tricorn:joiner:1", [AGENT_JOINERS]), UserInfo::new(format!("system:node:{name}"), [NODES])] {
                let (code, text) = joined(&desk, user, name, address, [&key; 3]).await;
                assert!(code == 409 && text.contains("--node-ip"), "{name} at {address}: {code} {text}");
            }
        }
        let user = || UserInfo::new("tricorn:joiner:1", [AGENT_JOINERS]);
        assert_eq!(joined(&desk, user(), "w1", "10.0.0.1", [&key; 3]).await, (200, String::new()));
        let hosts = |name| desk.hosts_of_worker(name, IpAddr::from([10, 0, 0, 1])).join(" ");
        assert_eq!(["w1.example.org", "api.k8s.example.org"].map(hosts), ["w1.example.org 10.0.0.1", "10.0.0.1"]);
        // A worker on the machine of the server `b`.
        for (name, address, code) in
            [("b", "10.0.0.12", 200), ("a", "10.0.0.12", 409), ("b", "10.0.0.11", 409), ("kubernetes", "10.0.0.12", 409)]
        {
            assert_eq!(joined_from([10, 0, 0, 12], &desk, user(), name, address, [&key; 3]).await.0, code, "{name} at {address}");
        }
        desk.store.shutdown().await.unwrap();
    }

    /// Anybody could send bodies without an end, and keep those waiting who may join.
    #[tokio::test(flavor = "multi_thread")]
    async fn nothing_is_read_from_who_may_do_nothing() {
        let (store, trust, dir) = (store_of_one().await, Arc::new(Trust::create().unwrap()), tempfile::tempdir().unwrap());
        let mut routes = routes(desk_over(&store, &trust, dir.path()));
        for (method, path, code) in [
            ("GET", "/authority", 200),
            ("POST", "/join/agent", 403),
            ("POST", "/join/server", 403),
            ("POST", "/tokens", 403),
            ("POST", "/history", 403),
        ] {
            let endless = Body::from_stream(tokio_stream::pending::<Result<&'static str, std::io::Error>>());
            let request = http::Request::builder().method(method).uri(format!("{BASE}{path}"));
            let mut request = request.header(header::CONTENT_TYPE, "application/json").body(endless).unwrap();
            request.extensions_mut().insert(UserInfo::anonymous());
            request.extensions_mut().insert(SocketAddr::from(([10, 0, 0, 1], 40_000)));
            let answer = tokio::time::timeout(Duration::from_secs(20), routes.call(request)).await.unwrap().unwrap();
            assert_eq!(answer.status().as_u16(), code, "{path}");
        }
        store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_past_of_objects_is_for_administrators() {
        let desk = desk().await;
        let secret = PutRequest { key: "/registry/secrets/default/a".into(), value: "{}".into(), ..PutRequest::default() };
        desk.store.put(secret, None).await.unwrap();
        let ask = async |group: &str, kind: &str| {
            let wish = HistoryWish { kind: kind.into(), namespace: "default".into(), name: "a".into(), limit: 9 };
            match object_history(State(desk.clone()), Extension(UserInfo::new("somebody", [group])), Json(wish)).await {
                Ok(Json(past)) => (200, past.versions.len()),
                Err(Refusal(code, _)) => (code.as_u16(), 0),
            }
        };
        for (group, kind, answer) in [
            (MASTERS, "secret", (200, 1)),
            (MASTERS, "configmap", (404, 0)),
            (MASTERS, "crown", (404, 0)),
            (NODES, "secret", (403, 0)),
            ("system:monitoring", "configmap", (403, 0)),
            (SERVER_JOINERS, "crown", (403, 0)),
        ] {
            assert_eq!(ask(group, kind).await, answer, "{group}: {kind}");
        }
        desk.store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_token_does_not_give_the_name_of_a_node_that_is_there() {
        let desk = desk().await;
        let join =
            async |user: &str, group: &str, keys: [&String; 3]| joined(&desk, UserInfo::new(user, [group]), "w1", "10.0.0.1", keys).await;
        let [a, b, c, x, y, z] = [(); 6].map(|()| new_key().unwrap().1);
        let (own, others) = ([&a, &b, &c], [&x, &y, &z]);

        assert_eq!(join("tricorn:joiner:1", AGENT_JOINERS, own).await.0, 200);
        assert_eq!(join("tricorn:joiner:2", AGENT_JOINERS, others).await.0, 412, "its node is still to come");
        let node = PutRequest { key: "/registry/minions/w1".into(), value: "{}".into(), ..PutRequest::default() };
        desk.store.put(node, None).await.unwrap();
        for keys in [others, [&x, &b, &c], [&a, &y, &c]] {
            let (code, text) = join("tricorn:joiner:2", AGENT_JOINERS, keys).await;
            assert!(code == 409 && text.contains("kubectl delete node w1"), "{code}: {text}");
        }
        assert_eq!(join("system:node:w2", NODES, others).await.0, 403);
        assert_eq!(join("tricorn:joiner:1", AGENT_JOINERS, own).await.0, 200, "its certificates had run out");
        assert_eq!(join("system:node:w1", NODES, own).await.0, 200, "it has them renewed");
        assert_eq!(join("system:node:w1", NODES, others).await.0, 409, "another machine has taken its place");
        desk.store.shutdown().await.unwrap();
    }
}
