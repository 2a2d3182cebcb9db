#![allow(clippy::unwrap_used)]
use super::*;
use crate::http::{Query, RequestInfo};
use crate::testing::TestApi;
use http::header::HeaderName;
use http::{Method, Request};
use serde_json::{Value, json};

const PODS: &str = "/api/v1/namespaces/default/pods";
const AGENT: &str = "system:serviceaccount:default:agent";

#[test]
fn non_ascii_headers_are_not_ignored() {
    for name in ["impersonate-user", "impersonate-uid", GROUP, "impersonate-extra-team"] {
        let with = |value: &[u8]| {
            let mut headers = HeaderMap::from_iter([(HeaderName::from_static("impersonate-user"), HeaderValue::from_static("eve"))]);
            headers.insert(HeaderName::from_static(name), HeaderValue::from_bytes(value).unwrap());
            requested(&headers)
        };
        let UserInfo { name: user, uid, groups, extra } = with("zoë".as_bytes()).unwrap().unwrap();
        assert!([user, uid].iter().chain(&groups).chain(extra.values().flatten()).any(|text| text == "zoë"), "{name}");
        assert_eq!(with(b"\xff").unwrap_err().code(), 400, "{name}");
    }
}

/// Rules from `VERB RESOURCE [NAME]`, separated by commas.
fn rules(text: &str) -> Value {
    let rule = |rule: &str| {
        let words: Vec<&str> = rule.split_whitespace().collect();
        let is_core = !words[0].starts_with("impersonate:") && !words[1].starts_with("uids") && !words[1].starts_with("userextras");
        let group = if is_core { "" } else { "authentication.k8s.io" };
        json!({"verbs": [words[0]], "apiGroups": [group], "resources": [words[1]], "resourceNames": words[2..]})
    };
    text.split(',').map(rule).collect()
}

/// Lists pods as `requester`, who is bound to the node `n1`. `wanted` is a user, followed by `HEADER=VALUE` for further headers.
/// Returns the constraint and the groups, or the refusal.
async fn attempt(impersonation: &Impersonation, requester: &str, permissions: &str, wanted: &str) -> String {
    let authorization = Authorization::new(Arc::default());
    authorization.set_synced(true);
    let (metadata, role) = (json!({"name": "a"}), json!({"kind": "ClusterRole", "name": "a"}));
    authorization.authorizer.write().apply("ClusterRole", &json!({"metadata": metadata, "rules": rules(permissions)}));
    let binding = json!({"metadata": metadata, "roleRef": role, "subjects": [{"kind": "User", "name": requester}]});
    authorization.authorizer.write().apply("ClusterRoleBinding", &binding);
    let mut user = UserInfo::new(requester, ["system:authenticated"]);
    user.extra.insert("authentication.kubernetes.io/node-name".into(), vec!["n1".into()]);
    let mut headers = HeaderMap::new();
    for (name, value) in wanted.split(' ').map(|word| word.split_once('=').unwrap_or(("user", word))) {
        headers.append(HeaderName::try_from(format!("impersonate-{name}")).unwrap(), value.parse().unwrap());
    }
    let query = Query::parse("");
    let context = RequestContext::new(Arc::new(user), RequestInfo::parse(&Method::GET, PODS, &query), query, headers, None);
    match impersonation.authorize(&authorization, &context).await.map(Option::unwrap) {
        Ok(Impersonated { user, constraint }) => format!("{} {}", constraint.unwrap_or("legacy"), user.groups.join(" ")),
        Err(status) => format!("{} {}", status.code(), status.message()),
    }
}

