//! Histories for the controller checker.

use super::{HistoryBuilder, invalid, valid};
use serde_json::json;
use tricorn_jepsen::check::availability::HEAL;
use tricorn_jepsen::check::kubernetes::controllers::{COUNT, Count, DELETE_POD, FINAL_COUNT, ReplicaCounts, SCALE, Scale, SetName, check};
use tricorn_jepsen::check::{Validity, Verdict};

fn scale(replicas: i64) -> Scale {
    Scale { set: "a".into(), replicas }
}

impl HistoryBuilder {
    fn scaled(&mut self, replicas: i64) -> &mut Self {
        self.call(0, SCALE, scale(replicas), json!({}))
    }

    fn counted(&mut self, pods: i64) -> &mut Self {
        self.call(1, COUNT, SetName { set: "a".into() }, Count { pods })
    }

    fn final_count(&mut self, replicas: i64, pods: i64) -> &mut Self {
        self.call(2, FINAL_COUNT, SetName { set: "a".into() }, ReplicaCounts { replicas, pods })
    }
}

fn verdict(builder: &HistoryBuilder) -> Verdict {
    check(&builder.history())
}

#[test]
fn counts_up_to_the_desired_replicas_are_valid() {
    let mut builder = HistoryBuilder::new();
    builder.counted(0).scaled(2).counted(1).counted(2).invoke(0, SCALE, scale(4)).counted(4).info(0, SCALE);
    builder.counted(3).nemesis(HEAL, json!({})).final_count(4, 2).wait(15.0).final_count(4, 4);
    valid(&verdict(&builder));
    // The indeterminate scale did not take effect.
    let mut builder = HistoryBuilder::new();
    builder.scaled(2).invoke(0, SCALE, scale(3)).info(0, SCALE).final_count(2, 2);
    valid(&verdict(&builder));
}

#[test]
fn surplus_pods_are_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.scaled(2).counted(3);
    invalid(&check(&builder.history()), "a has 3 pods, and never should have had more than 2");
    let mut early = HistoryBuilder::new();
    early.scaled(2).counted(3).scaled(3);
    invalid(&check(&early.history()), "never should have had more than 2");
    let mut refused = HistoryBuilder::new();
    refused.scaled(2).invoke(0, SCALE, scale(3)).fail(0, SCALE).counted(3);
    invalid(&check(&refused.history()), "never should have had more than 2");
}

#[test]
fn wrong_final_count_is_invalid() {
    let mut builder = HistoryBuilder::new();
    builder.scaled(3).counted(2).final_count(3, 2);
    invalid(&verdict(&builder), "a ends with 2 pods, and should have 3");
    // More pods than the final spec, although not more than the indeterminate scale.
    let mut builder = HistoryBuilder::new();
    builder.scaled(2).invoke(0, SCALE, scale(3)).info(0, SCALE).final_count(2, 3);
    invalid(&verdict(&builder), "a ends with 3 pods, and should have 2");
    let mut builder = HistoryBuilder::new();
    builder.scaled(3).final_count(2, 2);
    invalid(&verdict(&builder), "a ends asking for 2 pods, and was scaled to 3");
}

#[test]
fn late_convergence_is_invalid_and_unread_is_unknown() {
    let mut builder = HistoryBuilder::new();
    builder
        .scaled(3)
        .wait(60.0)
        .call(3, DELETE_POD, "a-x", json!({}))
        .nemesis(HEAL, json!({}))
        .final_count(3, 2)
        .wait(21.0)
        .final_count(3, 3);
    invalid(&verdict(&builder), "a had its 3 pods only 21.0 s after the last change");
    let mut builder = HistoryBuilder::new();
    builder.scaled(3).counted(3).invoke(2, FINAL_COUNT, SetName { set: "a".into() }).fail(2, FINAL_COUNT);
    assert_eq!(verdict(&builder).valid, Validity::Unknown);
}
