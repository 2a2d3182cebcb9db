//! One node's registration, Lease renewals and status reports.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::Result;
use http::{Method, StatusCode};
use k8s_openapi::jiff::Timestamp;
use serde_json::json;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::{Fleet, LEASE_NAMESPACE, manifests};
use crate::cluster::client::{Request, STRATEGIC_PATCH};
use crate::cluster::resource::{LEASES, NODES};
use crate::cluster::wire::{self, Object};

/// A node reports its unchanged status once in this many heartbeats: every five minutes by default, like a kubelet.
const HEARTBEATS_PER_REPORT: usize = 30;

pub(super) struct Node {
    fleet: Arc<Fleet>,
    number: usize,
    uid: String,
    /// Empty while the Lease is not known to exist.
    lease_version: String,
    /// The controllers may have marked the node as unreachable since its last status report.
    may_be_unreachable: bool,
}

impl Node {
    /// Creates the Node, unless it exists, and its Lease.
    pub async fn register(fleet: Arc<Fleet>, number: usize) -> Result<Self> {
        let create = Request::create(NODES, manifests::node(&fleet.config, number, Timestamp::now()))?;
        let response = fleet.client.send(&create).await?;
        let existed = response.status == StatusCode::CONFLICT;
        let body = if existed {
            fleet.client.call(&Request::get(NODES.object("", &fleet.config.node_name(number)))).await?
        } else {
            response.success(&create)?
        };
        let uid = wire::decode::<Object>(&body)?.metadata.uid;
        let mut node = Self { fleet, number, uid, lease_version: String::new(), may_be_unreachable: existed };
        node.renew_lease().await?;
        Ok(node)
    }

    /// Sends heartbeats forever. Those of different nodes are spread evenly over the interval.
    pub async fn run(mut self) {
        let period = self.fleet.config.heartbeat_interval;
        let offset = period.mul_f64(self.number as f64 / self.fleet.config.count as f64);
        let mut ticks = interval_at(Instant::now() + offset, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut last_success = Instant::now();
        for turn in (0..HEARTBEATS_PER_REPORT).cycle() {
            ticks.tick().await;
            self.fleet.wait_until_running(self.number).await;
            match Box::pin(self.heartbeat(last_success, turn == self.number % HEARTBEATS_PER_REPORT)).await {
                Ok(()) => last_success = Instant::now(),
                Err(error) => self.fleet.record(&error),
            }
        }
    }

    async fn heartbeat(&mut self, last_success: Instant, is_report_due: bool) -> Result<()> {
        let fleet = self.fleet.clone();
        let _permit = fleet.heartbeat_permits.acquire().await?;
        self.renew_lease().await?;
        fleet.heartbeat_writes.fetch_add(1, Ordering::Relaxed);
        let was_late = last_success.elapsed() > fleet.config.heartbeat_interval * 2;
        if was_late || self.may_be_unreachable || is_report_due {
            let patch = json!({"status": {"conditions": manifests::conditions(Timestamp::now(), was_late)}});
            let url = NODES.object("", &fleet.config.node_name(self.number)) + "/status";
            fleet.client.call(&Request::json(Method::PATCH, url, STRATEGIC_PATCH, &patch)).await?;
            fleet.heartbeat_writes.fetch_add(1, Ordering::Relaxed);
        }
        // A controller that has not seen this renewal yet can still overwrite the report, so the next heartbeat repeats it.
        self.may_be_unreachable = was_late;
        Ok(())
    }

    async fn renew_lease(&mut self) -> Result<()> {
        let Fleet { client, config, .. } = &*self.fleet;
        loop {
            let lease = manifests::lease(config, self.number, &self.uid, &self.lease_version, Timestamp::now());
            let is_new = self.lease_version.is_empty();
            let write = if is_new { Request::create(LEASES, lease)? } else { Request::update(LEASES, lease)? };
            let response = client.send(&write).await?;
            let is_stale = response.status == StatusCode::CONFLICT || (response.status == StatusCode::NOT_FOUND && !is_new);
            if !is_stale {
                self.lease_version = wire::decode::<Object>(&response.success(&write)?)?.metadata.resource_version;
                return Ok(());
            }
            let read = Request::get(LEASES.object(LEASE_NAMESPACE, &config.node_name(self.number)));
            self.lease_version = match client.send(&read).await? {
                response if response.status == StatusCode::NOT_FOUND => String::new(),
                response => wire::decode::<Object>(&response.success(&read)?)?.metadata.resource_version,
            };
        }
    }
}
