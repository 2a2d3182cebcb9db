//! Admits joining servers, and issues certificates to agents.

use std::net::{IpAddr, SocketAddr};
use std::time::SystemTime;

use axum::extract::State;
use axum::{Extension, Json};
use http::StatusCode;
use tricorn_apiserver::UNJOINED_EXTRA;
use tricorn_meta::UserInfo;
use tricorn_meta::names::dns1123_subdomain;
use tricorn_pki::{Profile, public_key_hash};
use tricorn_registry::StoredResource;

use super::members::peer_host;
use super::{JsonResult, NODES, RouteState, SharedState, authorize};
use crate::certificates::CERTIFICATE_LIFETIME;
use crate::error::ApiError;
use crate::node_names::{self, Claim};
use crate::protocol::{JoinAgentRequest, JoinAgentResponse, JoinServerRequest, JoinServerResponse, Rotation, WorkerTrust};
use crate::rotation::records::names_below;
use crate::tokens::{AGENT_JOINERS, SERVER_JOINERS, seconds_now};

pub(super) async fn join_server(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Json(request): Json<JoinServerRequest>,
) -> JsonResult<JoinServerResponse> {
    authorize(&user, &[SERVER_JOINERS], "join as a server")?;
    check_name(&request.name)?;
    if let Some(feature) = state.newer_feature().filter(|_| !request.is_recent) {
        let text = format!("server {} runs a release that does not know this cluster's {feature}: upgrade it first", request.name);
        return Err(ApiError(StatusCode::CONFLICT, text));
    }
    let members = state.store.members(true).await?;
    // A store cannot change its member id, so a member added for it would never start.
    if let Some(id) = request.member_id.filter(|id| members.iter().all(|entry| entry.id != *id)) {
        let text = format!("server {} has the data of member {id:x}, which is not in the cluster: empty its data directory", request.name);
        return Err(ApiError(StatusCode::CONFLICT, text));
    }
    let existing = members.iter().find(|entry| entry.member.name == request.name || entry.member.peer_urls.contains(&request.peer_url));
    match existing {
        // A retry of an interrupted join.
        Some(existing) if existing.member.peer_urls.contains(&request.peer_url) && existing.member.name == request.name => {}
        Some(existing) => {
            let text = format!(
                "server {} at {} cannot join: {} at {} is a member already; remove it first with `tricorn member remove {}`",
                request.name,
                request.peer_url,
                existing.member.name,
                existing.member.peer_urls.join(", "),
                existing.member.name
            );
            return Err(ApiError(StatusCode::CONFLICT, text));
        }
        None => {
            // The member publishes its own client URLs. They show that it has run, and so must not return without its data.
            state.store.member_add(request.name.clone(), vec![request.peer_url.clone()], Vec::new(), false).await?;
            tracing::info!(server = request.name, peer_url = request.peer_url, "added a server to the cluster");
        }
    }
    let keys = state.certificates.keys();
    let peers = members.iter().flat_map(|entry| entry.member.peer_urls.iter().cloned()).filter(|url| *url != request.peer_url).collect();
    Ok(Json(JoinServerResponse {
        signing: keys.to_pem(),
        rotated: keys.rotated_pem(),
        secrets_key: keys.secrets_key.clone(),
        backup_secret: Some(keys.backup_secret.clone()),
        peers,
        settings: state.settings.clone(),
    }))
}

