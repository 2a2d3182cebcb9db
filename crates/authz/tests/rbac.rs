//! Tests of the public RBAC API: decisions, updates, reasons and escalation prevention.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;
use serde_json::{Value, json};
use tricorn_authz::{Attributes, Authorizer, Decision, Rbac, bound_role, escalation_waiver};
use tricorn_meta::{Status, UserInfo};

fn role(namespace: &str, name: &str, rules: Value) -> Value {
    json!({"metadata": {"namespace": namespace, "name": name}, "rules": rules})
}

fn binding(namespace: &str, name: &str, role_kind: &str, role: &str, subjects: Value) -> Value {
    json!({"metadata": {"namespace": namespace, "name": name}, "roleRef": {"kind": role_kind, "name": role}, "subjects": subjects})
}

fn readers() -> Rbac {
    let mut rbac = Rbac::new();
    let read = json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list"]}]);
    rbac.apply("ClusterRole", &role("", "reader", read.clone()));
    rbac.apply("Role", &role("a", "local", read));
    rbac
}

fn pods<'a>(user: &'a UserInfo, verb: &'a str, namespace: &'a str) -> Attributes<'a> {
    Attributes { namespace, ..Attributes::resource(user, verb, "", "pods") }
}

fn check_escalation(
    rbac: &Rbac,
    user: &UserInfo,
    kind: &str,
    new: &Value,
    old: Option<&Value>,
    bound: Option<&Value>,
) -> Result<(), Status> {
    if escalation_waiver(user, kind, new).is_some_and(|waiver| rbac.authorize(&waiver).allowed()) {
        return Ok(());
    }
    rbac.escalation_check(user, kind, new, old, bound)?.map_or(Ok(()), |grant| grant.confirm_no_escalation())
}

