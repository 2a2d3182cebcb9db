//! Histories for the auth checker.

use super::{HistoryBuilder, invalid, valid};
use serde_json::json;
use tricorn_jepsen::check::auth::{ACCESS, AUTH_REVISION, Access, AccessResult, PERMIT, Permit, Revision, Rights, check};

const NONE: Rights = Rights { read: false, write: false };
const READ: Rights = Rights { read: true, write: false };
const WRITE: Rights = Rights { read: false, write: true };
const BOTH: Rights = Rights { read: true, write: true };

fn permit(rights: Rights) -> Permit {
    Permit { user: "u".into(), rights, how: String::new() }
}

fn access(needs: Option<Rights>, value: &str) -> Access {
    Access { user: "u".into(), what: "try".into(), needs, value: value.into() }
}

impl HistoryBuilder {
    fn permitted(&mut self, rights: Rights) -> &mut Self {
        self.call(0, PERMIT, permit(rights), json!({}))
    }

    fn reads(&mut self, allowed: bool, seen: &[&str]) -> &mut Self {
        let seen = seen.iter().map(|value| (*value).to_owned()).collect();
        self.call(1, ACCESS, access(Some(READ), ""), AccessResult { allowed, seen })
    }

    fn writes(&mut self, allowed: bool, value: &str) -> &mut Self {
        self.call(2, ACCESS, access(Some(WRITE), value), AccessResult { allowed, seen: Vec::new() })
    }

    fn auth_revision(&mut self, revision: u64) -> &mut Self {
        self.call(0, AUTH_REVISION, json!({}), Revision { revision })
    }
}

#[test]
fn enforced_permissions_are_valid() {
    let mut builder = HistoryBuilder::new();
    builder.reads(false, &[]).auth_revision(3).permitted(BOTH).auth_revision(4).writes(true, "a").reads(true, &["a"]);
    builder.permitted(READ).writes(false, "b").reads(true, &["a"]).permitted(WRITE).reads(false, &[]).writes(true, "c");
    // During a change, either result is allowed.
    builder.invoke(0, PERMIT, permit(BOTH)).reads(true, &["c"]).reads(false, &[]).ok(0, PERMIT, json!({})).reads(true, &["c"]);
    // After an indeterminate change, either result stays allowed.
    builder.invoke(0, PERMIT, permit(NONE)).info(0, PERMIT).reads(false, &[]).reads(true, &["c"]).auth_revision(7);
    valid(&check(&builder.history()));
}

#[test]
fn grants_and_revocations_must_take_effect() {
    let mut late = HistoryBuilder::new();
    late.permitted(BOTH).permitted(NONE).reads(true, &[]);
    invalid(&check(&late.history()), "u was allowed try");
    let mut denied = HistoryBuilder::new();
    denied.permitted(READ).reads(false, &[]);
    invalid(&check(&denied.history()), "u was denied try");
    let mut never = HistoryBuilder::new();
    never.permitted(BOTH).call(1, ACCESS, access(None, ""), AccessResult { allowed: true, seen: Vec::new() });
    invalid(&check(&never.history()), "u was allowed try");
    let mut failed = HistoryBuilder::new();
    failed.invoke(0, PERMIT, permit(READ)).fail(0, PERMIT).reads(true, &[]);
    invalid(&check(&failed.history()), "u was allowed try");
}

#[test]
fn denied_request_reads_and_writes_nothing() {
    let mut leak = HistoryBuilder::new();
    leak.reads(false, &["a"]);
    invalid(&check(&leak.history()), "u was denied try but received");
    let mut written = HistoryBuilder::new();
    written.permitted(READ).writes(false, "a").reads(true, &["a"]);
    invalid(&check(&written.history()), "the write of a was denied, but u read it");
}

#[test]
fn auth_revision_must_rise() {
    let mut back = HistoryBuilder::new();
    back.auth_revision(4).auth_revision(3);
    invalid(&check(&back.history()), "was 4, and 3");
    let mut still = HistoryBuilder::new();
    still.auth_revision(4).permitted(READ).auth_revision(4);
    invalid(&check(&still.history()), "was 4, and 4 after 1 changes");
}
