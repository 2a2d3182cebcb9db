//! OIDC, the token webhook and the authorization webhook, through the server's flags.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use axum::Json;
use axum::routing::{get, post};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use k8s_openapi::api::core::v1::ServiceAccount;
use kube::Api;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::task::AbortOnDropHandle;
use tricorn_e2e::{SingleServer, until};
use tricorn_pki::{Authority, ClientAuth, Profile, RotatingIdentity, server_config};

const TIMEOUT: Duration = Duration::from_secs(60);

struct TlsListener(TcpListener, TlsAcceptor);

impl axum::serve::Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Self::Io, SocketAddr) {
        loop {
            let (stream, peer) = self.0.accept().await.unwrap();
            if let Ok(stream) = self.1.accept(stream).await {
                return (stream, peer);
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// An OpenID provider, a token webhook that knows `bob`, and an authorization webhook that denies all but `oidc:ann`.
struct IdentityService {
    url: String,
    ca_pem: String,
    key: EncodingKey,
    _task: AbortOnDropHandle<std::io::Result<()>>,
}

impl IdentityService {
    async fn start() -> Self {
        let (now, day) = (SystemTime::now(), Duration::from_hours(24));
        let authority = Authority::create("identity", now, day).unwrap();
        let identity = authority.issue(&Profile::server("identity", vec!["127.0.0.1".to_owned()], day), now).unwrap();
        let tls = server_config(RotatingIdentity::new(&identity).unwrap(), &ClientAuth::None, &[]).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let key = EncodingKey::from_ec_pem(tricorn_pki::new_key().unwrap().0.as_bytes()).unwrap();
        let authenticate = async |Json(review): Json<Value>| {
            Json(json!({"status": {"authenticated": review["spec"]["token"] == "secret", "user": {"username": "bob"}}}))
        };
        let authorize = async |Json(review): Json<Value>| {
            let is_ann = review["spec"]["user"] == "oidc:ann";
            Json(json!({"status": {"allowed": is_ann, "denied": !is_ann}}))
        };
        let routes = axum::Router::new()
            .route("/.well-known/openid-configuration", get(Json(json!({"issuer": url, "jwks_uri": format!("{url}/keys")}))))
            .route("/keys", get(Json(json!({"keys": [Jwk::from_encoding_key(&key, Algorithm::ES256).unwrap()]}))))
            .route("/authenticate", post(authenticate))
            .route("/authorize", post(authorize));
        let task = tokio::spawn(axum::serve(TlsListener(listener, TlsAcceptor::from(Arc::new(tls))), routes).into_future());
        Self { url, ca_pem: authority.certificate_pem().to_owned(), key, _task: AbortOnDropHandle::new(task) }
    }

    fn kubeconfig(&self, path: &str) -> String {
        let cluster = json!({"server": format!("{}{path}", self.url), "certificate-authority-data": STANDARD.encode(&self.ca_pem)});
        let contexts = json!([{"name": "a", "context": {"cluster": "a"}}]);
        json!({"clusters": [{"name": "a", "cluster": cluster}], "contexts": contexts, "current-context": "a"}).to_string()
    }

    fn token(&self) -> String {
        let claims = json!({"iss": self.url, "aud": "app", "sub": "ann", "exp": jsonwebtoken::get_current_timestamp() + 3600});
        jsonwebtoken::encode(&Header::new(Algorithm::ES256), &claims, &self.key).unwrap()
    }
}

/// The status of a request to list namespaces with each token. An empty one is left out.
async fn statuses<const N: usize>(server: &SingleServer, tokens: [&str; N]) -> Vec<u16> {
    let kubeconfig = kube::config::Kubeconfig::read_from(server.kubeconfig()).unwrap();
    let mut config = kube::Config::from_custom_kubeconfig(kubeconfig, &kube::config::KubeConfigOptions::default()).await.unwrap();
    let mut codes = Vec::new();
    for token in tokens {
        config.auth_info = kube::config::AuthInfo { token: (!token.is_empty()).then(|| token.into()), ..kube::config::AuthInfo::default() };
        let request = http::Request::get("/api/v1/namespaces").body(Vec::new().into()).unwrap();
        codes.push(kube::Client::try_from(config.clone()).unwrap().send(request).await.unwrap().status().as_u16());
    }
    codes
}

#[tokio::test(flavor = "multi_thread")]
async fn flags_and_files_configure_who_may_do_what() {
    let (service, dir) = (IdentityService::start().await, tempfile::tempdir().unwrap());
    let flag = |flag: &str, text: &str| {
        std::fs::write(dir.path().join(flag), text).unwrap();
        format!("--{flag}={}", dir.path().join(flag).display())
    };
    let token_webhook = flag("authentication-token-webhook-config-file", &service.kubeconfig("/authenticate"));
    let policy_webhook = flag("authorization-webhook-config-file", &service.kubeconfig("/authorize"));
    let (issuer, ca, token) = (format!("--oidc-issuer-url={}", service.url), flag("oidc-ca-file", &service.ca_pem), service.token());
    let oidc = [&issuer, &ca, "--oidc-client-id=app", "--oidc-username-prefix=oidc:", "--oidc-signing-algs=RS256,ES256"];
    let others = [&token_webhook, &policy_webhook, "--authorization-mode=Webhook,Node,RBAC", "--anonymous-auth=false"];
    let first = SingleServer::with(&[&oidc[..], &others].concat()).await;
    assert_eq!(statuses(&first, [&token, "secret", "wrong", ""]).await, [200, 403, 401, 401]);

    // Although the webhook denies them and anonymous requests are refused, the controllers work and a server can join.
    let accounts = Api::<ServiceAccount>::default_namespaced(first.client().await);
    until("the default service account", TIMEOUT, async || accounts.get("default").await).await;
    let mut second = first.follower().await;

    let authentication = |prefix: &str| {
        let issuer = json!({"url": service.url, "audiences": ["app"], "certificateAuthority": service.ca_pem});
        let head = "\u{feff}apiVersion: apiserver.config.k8s.io/v1\r\nkind: AuthenticationConfiguration\r\n";
        let mappings = format!("  claimMappings:\r\n    username:\r\n      expression: \"{prefix} + claims.sub\"\r\n");
        flag("authentication-config", &format!("{head}jwt:\r\n- issuer: {issuer}\r\n{mappings}"))
    };
    let authorization = |authorizers: Value| {
        let file = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration", "authorizers": authorizers});
        flag("authorization-config", &file.to_string())
    };
    let wait_for = async |server: &SingleServer, code: u16| {
        let check = async || statuses(server, [&token]).await.into_iter().find(|found| *found == code).ok_or("another status");
        until("the reload", TIMEOUT, check).await
    };
    let rbac = json!({"type": "RBAC", "name": "rbac"});
    second.restart(&[&authentication("'oidc:'"), &authorization(json!([rbac]))]).await;
    assert_eq!(statuses(&second, [&token, ""]).await, [403, 403]);
    let connection = json!({"type": "KubeConfigFile", "kubeConfigFile": dir.path().join("authorization-webhook-config-file")});
    let webhook = json!({"timeout": "30s", "subjectAccessReviewVersion": "v1", "failurePolicy": "Deny", "connectionInfo": connection});
    authorization(json!([rbac, {"type": "Webhook", "name": "policy", "webhook": webhook}]));
    wait_for(&second, 200).await;
    authentication("undeclared");
    until("the refusal", TIMEOUT, async || second.log().contains("keeping the old one").then_some(()).ok_or("not logged")).await;
    assert_eq!(statuses(&second, [&token]).await, [200]);
    authentication("'other:'");
    wait_for(&second, 403).await;
}
