use super::*;

fn reserve<'a>(cluster: &'a mut Cluster, volume: &str, claim: &str) -> &'a mut Cluster {
    cluster.update(volume, json!({"spec": {"claimRef": {"name": claim, "uid": claim}}, "status": {"phase": "Bound"}}))
}

fn bind<'a>(cluster: &'a mut Cluster, claim: &str, volume: &str) -> &'a mut Cluster {
    cluster.update(claim, json!({"spec": {"volumeName": volume}, "status": {"phase": "Bound"}}))
}

fn add_spare(cluster: &mut Cluster) -> &mut Cluster {
    cluster.create("PersistentVolume", "spare", json!({"status": {"phase": "Available"}}))
}

/// The first claim has the only volume, and the second waits.
fn start() -> Cluster {
    let mut cluster = Cluster::new(Promise::Volumes);
    for claim in ["first", "second"] {
        cluster.create("PersistentVolumeClaim", claim, json!({"status": {"phase": "Pending"}}));
    }
    bind(reserve(cluster.create("PersistentVolume", "volume", json!({})), "volume", "first"), "first", "volume");
    cluster
}

#[test]
fn a_volume_has_one_claim() {
    let cases: [Case; _] = [
        (None, |c| bind(reserve(add_spare(c), "spare", "second"), "second", "spare")),
        (None, |c| bind(reserve(reserve(add_spare(c), "spare", "first"), "spare", "second"), "second", "spare")),
        (Some("bound to both"), |c| bind(c, "second", "volume")),
        (Some("bound to both"), |c| bind(reserve(c.remove("first"), "volume", "second"), "second", "volume")),
        (Some("which names \"second\""), |c| reserve(c, "volume", "second")),
        (Some("which names null"), |c| bind(add_spare(c), "second", "spare")),
        (Some("is pending while"), add_spare),
    ];
    assert_cases(start, &cases);
}
