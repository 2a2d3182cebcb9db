//! Membership changes are safe: two disjoint majorities can never both decide (Raft, section 6). Every majority of one committed
//! configuration intersects every majority of the next. No configuration is joint, because the store would not complete such a change.

use super::Invariant;
use crate::event::Event;
use crate::model::Model;
use std::collections::BTreeSet;
use tricorn_proto::peer::Membership;

/// The number of configurations checked so far.
#[derive(Default)]
pub struct MembershipSound {
    seen: usize,
}

fn is_quorum(members: &Membership, of: &BTreeSet<u64>) -> bool {
    members.voters.iter().all(|set| set.ids.iter().filter(|id| of.contains(id)).count() > set.ids.len() / 2)
}

/// Whether some quorum of one configuration is disjoint from some quorum of the other.
fn disjoint(one: &Membership, other: &Membership) -> bool {
    let voters: BTreeSet<u64> = one.voters.iter().chain(&other.voters).flat_map(|set| set.ids.iter().copied()).collect();
    let voters: Vec<u64> = voters.into_iter().collect();
    (0_u32..1 << voters.len().min(16)).any(|chosen| {
        let (mut inside, mut outside) = (BTreeSet::new(), BTreeSet::new());
        for (bit, id) in voters.iter().enumerate() {
            if chosen & (1 << bit) == 0 {
                outside.insert(*id)
            } else {
                inside.insert(*id)
            };
        }
        is_quorum(one, &inside) && is_quorum(other, &outside)
    })
}

impl Invariant for MembershipSound {
    fn name(&self) -> &'static str {
        "membership is sound"
    }

    fn after(&mut self, _event: &Event, model: &Model, _now_ms: u64) -> Result<(), String> {
        while self.seen < model.memberships.len() {
            let now = self.seen;
            self.seen += 1;
            let Some(((_, before), (index, after))) =
                now.checked_sub(1).and_then(|last| model.memberships.get(last)).zip(model.memberships.get(now))
            else {
                continue;
            };
            if after.voters.len() != 1 {
                return Err(format!("the configuration of entry {index} is joint: {after:?}"));
            }
            if after.voters.iter().any(|set| set.ids.is_empty()) || disjoint(before, after) {
                return Err(format!(
                    "the configuration of entry {index} has a quorum disjoint from the previous one: {before:?}, {after:?}"
                ));
            }
        }
        Ok(())
    }
}
