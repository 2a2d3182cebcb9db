//! A rotation on one server, and what it refuses.

use std::time::SystemTime;

use tokio_util::task::AbortOnDropHandle;
use tricorn_pki::Role;
use tricorn_proto::etcdserverpb::{PutRequest, RangeRequest};

use super::super::testing::{route_state, single_member_store};
use super::*;
use crate::ClusterKeys;
use crate::protocol::RotationScope;

fn admin() -> Extension<UserInfo> {
    Extension(UserInfo::new("alice", [ADMINS]))
}

/// The error's code and text, or nothing.
fn refusal<T>(response: JsonResult<T>) -> String {
    response.err().map(|ApiError(code, text)| format!("{} {text}", code.as_u16())).unwrap_or_default()
}

async fn server() -> (Arc<RouteState>, tempfile::TempDir) {
    let (store, keys, dir) = (single_member_store().await, Arc::new(ClusterKeys::create().unwrap()), tempfile::tempdir().unwrap());
    keys.save(&dir.path().join("pki")).unwrap();
    (Arc::new(route_state(&store, &keys, dir.path())), dir)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_keys_are_dropped_only_on_request_and_when_no_worker_lags() {
    let (state, dir) = server().await;
    let (old, _rotator) = (state.certificates.keys(), AbortOnDropHandle::new(tokio::spawn(state.rotator().run())));
    let begin = async |scope| refusal(start(State(state.clone()), admin(), Json(StartRotationRequest { scope })).await);
    let end = async |force| refusal(finish(State(state.clone()), admin(), Json(FinishRotationRequest { force })).await);
    let report = async |name: &str, generation| {
        let user = Extension(UserInfo::new(format!("system:node:{name}"), [NODES]));
        worker_generation(State(state.clone()), user, Path(generation)).await.ok().unwrap().0
    };
    for name in ["w1", "w2"] {
        let node = PutRequest { key: format!("/registry/minions/{name}").into(), value: "{}".into(), ..PutRequest::default() };
        state.store.put(node, None).await.unwrap();
    }
    state.tokens.create(Role::Server, "", None).await.unwrap();
    assert!(end(true).await.starts_with("409 no rotation"));
    assert_eq!(report("w1", 0).await, 0);

    assert_eq!([begin(RotationScope::All).await, begin(RotationScope::All).await], ["", ""]);
    assert!(begin(RotationScope::Ca).await.contains("is in progress"));
    let waits_for_workers = async {
        loop {
            let mut changes = records::watch(&state.store);
            if end(false).await.contains("w1, w2.") {
                return;
            }
            changes.next().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), waits_for_workers).await.unwrap();
    let wanted = report("w1", 0).await;
    assert_eq!([report("w1", wanted).await, report("w2", 0).await], [wanted; 2]);
    assert!(end(false).await.contains("old keys: w2."));
    assert_eq!(state.tokens.list().await.unwrap().len(), 1);

    assert_eq!([end(true).await, end(false).await], ["", ""]);
    let new = ClusterKeys::load(&dir.path().join("pki")).unwrap().unwrap();
    assert!(new.other.is_none() && new.ca.hash() != old.ca.hash() && new.digest() == state.certificates.keys().digest());
    assert!(new.ca.has_issued(&std::fs::read_to_string(dir.path().join("pki/server.crt")).unwrap()));
    assert!(state.tokens.list().await.unwrap().is_empty());
    assert!(report("w1", wanted).await > wanted, "workers drop the old CA too");
    let everything = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    assert!(state.store.range(everything).await.unwrap().kvs.iter().all(|kv| !String::from_utf8_lossy(&kv.value).contains("PRIVATE")));
    state.store.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn other_users_other_keys_and_an_absent_server_are_refused() {
    let (state, _dir) = server().await;
    let (node, request) = (Extension(UserInfo::new("system:node:w1", [NODES])), || Json(StartRotationRequest { scope: RotationScope::Ca }));
    let keys = || Json(Some(state.certificates.keys().successor(RotationScope::All, SystemTime::now()).unwrap().to_pem()));
    assert!(refusal(start(State(state.clone()), node.clone(), request()).await).starts_with("403"));
    assert!(refusal(finish(State(state.clone()), node.clone(), Json(FinishRotationRequest { force: true })).await).starts_with("403"));
    assert!(refusal(receive_keys(State(state.clone()), node, keys()).await).starts_with("403"));
    assert!(refusal(receive_keys(State(state.clone()), admin(), keys()).await).starts_with("409"));

    // Bound but not listening: connections are refused, and no other test can take the port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();
    let state = Arc::new(RouteState { api_port: port, ..Arc::into_inner(state).unwrap() });
    state.store.member_add("c".into(), vec![format!("https://127.0.0.1:{port}")], Vec::new(), true).await.unwrap();
    assert!(refusal(start(State(state.clone()), admin(), request()).await).contains("tricorn member remove c"));
    assert!(Records::read(&state.store).await.unwrap().rotation.is_none());
    state.store.shutdown().await.unwrap();
}