#[test]
fn given_a_binding_when_it_changes_then_decisions_follow() {
    let mut rbac = readers();
    let me = UserInfo::new("me", ["devs"]);
    assert_eq!(rbac.authorize(&pods(&me, "get", "a")), Decision::NoOpinion("".into()));

    rbac.apply("RoleBinding", &binding("a", "b", "Role", "local", json!([{"kind": "Group", "name": "devs"}])));
    assert_eq!(
        rbac.authorize(&pods(&me, "get", "a")),
        Decision::Allow(r#"RBAC: allowed by RoleBinding "b/a" of Role "local" to Group "devs""#.into())
    );
    assert!(!rbac.authorize(&pods(&me, "get", "b")).allowed(), "another namespace");
    assert!(!rbac.authorize(&pods(&me, "get", "")).allowed(), "all namespaces");
    assert!(!rbac.authorize(&pods(&me, "delete", "a")).allowed(), "another verb");

    rbac.apply("RoleBinding", &binding("a", "b", "Role", "local", json!([{"kind": "User", "name": "you"}])));
    assert!(!rbac.authorize(&pods(&me, "get", "a")).allowed(), "subject replaced");

    let account = UserInfo::service_account("x", "robot");
    rbac.apply(
        "ClusterRoleBinding",
        &binding("", "c", "ClusterRole", "reader", json!([{"kind": "ServiceAccount", "name": "robot", "namespace": "x"}])),
    );
    let allowed = rbac.authorize(&pods(&account, "list", ""));
    assert_eq!(allowed.reason(), r#"RBAC: allowed by ClusterRoleBinding "c" of ClusterRole "reader" to ServiceAccount "robot/x""#);
    rbac.remove("ClusterRole", "", "reader");
    assert_eq!(rbac.authorize(&pods(&account, "list", "")).reason(), r#"RBAC: clusterrole.rbac.authorization.k8s.io "reader" not found"#);
    rbac.remove("ClusterRoleBinding", "", "c");
    assert_eq!(rbac.authorize(&pods(&account, "list", "")), Decision::NoOpinion("".into()));
}

#[test]
fn forbidden_message_matches_upstream() {
    let me = UserInfo::new("me", ["devs"]);
    let named = Attributes { name: "p", ..pods(&me, "get", "default") };
    assert_eq!(
        named.forbidden("").message(),
        r#"pods "p" is forbidden: User "me" cannot get resource "pods" in API group "" in the namespace "default""#
    );
    let log = Attributes { subresource: "log", ..pods(&me, "get", "") };
    assert_eq!(
        log.forbidden("why").message(),
        r#"pods is forbidden: User "me" cannot get resource "pods/log" in API group "" at the cluster scope: why"#
    );
    assert_eq!(Attributes::path(&me, "get", "/metrics").forbidden("").message(), r#"forbidden: User "me" cannot get path "/metrics""#);
}

#[test]
fn superusers_are_always_allowed() {
    let root = UserInfo::new("root", ["system:masters"]);
    assert!(Authorizer::default().authorize(&Attributes::resource(&root, "delete", "any", "thing")).allowed());
}

#[test]
fn users_cannot_grant_more_than_they_hold() {
    let mut rbac = readers();
    rbac.apply(
        "ClusterRole",
        &role(
            "",
            "granter",
            json!([{"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles"], "resourceNames": ["local"], "verbs": ["bind"]}]),
        ),
    );
    rbac.apply("ClusterRoleBinding", &binding("", "r", "ClusterRole", "reader", json!([{"kind": "User", "name": "me"}])));
    let me = UserInfo::new("me", ["devs"]);
    let wider = role("a", "wider", json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "delete", "list", "create"]}]));
    let refused = check_escalation(&rbac, &me, "Role", &wider, None, None).unwrap_err();
    assert_eq!(
        refused.message(),
        "roles.rbac.authorization.k8s.io \"wider\" is forbidden: user \"me\" (groups=[\"devs\"]) is attempting to grant RBAC permissions not currently held:\n\
         {APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"delete\" \"create\"]}"
    );
    let same = role("a", "same", json!([{"apiGroups": [""], "resources": ["pods"], "verbs": ["list"]}]));
    assert!(check_escalation(&rbac, &me, "Role", &same, None, None).is_ok());
    assert!(check_escalation(&rbac, &me, "Role", &wider, Some(&wider), None).is_ok(), "rules unchanged");

    let bind = binding("a", "x", "Role", "local", json!([]));
    assert_eq!((bound_role("RoleBinding", &bind), bound_role("Role", &bind)), (Some(("roles", "a", "local".into())), None));
    let local = role("a", "local", same["rules"].clone());
    let widened = role("a", "local", wider["rules"].clone());
    assert_eq!(
        check_escalation(&rbac, &me, "RoleBinding", &bind, None, Some(&widened)).unwrap_err().code(),
        403,
        "the current version of the role is checked"
    );
    rbac.apply("Role", &widened);
    assert!(
        check_escalation(&rbac, &me, "RoleBinding", &bind, None, Some(&local)).is_err(),
        "the cached version of the role is checked too"
    );
    rbac.apply("Role", &local);
    assert!(check_escalation(&rbac, &me, "RoleBinding", &bind, None, Some(&local)).is_ok(), "holds the same rules");
    let you = UserInfo::new("you", ["devs"]);
    assert!(check_escalation(&rbac, &you, "RoleBinding", &bind, None, Some(&local)).is_err());
    rbac.apply("ClusterRoleBinding", &binding("", "g", "ClusterRole", "granter", json!([{"kind": "User", "name": "you"}])));
    assert!(check_escalation(&rbac, &you, "RoleBinding", &bind, None, Some(&local)).is_ok(), "may bind it");
    assert!(
        check_escalation(&rbac, &you, "ClusterRoleBinding", &binding("", "x", "ClusterRole", "nope", json!([])), None, None)
            .unwrap_err()
            .is_not_found()
    );
    let aggregated = json!({"metadata": {"name": "all"}, "aggregationRule": {"clusterRoleSelectors": []}, "rules": []});
    assert!(check_escalation(&rbac, &you, "ClusterRole", &aggregated, None, None).is_err());
}

