//! The list of fuzz targets, and those that need no module of their own.

use std::fmt::Display;
use std::io::{Seek, SeekFrom, Write};
use std::sync::{Arc, LazyLock};

use anyhow::Result;
use bytes::Bytes;
use prost::Message;
use serde_json::Value;
use tricorn_apiserver::read_object;
use tricorn_meta::{FieldSelector, LabelSelector, Quantity, Timestamp};
use tricorn_mvcc::{Change, HistoryLimits, Machine, Reader, Span, Table};
use tricorn_patch::{FieldSet, WriteContext, apply, json_patch, merge_patch, reset_fields, strategic_merge, track_update};
use tricorn_proto::etcdserverpb::{RangeRequest, WatchRequest};
use tricorn_proto::peer::AppendRequest;
use tricorn_proto::takeover::Record;
use tricorn_registry::ContinueToken;
use tricorn_schema::{Resource, SchemaNode, catalog, protobuf};
use tricorn_store::{
    Disk, InitialMember, MemoryDisk, Purpose, RestoreConfig, inspect, inspect_etcd, inspect_etcd_log, inspect_log, is_etcd, restore_etcd,
};

use crate::{cel, commands, credentials, custom, etcd_api, kinds, seeds};

/// A parser under test.
pub struct Target {
    /// Its name.
    pub name: &'static str,
    /// Generates valid inputs.
    pub seeds: fn() -> Result<Vec<Vec<u8>>>,
    /// Parses an input. Returns whether it was accepted.
    pub read: fn(&[u8]) -> bool,
}

/// All targets.
pub const TARGETS: &[Target] = &[
    Target { name: "snapshot", seeds: seeds::snapshots, read: |bytes| inspect(bytes).is_ok() },
    Target { name: "snapshot-rows", seeds: seeds::snapshots, read: snapshot_rows },
    Target { name: "etcd-snapshot", seeds: seeds::etcd_snapshots, read: etcd_snapshot },
    Target { name: "etcd-log", seeds: seeds::etcd_logs, read: etcd_log },
    Target { name: "log-file", seeds: seeds::log_files, read: |bytes| inspect_log(seeds::LOG_FILE, bytes).is_ok() },
    Target { name: "log-batches", seeds: seeds::log_files, read: log_batches },
    Target { name: "commands", seeds: commands::seeds, read: commands::read },
    Target { name: "etcd-requests", seeds: seeds::requests, read: requests },
    Target { name: "etcd-json", seeds: etcd_api::jsons, read: etcd_api::json },
    Target { name: "grpc-frames", seeds: etcd_api::bodies, read: etcd_api::frames },
    Target { name: "kubernetes-protobuf", seeds: seeds::protobufs, read: |bytes| protobuf::decode(bytes).is_ok() },
    Target { name: "json", seeds: seeds::jsons, read: |bytes| document("application/json", bytes) },
    Target { name: "yaml", seeds: seeds::yamls, read: |bytes| document("application/yaml", bytes) },
    Target { name: "cbor", seeds: seeds::cbors, read: |bytes| document("application/cbor", bytes) },
    Target { name: "patch", seeds: seeds::patches, read: patch },
    Target { name: "apply", seeds: seeds::patches, read: applied },
    Target { name: "kinds", seeds: kinds::seeds, read: kinds::read },
    Target { name: "custom-kind", seeds: custom::seeds, read: custom::read },
    Target { name: "cel", seeds: cel::seeds, read: cel::read },
    Target { name: "certificate", seeds: credentials::certificates, read: credentials::certificate },
    Target { name: "token", seeds: credentials::tokens, read: credentials::token },
    Target { name: "words", seeds: seeds::words, read: words },
];

