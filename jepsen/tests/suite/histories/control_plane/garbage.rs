use tricorn_jepsen::check::control_plane::REQUEST;

use super::*;

/// Records a client's deletion, with an unknown result.
fn delete<'a>(cluster: &'a mut Cluster, name: &str) -> &'a mut Cluster {
    cluster.history.invoke(1, REQUEST, json!({"method": "DELETE", "path": "", "body": {"preconditions": {"uid": name}}})).info(1, REQUEST);
    cluster
}

fn delete_owner_with<'a>(cluster: &'a mut Cluster, finalizer: &str) -> &'a mut Cluster {
    delete(cluster, "owner").update("owner", json!({"metadata": {"finalizers": [finalizer]}})).terminate("owner")
}

fn disown(cluster: &mut Cluster) -> &mut Cluster {
    cluster.update("child", json!({"metadata": {"ownerReferences": []}}))
}

/// `owner` has a child and a ClusterRole, which owns `grandchild`. Its dependent in another namespace has been collected.
fn start() -> Cluster {
    let (mut cluster, mut elsewhere) = (Cluster::new(Promise::Garbage), owned_by("ConfigMap", "owner"));
    elsewhere["namespace"] = json!("elsewhere");
    cluster
        .create("ConfigMap", "owner", json!({}))
        .create("ConfigMap", "child", json!({"metadata": owned_by("ConfigMap", "owner")}))
        .create("ClusterRole", "role", json!({"metadata": owned_by("ConfigMap", "owner")}))
        .create("ConfigMap", "grandchild", json!({"metadata": owned_by("ClusterRole", "role")}))
        .create("ConfigMap", "stranger", json!({"metadata": elsewhere}))
        .remove("stranger");
    cluster
}

#[test]
fn only_what_its_owners_have_released_is_collected() {
    let cases: [Case; _] = [
        (None, |c| delete(c, "child").remove("child")),
        (None, |c| delete(c, "owner").remove("owner").remove("child")),
        (None, |c| delete(c, "role").remove("role").remove("grandchild")),
        (None, |c| delete_owner_with(c, "foregroundDeletion").remove("child").remove("owner")),
        (None, |c| disown(delete_owner_with(c, "orphan")).remove("owner")),
        (Some("while its owner"), |c| c.remove("child")),
        (Some("while its owner"), |c| c.terminate("child")),
        (Some("while its owner"), |c| c.remove("role")),
        (Some("while its owner"), |c| c.remove("grandchild")),
        (Some("while its owner"), |c| delete_owner_with(c, "orphan").remove("child").remove("owner")),
        (Some("has no owners"), |c| disown(delete_owner_with(c, "orphan")).remove("owner").remove("child")),
        (Some("cannot be looked up"), |c| delete(c, "owner").remove("owner").remove("role")),
        (Some("lost its reference"), disown),
        (Some("child outlives its owners"), |c| delete(c, "owner").remove("owner")),
        (Some("still has the finalizer"), |c| delete_owner_with(c, "foregroundDeletion").remove("child")),
    ];
    assert_cases(start, &cases);
}
