//! The names, types, labels and buckets of the metrics are an interface: dashboards and alerts depend on them.

use std::collections::{BTreeMap, BTreeSet};

use tricorn_proto::etcdserverpb::alarm_request::AlarmAction;
use tricorn_proto::etcdserverpb::{AlarmRequest, AlarmType, PutRequest};

use crate::follower::leader_and_follower;
use crate::support::{get, within};

/// One line for each metric: its name, type, label names and bucket bounds.
const EXPECTED: &str = include_str!("metrics.txt");

/// Reduces Prometheus text to the format of [`EXPECTED`].
fn schema(text: &str) -> Vec<String> {
    let mut metrics = BTreeMap::new();
    for section in text.split("# TYPE ").skip(1) {
        let mut lines = section.lines();
        let (name, kind) = lines.next().unwrap().split_once(' ').unwrap();
        let (mut labels, mut bounds) = (BTreeSet::new(), Vec::new());
        for sample in lines.filter(|line| !line.starts_with('#')) {
            let (series, value) = sample.rsplit_once(' ').unwrap();
            assert!(value.parse::<f64>().is_ok() && !series.ends_with("{}"), "{sample}");
            let (sample_name, pairs) = series.trim_end_matches('}').split_once('{').unwrap_or((series, ""));
            let suffixes = if kind == "histogram" { &["_bucket", "_sum", "_count"][..] } else { &[""] };
            assert!(sample_name.strip_prefix(name).is_some_and(|suffix| suffixes.contains(&suffix)), "{sample} is not a sample of {name}");
            for (label, value) in pairs.split(',').filter_map(|pair| pair.split_once('=')) {
                let value = value.trim_matches('"');
                if label != "le" {
                    labels.insert(label);
                } else if !bounds.contains(&value) {
                    bounds.push(value);
                }
            }
        }
        let bounds = if bounds.is_empty() { String::new() } else { format!("le={}", bounds.join(",")) };
        let fields = [name, kind, &Vec::from_iter(labels).join(","), &bounds];
        let line = fields.into_iter().filter(|field| !field.is_empty()).collect::<Vec<_>>().join(" ");
        assert!(metrics.insert(name, line).is_none(), "{name} is declared twice");
    }
    metrics.into_values().collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn names_types_labels_and_buckets_are_stable() {
    // Given a peer, a call, a health check and an alarm, so that every metric has a series.
    let [leader, follower] = leader_and_follower().await;
    let mut clients = leader.clients().await;
    clients.kv.put(PutRequest { key: "k".into(), ..PutRequest::default() }).await.unwrap();
    get(leader.address, "/readyz").await;
    let alarm =
        AlarmRequest { action: AlarmAction::Activate.into(), member_id: leader.store.member_id(), alarm: AlarmType::Nospace.into() };
    clients.maintenance.alarm(alarm).await.unwrap();

    let text = within(async {
        loop {
            let (_, text) = get(leader.address, "/metrics").await;
            if text.contains("\netcd_network_active_peers{") && text.contains("\netcd_debugging_mvcc_keys_total ") {
                break text;
            }
        }
    });
    let text = text.await;

    let (found, expected) = (BTreeSet::from_iter(schema(&text)), EXPECTED.lines().map(String::from).collect());
    let (missing, unlisted): (Vec<_>, Vec<_>) = (BTreeSet::difference(&expected, &found).collect(), found.difference(&expected).collect());
    assert!(missing.is_empty() && unlisted.is_empty(), "missing: {missing:#?}\nnot in metrics.txt: {unlisted:#?}");
    follower.stop().await;
    leader.stop().await;
}