/// Loads a snapshot's rows as if its checksum were valid, then reads everything that a member reads after installing it.
fn snapshot_rows(bytes: &[u8]) -> bool {
    let Some(rows) = rows(bytes) else { return false };
    let Ok(engine) = MemoryDisk::default().open("state", Purpose::State) else { return false };
    if engine.write(rows, true).is_err() {
        return false;
    }
    let Ok(view) = engine.view() else { return false };
    let Ok(reader) = Reader::open(view.as_ref()) else { return false };
    let everything = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    let read = [
        Machine::load(view.as_ref()).is_ok(),
        reader.leases().is_ok(),
        reader.range(&everything).is_ok(),
        reader.hash(0).is_ok(),
        reader.history(2, Span::From(b"\0"), HistoryLimits::default()).is_ok(),
    ];
    !read.contains(&false)
}

/// The rows of a snapshot, up to the first that cannot be framed.
fn rows(snapshot: &[u8]) -> Option<Vec<Change>> {
    let (head, rest) = snapshot.split_at_checked(32)?;
    let length = |bytes: &[u8]| usize::try_from(u32::from_be_bytes(bytes.try_into().ok()?)).ok();
    let mut rest = rest.get(length(head.get(28..)?)?..)?;
    let mut rows = Vec::new();
    // A zero tag follows the last row.
    while let Some((tag, row)) = rest.split_first()
        && let Some(table) = usize::from(*tag).checked_sub(1).and_then(|number| Table::ALL.get(number))
    {
        let (Some(key), Some(value)) = (row.get(..4).and_then(length), row.get(4..8).and_then(length)) else { break };
        let Some((key, row)) = row.get(8..).and_then(|row| row.split_at_checked(key)) else { break };
        let Some((value, next)) = row.split_at_checked(value) else { break };
        let [key, value] = [key, value].map(Bytes::copy_from_slice);
        rows.push(Change { table: *table, key, value: Some(value) });
        rest = next;
    }
    Some(rows)
}

fn etcd_snapshot(bytes: &[u8]) -> bool {
    let Ok(mut file) = tempfile::tempfile() else { return false };
    let written = file.write_all(bytes).and_then(|()| file.seek(SeekFrom::Start(0)));
    let config = RestoreConfig {
        name: "a".into(),
        disk: Arc::new(MemoryDisk::default()),
        members: vec![InitialMember { name: "a".into(), peer_urls: vec!["http://a:2380".into()] }],
        token: String::new(),
        bump_revision: 1,
        mark_compacted: true,
    };
    written.is_ok() && is_etcd(&file).is_ok_and(|is| is) && inspect_etcd(&file, true).is_ok() && restore_etcd(&file, true, config).is_ok()
}

/// Parses an etcd log file twice: as it is, and with corrected checksums so that mutated records are reached.
fn etcd_log(bytes: &[u8]) -> bool {
    let mut rest = bytes;
    let records = std::iter::from_fn(|| {
        let (head, frame) = rest.split_first_chunk::<8>()?;
        let record;
        (record, rest) = frame.split_at_checked(usize::from(u16::from_le_bytes([head[0], head[1]])))?;
        Record::decode(record).ok()
    });
    [inspect_etcd_log(bytes), inspect_etcd_log(&seeds::etcd_log(records))].iter().any(Result::is_ok)
}

/// Parses a log file after correcting its batch checksums. The layout is that of the store's write-ahead log.
fn log_batches(bytes: &[u8]) -> bool {
    let (mut bytes, mut at) = (bytes.to_vec(), 24);
    while let Some((head, rest)) = bytes.get_mut(at..).and_then(|batch| batch.split_first_chunk_mut::<16>())
        && let Some(operations) = rest.get(..u32::from_le_bytes([head[8], head[9], head[10], head[11]]) as usize)
    {
        let sum = crc32c::crc32c_append(crc32c::crc32c(&head[..12]), operations);
        head[12..].copy_from_slice(&sum.to_le_bytes());
        at = (at + head.len() + operations.len()).next_multiple_of(8);
    }
    inspect_log(seeds::LOG_FILE, &bytes).is_ok()
}

