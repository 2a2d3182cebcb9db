//! A lease never expires early (etcd's Lease API: the server deletes a lease's keys only if it was not renewed within its TTL). A client
//! may rely on a granted TTL from the moment that it sent the request.

use super::Invariant;
use crate::event::Event;
use crate::model::{Model, Revocation};
use std::collections::BTreeMap;

/// For each lease, the request time and the promised expiry of every grant and renewal.
#[derive(Default)]
pub struct Leases {
    promised: BTreeMap<i64, Vec<(u64, u64)>>,
    checked: BTreeMap<i64, u64>,
}

fn check_not_early(lease: i64, ended: Revocation, promises: &[(u64, u64)]) -> Result<(), String> {
    if !ended.expired {
        return Ok(());
    }
    match promises.iter().find(|(_, until)| ended.at_ms < *until) {
        None => Ok(()),
        Some((asked, until)) => {
            Err(format!("lease {lease:x} was renewed at {asked} ms until {until} ms, but expired at {} ms", ended.at_ms))
        }
    }
}

impl Invariant for Leases {
    fn name(&self) -> &'static str {
        "leases are never early"
    }

    fn after(&mut self, event: &Event, model: &Model, _now_ms: u64) -> Result<(), String> {
        match event {
            Event::Renewed { lease, requested_ms, ttl_ms } => {
                let promises = self.promised.entry(*lease).or_default();
                promises.push((*requested_ms, requested_ms + ttl_ms));
                model.revoked.get(lease).map_or(Ok(()), |ended| check_not_early(*lease, *ended, promises))
            }
            Event::Applied { .. } => {
                for (lease, ended) in &model.revoked {
                    if self.checked.insert(*lease, ended.at_ms).is_none() {
                        check_not_early(*lease, *ended, self.promised.get(lease).map(Vec::as_slice).unwrap_or_default())?;
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