pub(super) async fn join_agent(
    State(state): SharedState,
    Extension(user): Extension<UserInfo>,
    Extension(peer): Extension<SocketAddr>,
    Json(request): Json<JoinAgentRequest>,
) -> JsonResult<JoinAgentResponse> {
    check_name(&request.name)?;
    // A node may renew its certificates without a token, for its own name only. One that never had a token may not: it would get a serving
    // certificate that nobody has approved.
    let node = format!("system:node:{}", request.name);
    let has_node_certificate = user.name == node && user.in_group(NODES) && !user.extra.contains_key(UNJOINED_EXTRA);
    if !has_node_certificate {
        authorize(&user, &[AGENT_JOINERS, SERVER_JOINERS], "join as a worker")?;
    }
    let address: IpAddr =
        request.address.parse().map_err(|error| ApiError(StatusCode::BAD_REQUEST, format!("address {:?}: {error}", request.address)))?;
    if let Some(secondary) = request.secondary_address.filter(|secondary| secondary.is_ipv4() == address.is_ipv4()) {
        let text = format!("the addresses {address} and {secondary} are of the same family: give --node-ip one of IPv4 and one of IPv6");
        return Err(ApiError(StatusCode::BAD_REQUEST, text));
    }
    let addresses: Vec<String> = [address].iter().chain(&request.secondary_address).map(ToString::to_string).collect();
    let hosts: Vec<&str> = [&request.name].into_iter().chain(&addresses).map(String::as_str).collect();
    state.check_not_a_server_address(&hosts, peer.ip()).await?;
    let bad_request = |error: tricorn_pki::Error| ApiError(StatusCode::BAD_REQUEST, error.to_string());
    let key_hashes = [&request.node_key, &request.serving_key, &request.proxy_key].map(|key| public_key_hash(key));
    let key_hashes = key_hashes.into_iter().collect::<Result<Vec<_>, _>>().map_err(bad_request)?;
    check_claim(node_names::claim(&state.store, &request.name, &key_hashes, has_node_certificate, seconds_now()).await?, &request.name)?;
    let (keys, now) = (state.certificates.keys(), SystemTime::now());
    let certify = |profile: Profile, key: &str| keys.ca.certify(&profile, key, now).map_err(bad_request);
    let response = JoinAgentResponse {
        ca_crt: keys.join_authority().certificate_pem().to_owned(),
        trust: Some(WorkerTrust {
            generation: keys.rotation.as_ref().map_or(0, Rotation::worker_generation),
            ca_bundle: keys.trusted_ca_pem(),
            authority_hashes: keys.authority_hashes(),
        }),
        node_crt: certify(Profile::client(&node, &[NODES], CERTIFICATE_LIFETIME), &request.node_key)?,
        serving_crt: certify(
            Profile::server(&node, state.kubelet_sans(&request.name, &addresses), CERTIFICATE_LIFETIME),
            &request.serving_key,
        )?,
        proxy_crt: certify(Profile::client("system:kube-proxy", &[], CERTIFICATE_LIFETIME), &request.proxy_key)?,
        servers: state.servers().await?,
        settings: state.settings.clone(),
        disabled: state.disabled.clone(),
    };
    tracing::info!(node = request.name, address = addresses.join(","), "issued certificates to a worker");
    Ok(Json(response))
}

fn check_name(name: &str) -> Result<(), ApiError> {
    match dns1123_subdomain(name).first() {
        None => Ok(()),
        Some(problem) => Err(ApiError(StatusCode::BAD_REQUEST, format!("name {name:?}: {problem}"))),
    }
}

/// Normalizes a host name or address for comparison.
fn canonical_host(host: &str) -> String {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        // Some clients treat an IPv4 address and its IPv4-mapped IPv6 form as equal.
        Ok(address) => address.to_canonical().to_string(),
        Err(_) => host.to_ascii_lowercase(),
    }
}

/// Turns a refused claim into an error that says what to do.
fn check_claim(claim: Claim, name: &str) -> Result<(), ApiError> {
    match claim {
        Claim::Granted => Ok(()),
        // The agent retries after 412, until the Node exists or the reservation expires.
        Claim::Reserved => Err(ApiError(
            StatusCode::PRECONDITION_FAILED,
            format!(
                "another worker has just joined as {name}: the name becomes free unless it registers within {} s",
                node_names::RESERVATION_SECONDS
            ),
        )),
        Claim::Revoked => Err(ApiError(
            StatusCode::FORBIDDEN,
            "this worker's keys have been revoked: to join as a new worker, delete its pki/ directory and start it with a join token"
                .into(),
        )),
        Claim::Taken => Err(ApiError(
            StatusCode::CONFLICT,
            format!(
                "node {name} belongs to a worker with different keys: choose another --name; if this worker replaces that one or has \
                 lost its data directory, run `kubectl delete node {name}` and start it again"
            ),
        )),
    }
}

