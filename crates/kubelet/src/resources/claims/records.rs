//! The claims that drivers have been asked to prepare, and the pods that use them. The records outlive a boot, as a driver's own may.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tricorn_proto::dra::v1 as api;

use crate::resources::checkpoint::Checkpoints;

/// A device that a driver has prepared.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Device {
    pub(super) driver: String,
    pub(super) pool: String,
    pub(super) name: String,
    /// The claim's requests that it serves. Empty for all of them.
    pub(super) requests: Vec<String>,
    pub(super) cdi_ids: Vec<String>,
}

impl Device {
    pub(super) fn new(driver: &str, device: api::Device) -> Self {
        let api::Device { pool_name: pool, device_name: name, request_names: requests, cdi_device_ids: cdi_ids, .. } = device;
        Self { driver: driver.to_owned(), pool, name, requests, cdi_ids }
    }

    /// Whether a container that names `request`, or none, gets it. A driver may report a request as `request/subrequest`.
    pub(super) fn serves(&self, request: &str) -> bool {
        request.is_empty() || self.requests.is_empty() || self.requests.iter().any(|own| own.split('/').next() == Some(request))
    }
}

/// One claim, from before the first call to prepare it until after the last call to unprepare it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
    /// The allocated devices as `pool/device`, by driver.
    pub(super) allocation: BTreeMap<String, BTreeSet<String>>,
    /// The UIDs of the pods that use it.
    pub(super) pods: BTreeSet<String>,
    /// What the drivers answered. `None` until all have, and again once one is asked to unprepare it.
    pub(super) devices: Option<Vec<Device>>,
    /// Whether it was prepared since the kubelet started. After a boot, the drivers must do their work again.
    #[serde(skip)]
    pub(super) is_current: bool,
}

impl Record {
    pub(super) fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    pub(super) fn claim(&self) -> api::Claim {
        api::Claim { namespace: self.namespace.clone(), uid: self.uid.clone(), name: self.name.clone() }
    }
}

/// The records by [`Record::key`]. A record changes only under the lock of its claim.
#[derive(Debug)]
pub(super) struct Records {
    records: Mutex<BTreeMap<String, Record>>,
    /// By the claim's UID, since its name can be too long for a file.
    files: Checkpoints,
}

impl Records {
    pub(super) fn load(directory: PathBuf) -> Self {
        let files = Checkpoints(directory);
        Self { records: Mutex::new(files.load::<Record>().into_iter().map(|(_, record)| (record.key(), record)).collect()), files }
    }

    pub(super) fn get(&self, key: &str) -> Option<Record> {
        self.records.lock().get(key).cloned()
    }

    pub(super) fn held_by(&self, pod_uid: &str) -> Vec<Record> {
        self.records.lock().values().filter(|record| record.pods.contains(pod_uid)).cloned().collect()
    }

    /// The UIDs of the pods of the chosen records.
    pub(super) fn pods(&self, is_chosen: impl Fn(&Record) -> bool) -> Vec<String> {
        let records = self.records.lock();
        let pods: BTreeSet<&String> = records.values().filter(|record| is_chosen(record)).flat_map(|record| &record.pods).collect();
        pods.into_iter().cloned().collect()
    }

    /// Writes a record to the disk. If that fails, nothing changes.
    pub(super) async fn save(&self, record: &Record) -> Result<(), String> {
        if self.records.lock().get(&record.key()) == Some(record) {
            return Ok(());
        }
        let (files, copy) = (self.files.clone(), record.clone());
        let written = tokio::task::spawn_blocking(move || files.try_save(&copy.uid, &copy).map_err(|error| error.to_string())).await;
        written.map_err(|error| error.to_string()).flatten().map_err(|error| format!("record ResourceClaim {}: {error}", record.name))?;
        self.records.lock().insert(record.key(), record.clone());
        Ok(())
    }

    /// Like [`Self::save`], for a record that is harmless to lose. A full disk must not keep a pod from ending.
    pub(super) async fn save_or_keep(&self, record: &Record) {
        if let Err(error) = self.save(record).await {
            tracing::warn!(error, "failed to write a checkpoint");
            self.records.lock().insert(record.key(), record.clone());
        }
    }

    pub(super) fn remove(&self, record: &Record) {
        self.files.remove(&record.uid);
        self.records.lock().remove(&record.key());
    }
}
