use super::*;

fn service(address: &str, port: u16) -> Value {
    json!({"spec": {"clusterIPs": [address], "ports": [{"nodePort": port}]}})
}

fn node(range: &str) -> Value {
    json!({"spec": {"podCIDRs": [range]}})
}

/// `service` has the address and the port of one that is gone.
fn start() -> Cluster {
    let mut cluster = Cluster::new(Promise::Addresses);
    cluster.create("Service", "gone", service("10.0.0.1", 30_000)).remove("gone").create("Service", "service", service("10.0.0.1", 30_000));
    cluster.create("Node", "node", node("10.1.0.0/24"));
    cluster
}

#[test]
fn nothing_is_allocated_twice_at_a_time() {
    let cases: [Case; _] = [
        (None, |c| c.create("Service", "other", service("10.0.0.2", 30_001)).create("Node", "next", node("10.1.1.0/24"))),
        (None, |c| c.update("service", service("10.0.0.1", 30_001)).create("Service", "other", service("10.0.0.2", 30_000))),
        (None, |c| c.create("Service", "a", service("None", 30_001)).create("Service", "b", service("None", 30_002))),
        (None, |c| c.remove("node").create("Node", "next", node("10.1.0.0/24"))),
        (Some("the cluster IP 10.0.0.1"), |c| c.terminate("service").create("Service", "other", service("10.0.0.1", 30_001))),
        (Some("the node port 30000"), |c| c.create("Service", "other", service("10.0.0.2", 30_000))),
        (Some("the pod CIDR"), |c| c.create("Node", "next", json!({})).update("next", node("10.1.0.128/25"))),
        (Some("has no pod CIDR"), |c| c.create("Node", "next", json!({}))),
    ];
    assert_cases(start, &cases);
}
