//! Network faults: partitions, packet loss and latency.

use super::{Fault, Overlap, leader, majority, random_members};
use crate::target::{ClusterOptions, System};
use crate::workload::RequiredApi;
use anyhow::Result;
use async_trait::async_trait;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use std::sync::Arc;
use tricorn_testbed::{Cut, Delay};

/// Percent of packets that a lossy link loses.
const LOSS_PERCENT: u8 = 30;
/// The range of a slow link's base delay. Jitter adds up to half of it, which reorders packets.
const DELAY_MILLIS: std::ops::Range<u64> = 20..200;

enum Partition {
    /// A minority on one side.
    Halves,
    /// The leader alone on one side.
    Leader,
    /// Each member sees a majority, and no two see the same one.
    Ring,
    /// The leader's outgoing packets are dropped; it still receives.
    OneWay,
    /// Two halves that do not see each other, and one member that sees all.
    Bridge,
}

fn cut(host: &str, peer: &str, one_way: bool) -> Cut {
    Cut { host: host.to_owned(), peer: Some(peer.to_owned()), one_way }
}

/// Cuts every link between the two sides.
fn between(random_members: &[String], others: &[String]) -> Vec<Cut> {
    random_members.iter().flat_map(|a| others.iter().map(|b| cut(a, b, false))).collect()
}

/// Cuts the links between members that are far apart on a ring, so that each still sees a majority.
fn ring(names: &[String], majority: usize) -> Vec<Cut> {
    let count = names.len();
    let near = majority / 2;
    let far = |a: usize, b: usize| {
        let steps = (b + count - a) % count;
        steps.min(count - steps) > near
    };
    let pairs = (0..count).flat_map(|a| (a + 1..count).map(move |b| (a, b)));
    // With three members, cutting a single link gives each a different majority.
    if count == 3 {
        return vec![cut(&names[0], &names[1], false)];
    }
    pairs.filter(|(a, b)| far(*a, *b)).map(|(a, b)| cut(&names[a], &names[b], false)).collect()
}

#[async_trait]
impl Fault for Partition {
    fn name(&self) -> &'static str {
        match self {
            Self::Halves => "partition-halves",
            Self::Leader => "partition-leader",
            Self::Ring => "partition-ring",
            Self::OneWay => "partition-one-way",
            Self::Bridge => "partition-bridge",
        }
    }

    fn unsupported(&self, cluster: &ClusterOptions, _serves: RequiredApi) -> Option<String> {
        match self {
            Self::Bridge if cluster.members < 5 => Some("a bridge needs five members".into()),
            _ if cluster.members < 3 => Some("a partition needs three members".into()),
            _ => None,
        }
    }

    async fn begin(&self, cluster: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let chosen = random_members(cluster, rng, cluster.names().len());
        let split = |alone: &[String]| {
            let rest: Vec<String> = chosen.iter().filter(|name| !alone.contains(name)).cloned().collect();
            (between(alone, &rest), json!({ "minority": alone, "majority": rest }))
        };
        let (cuts, what) = match self {
            Self::Halves => split(&chosen[majority(cluster)..]),
            Self::Leader => split(&[leader(cluster, rng).await]),
            Self::Ring => {
                let cuts = ring(&chosen, majority(cluster));
                let what = json!({ "ring": chosen });
                (cuts, what)
            }
            Self::OneWay => {
                let mute = leader(cluster, rng).await;
                let cuts = chosen.iter().filter(|name| **name != mute).map(|name| cut(&mute, name, true)).collect();
                (cuts, json!({ "mute": mute }))
            }
            Self::Bridge => {
                let half = chosen.len() / 2;
                let (first, second) = (&chosen[1..=half], &chosen[half + 1..]);
                (between(first, second), json!({ "bridge": chosen[0], "sides": [first, second] }))
            }
        };
        cluster.partition(cuts).await?;
        Ok(what)
    }

    async fn end(&self, cluster: &dyn System) -> Result<()> {
        cluster.partition(Vec::new()).await
    }
}

/// Drops a share of the packets to every member. TCP retransmits them, so latency is high and uneven.
struct Lossy;

#[async_trait]
impl Fault for Lossy {
    fn name(&self) -> &'static str {
        "lossy-links"
    }

    fn overlap(&self) -> Overlap {
        Overlap::Background
    }

    async fn begin(&self, cluster: &dyn System, _rng: &mut StdRng) -> Result<Value> {
        for name in cluster.names() {
            tricorn_testbed::drop_packets(cluster.file(), &name, LOSS_PERCENT).await?;
        }
        Ok(json!({ "percent": LOSS_PERCENT }))
    }

    async fn end(&self, cluster: &dyn System) -> Result<()> {
        for name in cluster.names() {
            tricorn_testbed::drop_packets(cluster.file(), &name, 0).await?;
        }
        Ok(())
    }
}

/// Delays the packets to every member.
struct Slow;

#[async_trait]
impl Fault for Slow {
    fn name(&self) -> &'static str {
        "slow-links"
    }

    fn overlap(&self) -> Overlap {
        Overlap::Background
    }

    async fn begin(&self, cluster: &dyn System, rng: &mut StdRng) -> Result<Value> {
        let mut millis = serde_json::Map::new();
        for name in cluster.names() {
            let ms = rng.random_range(DELAY_MILLIS);
            tricorn_testbed::delay(cluster.file(), &name, Delay { ms, jitter_ms: ms / 2 }).await?;
            millis.insert(name, json!(ms));
        }
        Ok(json!({ "milliseconds": millis }))
    }

    async fn end(&self, cluster: &dyn System) -> Result<()> {
        for host in cluster.file().read()?.hosts.iter().filter(|host| !host.delay.is_none()) {
            tricorn_testbed::delay(cluster.file(), &host.name, Delay::default()).await?;
        }
        Ok(())
    }
}

pub(super) fn all() -> Vec<Arc<dyn Fault>> {
    let partitions = [Partition::Halves, Partition::Leader, Partition::Ring, Partition::OneWay, Partition::Bridge];
    let mut all: Vec<Arc<dyn Fault>> = Vec::new();
    for partition in partitions {
        all.push(Arc::new(partition));
    }
    all.push(Arc::new(Lossy));
    all.push(Arc::new(Slow));
    all
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    fn names(count: usize) -> Vec<String> {
        (0..count).map(|number| format!("n{number}")).collect()
    }

    #[test]
    fn ring_gives_each_member_a_different_majority() {
        for (count, majority) in [(5, 3), (7, 4)] {
            let names = names(count);
            let cuts = ring(&names, majority);
            let sees = |name: &String| -> Vec<String> {
                let cut = |other: &String| {
                    cuts.iter().any(|cut| {
                        [&cut.host, cut.peer.as_ref().unwrap()] == [name, other] || [&cut.host, cut.peer.as_ref().unwrap()] == [other, name]
                    })
                };
                names.iter().filter(|other| !cut(other)).cloned().collect()
            };
            let mut views: Vec<_> = names.iter().map(sees).collect();
            assert!(views.iter().all(|view| view.len() >= majority && view.len() < count), "{views:?}");
            views.sort();
            views.dedup();
            assert_eq!(views.len(), count);
        }
    }
}