#[test]
fn an_update_that_can_grant_something_is_checked() {
    let (mut rbac, me) = (readers(), UserInfo::new("me", ["devs"]));
    let strong = role("", "strong", json!([{"apiGroups": [""], "resources": ["secrets"], "verbs": ["get"]}]));
    rbac.apply("ClusterRole", &strong);
    for (field, value, may) in [
        // This label aggregates the rules into a role that other users are bound to.
        ("labels", json!({"rbac.authorization.k8s.io/aggregate-to-edit": "true"}), false),
        // The garbage collector changes these fields.
        ("finalizers", json!([]), true),
        ("ownerReferences", json!([]), true),
        ("managedFields", json!([{"manager": "me"}]), true),
    ] {
        let mut new = strong.clone();
        new["metadata"][field] = value;
        assert_eq!(check_escalation(&rbac, &me, "ClusterRole", &new, Some(&strong), None).is_ok(), may, "{field}");
    }
    let mut aggregated_role = role("", "aggregated", json!([]));
    aggregated_role["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]});
    let own = role("", "aggregated", json!([]));
    let refused = check_escalation(&rbac, &me, "ClusterRole", &own, Some(&aggregated_role), None).unwrap_err();
    assert!(refused.message().ends_with("must have cluster-admin privileges to use the aggregationRule"), "{refused}");
}

/// Expanding such a rule into single permissions would exhaust memory.
#[test]
fn rule_with_too_many_permissions_is_rejected() {
    let rbac = readers();
    let words = |length: usize| (0..length).map(|number| format!("w{number}")).collect::<Vec<_>>();
    let rule = json!({"apiGroups": words(1000), "resources": words(1000), "resourceNames": words(1000), "verbs": words(1000)});
    let refused = check_escalation(&rbac, &UserInfo::new("me", ["devs"]), "Role", &role("a", "r", json!([rule])), None, None).unwrap_err();
    assert!(refused.message().contains("the rules expand to 1000000000000 permissions"), "{refused}");
    let rule = json!({"apiGroups": [""], "resources": words(2), "resourceNames": words(20_000), "verbs": ["get"]});
    let refused = check_escalation(&rbac, &UserInfo::new("me", ["devs"]), "Role", &role("a", "r", json!([rule])), None, None).unwrap_err();
    assert!(refused.message().len() < 1 << 20, "the message must be truncated");
}

#[test]
fn all_rules_of_a_user() {
    let mut rbac = readers();
    rbac.apply("ClusterRole", &role("", "paths", json!([{"nonResourceURLs": ["/x"], "verbs": ["get"]}])));
    let devs = json!([{"kind": "Group", "name": "devs"}]);
    rbac.apply("ClusterRoleBinding", &binding("", "p", "ClusterRole", "paths", devs.clone()));
    rbac.apply("RoleBinding", &binding("a", "b", "Role", "local", devs.clone()));
    rbac.apply("RoleBinding", &binding("a", "lost", "Role", "nope", devs));
    let rules = rbac.rules_for(&UserInfo::new("me", ["devs"]), "a");
    assert_eq!(
        rules.to_status(),
        json!({"resourceRules": [{"verbs": ["get", "list"], "apiGroups": [""], "resources": ["pods"]}],
            "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/x"]}],
            "incomplete": true, "evaluationError": "role.rbac.authorization.k8s.io \"nope\" not found"})
    );
}

proptest! {
    /// After any sequence of adds, updates and removals, only the remaining bindings apply.
    #[test]
    fn removed_bindings_leave_the_index(steps in prop::collection::vec((0..3usize, 0..3usize, any::<bool>()), 0..20)) {
        let mut rbac = readers();
        let users = ["u0", "u1", "u2"];
        let mut expected = [None; 3];
        for (name, user, add) in steps {
            let binding_name = format!("b{name}");
            if add {
                rbac.apply("ClusterRoleBinding", &binding("", &binding_name, "ClusterRole", "reader", json!([{"kind": "User", "name": users[user]}, {"kind": "User", "name": users[user]}])));
                expected[name] = Some(user);
            } else {
                rbac.remove("ClusterRoleBinding", "", &binding_name);
                expected[name] = None;
            }
            for (i, user) in users.iter().enumerate() {
                let user = UserInfo::new(*user, [""; 0]);
                prop_assert_eq!(rbac.authorize(&pods(&user, "get", "a")).allowed(), expected.contains(&Some(i)));
            }
        }
    }
}

