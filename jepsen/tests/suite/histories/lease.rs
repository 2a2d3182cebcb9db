use super::kv::{all, delete, deleted, event, get, gone, kv, message, put_op, read, refused};
use super::{HistoryBuilder, invalid, valid};
use serde_json::json;
use tricorn_jepsen::check::lease::{Remaining, TIME_TO_LIVE, TimeToLive, check};
use tricorn_jepsen::kv::{KeyValue, OpResult, Request, Response, Result, Txn};

fn ttl(ttl: i64) -> Response {
    Response { revision: 1, result: Result::Lease { ttl } }
}

fn with_lease() -> KeyValue {
    KeyValue { lease: 7, ..kv("a", "1", 2, 2, 1) }
}

impl HistoryBuilder {
    /// A lease of ten seconds with a key.
    fn leased() -> Self {
        let mut builder = Self::new();
        let response = Response { revision: 2, result: Result::Txn { succeeded: true, results: vec![OpResult::Put] } };
        builder.kv(1, Request::Grant { id: 7, ttl: 10 }, ttl(10));
        builder.kv(1, Request::Txn(Txn { then: vec![put_op("a", "1", 7)], ..Txn::default() }), response);
        builder
    }

    fn observe_deletion(&mut self) -> &mut Self {
        let now = self.now();
        self.watched(9, all(1), 1, &[message(0, 2, &[event(with_lease())]), message(now, 3, &[gone("a", 3)])])
    }

    fn remaining(&mut self, left: i64) -> &mut Self {
        self.call(1, TIME_TO_LIVE, TimeToLive { id: 7 }, Remaining { ttl: left, granted: if left < 0 { 0 } else { 10 }, keys: Vec::new() })
    }
}

#[test]
fn lease_that_expires_on_time_is_valid() {
    let mut builder = HistoryBuilder::leased();
    builder.wait(5.0).kv(1, Request::KeepAlive { id: 7 }, ttl(10)).remaining(9).wait(10.5).observe_deletion();
    builder.kv(1, Request::KeepAlive { id: 7 }, ttl(0)).remaining(-1).kv(2, get("a"), read(3, &[]));
    valid(&check(&builder.history()));
}

#[test]
fn early_expiry_is_invalid() {
    let mut builder = HistoryBuilder::leased();
    builder.wait(5.0).kv(1, Request::KeepAlive { id: 7 }, ttl(10)).wait(6.0).observe_deletion();
    invalid(&check(&builder.history()), "lease 7 expired, deleting a, 4.0 s before its expiry");
    let mut asked = HistoryBuilder::leased();
    asked.wait(5.0).remaining(-1);
    invalid(&check(&asked.history()), "lease 7 was missing 5.0 s before its expiry");
    let mut renewed = HistoryBuilder::leased();
    renewed.wait(5.0).kv(1, Request::KeepAlive { id: 7 }, ttl(0));
    invalid(&check(&renewed.history()), "could not be renewed");
    for request in [Request::Revoke { id: 7 }, Request::Txn(Txn { then: vec![put_op("b", "1", 7)], ..Txn::default() })] {
        let mut used = HistoryBuilder::leased();
        used.wait(5.0).kv(1, request, refused("etcdserver: requested lease not found"));
        invalid(&check(&used.history()), "lease 7 was not found 5.0 s before its expiry");
    }
}

#[test]
fn revoked_lease_cannot_be_renewed() {
    let mut builder = HistoryBuilder::leased();
    builder.kv(1, Request::Revoke { id: 7 }, Response { revision: 3, result: Result::Done }).observe_deletion().remaining(-1);
    valid(&check(&builder.history()));
    builder.kv(1, Request::KeepAlive { id: 7 }, ttl(10));
    invalid(&check(&builder.history()), "renewed after it was revoked");
}

#[test]
fn deleted_key_does_not_imply_an_expiry() {
    let mut builder = HistoryBuilder::leased();
    builder.kv(1, delete("a"), deleted(3, 1)).observe_deletion();
    valid(&check(&builder.history()));
    let mut unknown = HistoryBuilder::leased();
    unknown.unknown(1, delete("a")).observe_deletion();
    valid(&check(&unknown.history()));
}

#[test]
fn lease_that_never_expires_is_invalid() {
    let mut builder = HistoryBuilder::leased();
    builder.wait(30.0).kv(2, get("a"), read(2, &[with_lease()]));
    invalid(&check(&builder.history()), "a still existed 20.0 s after the expiry of lease 7");
    let mut broken = HistoryBuilder::leased();
    broken.wait(20.0).nemesis("heal", json!({})).wait(10.0).kv(2, get("a"), read(2, &[with_lease()]));
    valid(&check(&broken.history()));
}

#[test]
fn ttl_must_match_the_grant() {
    let mut builder = HistoryBuilder::leased();
    builder.remaining(11);
    invalid(&check(&builder.history()), "11 of 10 s left");
    let mut short = HistoryBuilder::new();
    short.kv(1, Request::Grant { id: 7, ttl: 10 }, ttl(3));
    invalid(&check(&short.history()), "granted for 3 s instead of 10");
}