/// Decodes a request, and serves it from an empty state if it is a Range.
fn requests(bytes: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(bytes);
    let watch = WatchRequest::decode(bytes.clone()).is_ok();
    let append = AppendRequest::decode(bytes.clone()).is_ok();
    let Ok(range) = RangeRequest::decode(bytes) else { return watch || append };
    let Ok(engine) = MemoryDisk::default().open("state", Purpose::State) else { return false };
    let Ok(view) = engine.view() else { return false };
    tricorn_mvcc::check_range(&range).is_ok() && Reader::open(view.as_ref()).and_then(|reader| reader.range(&range)).is_ok()
}

/// Parses a request body. It is stored as JSON, so it must survive a JSON round trip.
fn document(content_type: &str, bytes: &[u8]) -> bool {
    let Ok(value) = read_object(content_type, bytes) else { return false };
    if tricorn_meta::json::unreadable_reason(&value).is_none() {
        assert_eq!(serde_json::from_str::<Value>(&value.to_string()).ok(), Some(value));
    }
    true
}

fn pods() -> Option<SchemaNode<'static>> {
    catalog().resource("", "v1", "pods").and_then(Resource::schema)
}

/// Parses an object and a patch.
fn pair(bytes: &[u8]) -> Option<(Value, Value)> {
    let Value::Array(pair) = serde_json::from_slice(bytes).ok()? else { return None };
    let [target, patch] = <[Value; 2]>::try_from(pair).ok()?;
    target.is_object().then_some((target, patch))
}

fn patch(bytes: &[u8]) -> bool {
    let (Some(node), Some((target, patch))) = (pods(), pair(bytes)) else { return false };
    let mut targets = [target.clone(), target.clone(), target.clone()];
    let [json, merge, strategic] = &mut targets;
    let done = [json_patch(json, &patch).is_ok(), merge_patch(merge, &patch).is_ok(), strategic_merge(node, strategic, &patch).is_ok()];
    let writer = writer();
    for mut changed in targets {
        if changed.is_object() {
            track_update(node, Some(&target), &mut changed, &writer);
        }
    }
    done.contains(&true)
}

fn applied(bytes: &[u8]) -> bool {
    let (Some(node), Some((target, patch))) = (pods(), pair(bytes)) else { return false };
    let Ok(once) = apply(node, Some(&target), &patch, &writer(), true) else { return false };
    // An object without managedFields is treated as older than server-side apply, so a second apply may differ.
    if once["metadata"].get("managedFields").is_some() {
        assert_eq!(apply(node, Some(&once), &patch, &writer(), false).as_ref(), Ok(&once), "a second apply changes nothing");
    }
    true
}

fn writer() -> WriteContext<'static> {
    static RESET: LazyLock<FieldSet> = LazyLock::new(|| reset_fields("pods", "", true));
    WriteContext { manager: "fuzz", api_version: "v1", time: "2026-01-01T00:00:00Z", subresource: "", builtin: true, reset: &RESET }
}

/// Parses the text as a selector, quantity, timestamp and continue token.
fn words(bytes: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(bytes) else { return false };
    let accepted = [
        round_trips(text, LabelSelector::parse),
        round_trips(text, FieldSelector::parse),
        round_trips(text, str::parse::<Quantity>),
        Timestamp::parse(text).map(Timestamp::rfc3339).is_some_and(|plain| round_trips(&plain, |text| Timestamp::parse(text).ok_or(()))),
        ContinueToken::decode(text).is_ok(),
    ];
    accepted.contains(&true)
}

/// Whether the text parses. If it does, its formatted form must parse to the same value.
fn round_trips<T: Display + PartialEq, E>(text: &str, parse: impl Fn(&str) -> Result<T, E>) -> bool {
    let Ok(read) = parse(text) else { return false };
    assert!(parse(&read.to_string()).is_ok_and(|again| again == read), "{text:?} is written as {read}");
    true
}