impl RouteState {
    /// What this cluster uses that a server without [`JoinServerRequest::is_recent`] cannot handle.
    fn newer_feature(&self) -> Option<&'static str> {
        let keys = self.certificates.keys();
        let features = [
            (keys.secrets_key.is_some(), "encryption of Secrets"),
            (keys.rotation.is_some(), "rotated keys"),
            (self.settings.service_cidr.contains(':'), "IPv6 ranges"),
        ];
        features.into_iter().find_map(|(is_used, feature)| is_used.then_some(feature))
    }

    /// Refuses a name or address that leads to a server, because a certificate for it could impersonate the API server. An agent that
    /// connects from a server's own machine may use that server's name and address.
    async fn check_not_a_server_address(&self, wanted: &[&str], peer: IpAddr) -> Result<(), ApiError> {
        let peer = peer.to_canonical();
        let members = self.store.members(true).await?;
        let server_hosts = members.iter().map(|entry| {
            [Some(entry.member.name.clone()), peer_host(entry)].into_iter().flatten().map(|host| canonical_host(&host)).collect()
        });
        let is_callers_host = |hosts: &Vec<String>| hosts.contains(&peer.to_string()) || peer.is_loopback() && hosts.contains(&self.name);
        let (own, others): (Vec<Vec<String>>, Vec<Vec<String>>) = server_hosts.partition(is_callers_host);
        let serving_names =
            self.serving_names.iter().map(|host| canonical_host(host)).filter(|host| !own.iter().flatten().any(|own| own == host));
        // The address that a server announces to pods may be of the other family than its peer URL, and does not tell whose it is.
        let announcements = StoredResource::internal("masterleases").scope(None);
        let announced = if own.is_empty() { names_below(&self.store, &announcements).await? } else { Vec::new() };
        let addresses = announced.into_iter().chain(self.vip.map(|vip| vip.to_string())).map(|host| canonical_host(&host));
        let taken: Vec<String> = others.into_iter().flatten().chain(serving_names).chain(addresses).collect();
        match wanted.iter().find(|wanted| taken.contains(&canonical_host(wanted))) {
            None => Ok(()),
            Some(found) => Err(ApiError(
                StatusCode::CONFLICT,
                format!(
                    "{found} is the name or address of a server: give this worker another --name or --node-ip; a worker on a server's \
                     machine must join through that server's address"
                ),
            )),
        }
    }

    /// The subject alternative names of a kubelet's serving certificate. A name that matches a wildcard of the API server is left out,
    /// since it may lead to a server; servers connect to kubelets by address.
    fn kubelet_sans(&self, name: &str, addresses: &[String]) -> Vec<String> {
        let wildcard = name.split_once('.').map(|(_, zone)| canonical_host(&format!("*.{zone}")));
        let is_free = self.serving_names.iter().all(|host| Some(canonical_host(host)) != wildcard);
        is_free.then(|| name.to_owned()).into_iter().chain(addresses.iter().cloned()).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tricorn_pki::new_key;
    use tricorn_proto::etcdserverpb::PutRequest;

    use super::super::testing::test_state;
    use super::*;

    /// Joins as an agent, and returns the status code and error message.
    async fn join(state: &Arc<RouteState>, user: UserInfo, name: &str, address: &str, keys: [&String; 3]) -> (u16, String) {
        join_from([10, 0, 0, 1], state, user, name, address, keys).await
    }

    async fn join_from(
        peer: [u8; 4],
        state: &Arc<RouteState>,
        user: UserInfo,
        name: &str,
        address: &str,
        keys: [&String; 3],
    ) -> (u16, String) {
        let [node_key, serving_key, proxy_key] = keys.map(Clone::clone);
        let request =
            JoinAgentRequest { name: name.into(), address: address.into(), secondary_address: None, node_key, serving_key, proxy_key };
        match join_agent(State(state.clone()), Extension(user), Extension(SocketAddr::from((peer, 40_000))), Json(request)).await {
            Ok(_) => (200, String::new()),
            Err(ApiError(code, text)) => (code.as_u16(), text),
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_worker_gets_no_certificate_for_the_name_or_address_of_a_server() {
        let (state, key) = (test_state().await, new_key().unwrap().1);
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
            // The same holds for a node that renews its certificate.
            for user in [UserInfo::new("tricorn:joiner:1", [AGENT_JOINERS]), UserInfo::new(format!("system:node:{name}"), [NODES])] {
                let (code, text) = join(&state, user, name, address, [&key; 3]).await;
                assert!(code == 409 && text.contains("--node-ip"), "{name} at {address}: {code} {text}");
            }
        }
        let user = || UserInfo::new("tricorn:joiner:1", [AGENT_JOINERS]);
        assert_eq!(join(&state, user(), "w1", "10.0.0.1", [&key; 3]).await, (200, String::new()));
        let hosts = |name| state.kubelet_sans(name, &["10.0.0.1".to_owned()]).join(" ");
        assert_eq!(["w1.example.org", "api.k8s.example.org"].map(hosts), ["w1.example.org 10.0.0.1", "10.0.0.1"]);
        // A worker on the machine of the server `b`.
        for (name, address, code) in
            [("b", "10.0.0.12", 200), ("a", "10.0.0.12", 409), ("b", "10.0.0.11", 409), ("kubernetes", "10.0.0.12", 409)]
        {
            assert_eq!(join_from([10, 0, 0, 12], &state, user(), name, address, [&key; 3]).await.0, code, "{name} at {address}");
        }
        state.store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_secondary_address_is_checked_and_certified_like_the_primary() {
        let (state, key) = (test_state().await, new_key().unwrap().1);
        let certified = async |secondary: &str| {
            let [node_key, serving_key, proxy_key] = [&key; 3].map(Clone::clone);
            let (address, secondary_address) = ("FD00:0::1".to_owned(), secondary.parse().ok());
            let request = JoinAgentRequest { name: "w1".into(), address, secondary_address, node_key, serving_key, proxy_key };
            let (user, peer) = (UserInfo::new("tricorn:joiner:1", [AGENT_JOINERS]), SocketAddr::from(([10, 0, 0, 1], 40_000)));
            match join_agent(State(state.clone()), Extension(user), Extension(peer), Json(request)).await {
                Ok(Json(response)) => tricorn_pki::certificate_info(&response.serving_crt).unwrap().names.join(" "),
                Err(ApiError(code, _)) => code.as_u16().to_string(),
            }
        };
        assert_eq!(certified("10.0.0.1").await, "w1 fd00::1 10.0.0.1");
        assert_eq!(certified("10.0.0.12").await, "409", "the address of a server");
        assert_eq!(certified("fd00::2").await, "400");
        let announcement = PutRequest { key: "/registry/masterleases/10.0.0.77".into(), value: "{}".into(), ..PutRequest::default() };
        state.store.put(announcement, None).await.unwrap();
        assert_eq!(certified("10.0.0.77").await, "409", "the address that a server announces to pods");
        state.store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn not_even_a_worker_on_a_server_gets_the_virtual_ip() {
        let (state, key) = (Arc::into_inner(test_state().await).unwrap(), new_key().unwrap().1);
        let state = Arc::new(RouteState { vip: Some([10, 0, 0, 100].into()), ..state });
        let user = UserInfo::new("tricorn:joiner:1", [AGENT_JOINERS]);
        assert_eq!(join_from([10, 0, 0, 12], &state, user, "b", "10.0.0.100", [&key; 3]).await.0, 409);
        state.store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_that_could_not_read_secrets_is_not_added() {
        let state = test_state().await;
        let request = serde_json::from_str(r#"{"name": "old", "peer_url": "https://127.0.0.1:1"}"#).unwrap();
        let response = join_server(State(state.clone()), Extension(UserInfo::new("joiner", [SERVER_JOINERS])), Json(request)).await;
        assert!(matches!(response, Err(ApiError(StatusCode::CONFLICT, text)) if text.contains("upgrade it first")));
        assert_eq!(state.store.members(true).await.unwrap().len(), 1);
        state.store.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_token_cannot_take_over_an_existing_node() {
        let state = test_state().await;
        let join_w1 =
            async |user: &str, group: &str, keys: [&String; 3]| join(&state, UserInfo::new(user, [group]), "w1", "10.0.0.1", keys).await;
        let [a, b, c, x, y, z] = [(); 6].map(|()| new_key().unwrap().1);
        let (own, others) = ([&a, &b, &c], [&x, &y, &z]);

        assert_eq!(join_w1("tricorn:joiner:1", AGENT_JOINERS, own).await.0, 200);
        assert_eq!(join_w1("tricorn:joiner:2", AGENT_JOINERS, others).await.0, 412, "the name is reserved");
        let node = PutRequest { key: "/registry/minions/w1".into(), value: "{}".into(), ..PutRequest::default() };
        state.store.put(node, None).await.unwrap();
        for keys in [others, [&x, &b, &c], [&a, &y, &c]] {
            let (code, text) = join_w1("tricorn:joiner:2", AGENT_JOINERS, keys).await;
            assert!(code == 409 && text.contains("kubectl delete node w1"), "{code}: {text}");
        }
        assert_eq!(join_w1("system:node:w2", NODES, others).await.0, 403);
        assert_eq!(join_w1("tricorn:joiner:1", AGENT_JOINERS, own).await.0, 200, "its certificates had expired");
        assert_eq!(join_w1("system:node:w1", NODES, own).await.0, 200, "it renews its certificates");
        assert_eq!(join_w1("system:node:w1", NODES, others).await.0, 409, "another machine has replaced it");
        state.store.shutdown().await.unwrap();
    }
}