/// Draws from a small vocabulary, so that rules and requests often match.
fn any_part() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["", "a", "b", "*", "pods", "pods/log", "*/log"]).prop_map(str::to_owned)
}

fn any_rule() -> impl Strategy<Value = Value> {
    let list = || prop::collection::vec(any_part(), 0..3);
    (list(), list(), list(), list()).prop_map(
        |(verbs, groups, resources, names)| json!({"verbs": verbs, "apiGroups": groups, "resources": resources, "resourceNames": names}),
    )
}

proptest! {
    #[test]
    fn indexed_decision_equals_a_full_scan(
        roles in prop::collection::vec(prop::collection::vec(any_rule(), 0..3), 3),
        bindings in prop::collection::vec((0..4usize, 0..3usize, 0..2usize, any::<bool>()), 0..8),
        (verb, group, resource, name, namespace) in (any_part(), any_part(), any_part(), any_part(), 0..2usize),
    ) {
        let mut rbac = Rbac::new();
        let spaces = ["x", "y"];
        for (i, rules) in roles.iter().enumerate() {
            rbac.apply("ClusterRole", &role("", &format!("r{i}"), json!(rules)));
        }
        let mut expected = false;
        let user = UserInfo::new("u0", ["g"]);
        let request = Attributes { namespace: spaces[namespace], name: &name, ..Attributes::resource(&user, &verb, &group, &resource) };
        for (i, (subject, bound, space, everywhere)) in bindings.iter().enumerate() {
            let subjects = if *subject == 3 { json!([{"kind": "Group", "name": "g"}]) } else { json!([{"kind": "User", "name": format!("u{subject}")}]) };
            let (kind, space) = if *everywhere { ("ClusterRoleBinding", "") } else { ("RoleBinding", spaces[*space]) };
            rbac.apply(kind, &binding(space, &format!("b{i}"), "ClusterRole", &format!("r{bound}"), subjects));
            let mine = *subject == 0 || *subject == 3;
            let here = *everywhere || space == spaces[namespace];
            let allows = roles[*bound].iter().any(|r| serde_json::from_value::<tricorn_authz::PolicyRule>(r.clone()).unwrap().allows(&request));
            expected |= mine && here && allows;
        }
        prop_assert_eq!(rbac.authorize(&request).allowed(), expected);
    }

    /// A user who can create a role without `escalate` holds all of its permissions.
    #[test]
    fn roles_that_pass_the_escalation_check_are_held(held in prop::collection::vec(any_rule(), 0..3), wanted in any_rule(), (verb, group, resource, name) in (any_part(), any_part(), any_part(), any_part())) {
        let mut rbac = Rbac::new();
        rbac.apply("ClusterRole", &role("", "held", json!(held)));
        rbac.apply("ClusterRoleBinding", &binding("", "b", "ClusterRole", "held", json!([{"kind": "User", "name": "me"}])));
        let me = UserInfo::new("me", [""; 0]);
        let may_escalate = Attributes { name: "new", ..Attributes::resource(&me, "escalate", "rbac.authorization.k8s.io", "clusterroles") };
        prop_assume!(!rbac.authorize(&may_escalate).allowed());
        if check_escalation(&rbac, &me, "ClusterRole", &role("", "new", json!([wanted])), None, None).is_ok() {
            let request = Attributes { name: &name, ..Attributes::resource(&me, &verb, &group, &resource) };
            let grants = serde_json::from_value::<tricorn_authz::PolicyRule>(wanted).unwrap().allows(&request);
            prop_assert!(!grants || rbac.authorize(&request).allowed());
        }
    }
}