#[tokio::test]
async fn each_mode_allows_only_what_it_covers() {
    const BOB: &str = "impersonate-on:user-info:list pods, impersonate:user-info users bob";
    const ANYONE: &str = "impersonate-on:user-info:list pods, impersonate:user-info *";
    const OWN_NODE: &str = "impersonate-on:associated-node:list pods, impersonate:associated-node nodes";
    const NODE: &str = "impersonate-on:arbitrary-node:list pods, impersonate:arbitrary-node nodes n2";
    const ACCOUNT: &str = "impersonate-on:serviceaccount:list pods, impersonate:serviceaccount serviceaccounts agent";
    const FOUR_GROUPS: &str = "bob group=a group=b group=c group=d";
    let bob_and = |more: &str| format!("{BOB}, {more}");
    let allowed: &[(&str, &str, &str, &str)] = &[
        ("eve", BOB, "bob", "impersonate:user-info system:authenticated"),
        ("eve", ANYONE, "bob uid=1 group=a extra-a.io%2fb=c", "impersonate:user-info a system:authenticated"),
        ("eve", ANYONE, "system:anonymous", "impersonate:user-info system:unauthenticated"),
        ("eve", &bob_and("impersonate:user-info groups *"), FOUR_GROUPS, "impersonate:user-info a b c d system:authenticated"),
        (AGENT, OWN_NODE, "system:node:n1", "impersonate:associated-node system:nodes system:authenticated"),
        (AGENT, NODE, "system:node:n2", "impersonate:arbitrary-node system:nodes system:authenticated"),
        ("eve", ACCOUNT, AGENT, "impersonate:serviceaccount system:serviceaccounts system:serviceaccounts:default system:authenticated"),
        ("eve", &bob_and("impersonate users"), "bob", "impersonate:user-info system:authenticated"),
        ("eve", &bob_and("impersonate users"), "alice", "legacy system:authenticated"),
        ("eve", "impersonate users", "system:node:n1", "legacy system:authenticated"),
        ("eve", "impersonate users, impersonate groups", "bob group=system:masters", "legacy system:masters system:authenticated"),
        ("eve", "impersonate users, impersonate userextras/team", "bob extra-team=a", "legacy system:authenticated"),
    ];
    for (requester, permissions, wanted, expected) in allowed {
        assert_eq!(attempt(&Impersonation::default(), requester, permissions, wanted).await, *expected, "{permissions}: {wanted}");
    }
    let refused: &[(&str, &str, &str, &str)] = &[
        ("eve", BOB, "alice", "cannot impersonate:user-info resource \"users\" in API group \"authentication.k8s.io\""),
        ("eve", "impersonate:user-info users", "bob", "cannot impersonate-on:user-info:list resource \"pods\""),
        ("eve", "impersonate:user-info users, impersonate-on:user-info:get pods", "bob", "cannot impersonate-on:user-info:list"),
        ("eve", "impersonate:user-info users, impersonate-on:user-info:list secrets", "bob", "cannot impersonate-on:user-info:list"),
        ("eve", "impersonate:user-info users, impersonate-on:serviceaccount:list pods", "bob", "cannot impersonate-on:user-info:list"),
        ("eve", BOB, "bob uid=1", "resource \"uids\""),
        ("eve", BOB, FOUR_GROUPS, "groups.authentication.k8s.io \"a\""),
        ("eve", BOB, "bob extra-a.io%2fb=c", "resource \"userextras/a.io/b\""),
        ("eve", &bob_and("impersonate groups"), "bob group=a", "cannot impersonate:user-info resource \"groups\""),
        ("eve", &bob_and("impersonate:user-info groups *"), "bob group=a", "resource \"groups\""),
        ("eve", ANYONE, "bob group=system:masters", "the system:masters group is not allowed"),
        ("eve", ANYONE, "bob group=", "the empty string group is not allowed"),
        ("eve", ANYONE, "bob extra-team=a", "an invalid key in extra"),
        ("eve", ANYONE, "bob extra-a.io%2f%42=a", "a non-lowercase key in extra"),
        ("eve", ANYONE, "bob extra-a.io%2fb=", "the empty string value in extra"),
        ("eve", ANYONE, "system:node:n1", "cannot impersonate-on:arbitrary-node:list"),
        ("eve", ANYONE, AGENT, "cannot impersonate-on:serviceaccount:list"),
        ("eve", OWN_NODE, "system:node:n1", "cannot impersonate-on:arbitrary-node:list"),
        (AGENT, OWN_NODE, "system:node:n2", "cannot impersonate-on:arbitrary-node:list"),
        (AGENT, &format!("{OWN_NODE} n1"), "system:node:n1", "nodes.authentication.k8s.io \"*\""),
        (AGENT, OWN_NODE, "system:node:n1 group=system:nodes", "cannot impersonate resource \"users\" in API group \"\""),
        ("eve", NODE, "system:node:n1", "cannot impersonate:arbitrary-node resource \"nodes\""),
        ("eve", NODE, "system:node:n2 uid=1", "cannot impersonate resource \"users\""),
        ("eve", ACCOUNT, "system:serviceaccount:default:other", "cannot impersonate:serviceaccount resource \"serviceaccounts\""),
        ("eve", ACCOUNT, &format!("{AGENT} group=a"), "cannot impersonate resource \"serviceaccounts\""),
        ("eve", ACCOUNT, "system:serviceaccount:Invalid:agent", "cannot impersonate-on:user-info:list"),
    ];
    for (requester, permissions, wanted, expected) in refused {
        let found = attempt(&Impersonation::default(), requester, permissions, wanted).await;
        assert!(found.starts_with("403 ") && found.contains(expected), "{permissions}: {wanted}: {found}");
    }
}

#[tokio::test]
async fn the_last_mode_is_tried_first_and_grants_nothing_by_itself() {
    let impersonation = Impersonation::default();
    let constrained = "impersonate-on:user-info:list pods, impersonate:user-info users";
    for (permissions, expected) in [
        ("impersonate users", "legacy"),
        (&format!("impersonate users, {constrained}"), "legacy"),
        ("get pods", "cannot impersonate resource"),
        (constrained, "impersonate:user-info"),
    ] {
        let found = attempt(&impersonation, "eve", permissions, "bob").await;
        assert!(found.contains(expected), "{permissions}: {found}");
    }
}

#[tokio::test]
async fn the_impersonated_user_needs_the_permission_too() {
    let api = TestApi::start().await;
    api.allow_eve(&rules("impersonate-on:user-info:list pods, impersonate:user-info users, list pods, list secrets"));
    for (user, path, code) in [("eve", PODS, 200), ("bob", PODS, 403), ("eve", "/api/v1/secrets", 403)] {
        assert_eq!(api.as_eve(Request::get(path).header("impersonate-user", user), "").await.status(), code, "{user} {path}");
    }
    api.stop().await;
}
