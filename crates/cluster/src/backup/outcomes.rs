//! The latest success and failure of each destination. They are in the store, so that every server and the next leader know them.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tricorn_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use tricorn_registry::prefix_end;
use tricorn_store::Store;

const KEY_PREFIX: &str = "/tricorn/backups/";

/// Where a server saves backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Destination {
    /// Its own directory.
    Disk,
    /// The bucket that all servers share.
    S3,
}

impl Destination {
    /// `disk` or `s3`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::S3 => "s3",
        }
    }
}

/// A backup that was saved and verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saved {
    /// When it was taken, in seconds since 1970.
    pub time: i64,
    /// Its file or S3 URL.
    pub location: String,
    /// Its size.
    pub bytes: u64,
    /// The server that took it.
    pub server: String,
}

/// An attempt that failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// When, in seconds since 1970.
    pub time: i64,
    /// Why.
    pub error: String,
}

/// The state of one server's directory, or of the bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// Which of the two.
    pub destination: Destination,
    /// The server that made the latest attempt.
    pub server: String,
    /// The newest backup.
    pub success: Option<Saved>,
    /// The latest attempt, if it failed, or could not delete older backups.
    pub failure: Option<Failure>,
    /// The time between scheduled backups; 0 for none.
    pub interval_seconds: u64,
    /// That server's member id. No server of a restored cluster has it, so such a cluster ignores the outcomes in its snapshot.
    pub(super) member: u64,
    /// The directory or prefix.
    pub(super) target: String,
    /// When the newest scheduled backup was taken. Manual ones do not move the schedule.
    pub(super) scheduled: Option<i64>,
}

impl Outcome {
    fn key(&self) -> Vec<u8> {
        match self.destination {
            Destination::Disk => format!("{KEY_PREFIX}disk/{}", self.server).into_bytes(),
            Destination::S3 => format!("{KEY_PREFIX}s3").into_bytes(),
        }
    }

    pub(super) async fn write(&self, store: &Store) -> Result<()> {
        let put = PutRequest { key: self.key().into(), value: serde_json::to_vec(self)?.into(), ..PutRequest::default() };
        store.put(put, None).await.map(drop).context("store the outcome of a backup")
    }

    pub(super) async fn delete(&self, store: &Store) -> Result<()> {
        let delete = DeleteRangeRequest { key: self.key().into(), ..DeleteRangeRequest::default() };
        store.delete_range(delete, None).await.map(drop).context("delete the outcome of a backup")
    }
}

/// The outcomes that the current members have recorded, as far as this server's replica knows. Needs no quorum.
pub async fn outcomes(store: &Store) -> Result<Vec<Outcome>> {
    let range_end = prefix_end(KEY_PREFIX.as_bytes()).into();
    let request = RangeRequest { key: KEY_PREFIX.into(), range_end, serializable: true, ..RangeRequest::default() };
    let found = store.range(request).await.context("read the outcomes of backups")?;
    let members = store.members(false).await.context("list the members")?;
    let all = found.kvs.iter().filter_map(|kv| serde_json::from_slice::<Outcome>(&kv.value).ok());
    Ok(all.filter(|outcome| members.iter().any(|member| member.id == outcome.member)).collect())
}

/// The newest verified backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackup {
    /// When it was taken, in seconds since 1970; 0 if every attempt has failed.
    pub time: i64,
    /// Its file or S3 URL; empty if every attempt has failed.
    pub location: String,
    /// The server that took it.
    pub server: String,
    /// Why the latest attempt failed, for each destination where it did.
    pub error: Option<String>,
}

/// The newest backup that this server's replica knows of; `None` before the first attempt. Needs no quorum.
pub async fn last_backup(store: &Store) -> Result<Option<LastBackup>> {
    Ok(summarize(&outcomes(store).await?))
}

fn summarize(outcomes: &[Outcome]) -> Option<LastBackup> {
    let failed = |outcome: &Outcome| Some(format!("{}: {}", outcome.server, outcome.failure.as_ref()?.error));
    let error = Some(outcomes.iter().filter_map(failed).collect::<Vec<_>>().join("; ")).filter(|text| !text.is_empty());
    Some(match outcomes.iter().filter_map(|outcome| outcome.success.clone()).max_by_key(|saved| saved.time) {
        Some(Saved { time, location, server, .. }) => LastBackup { time, location, server, error },
        None => LastBackup { time: 0, location: String::new(), server: outcomes.first()?.server.clone(), error },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_on_disk_does_not_hide_a_failed_upload() {
        let upload = Outcome {
            destination: Destination::S3,
            server: "a".into(),
            success: None,
            failure: Some(Failure { time: 5, error: "unreachable".into() }),
            interval_seconds: 60,
            member: 1,
            target: "s3://b/".into(),
            scheduled: None,
        };
        let saved = Saved { time: 9, location: "/file".into(), bytes: 1, server: "b".into() };
        let disk = Outcome { destination: Destination::Disk, success: Some(saved), failure: None, ..upload.clone() };
        let summary = |outcomes: &[Outcome]| summarize(outcomes).map(|last| (last.time, last.error));
        assert_eq!(summary(&[]), None);
        assert_eq!(summary(std::slice::from_ref(&upload)), Some((0, Some("a: unreachable".into()))));
        assert_eq!(summary(std::slice::from_ref(&disk)), Some((9, None)));
        assert_eq!(summary(&[disk, upload]), Some((9, Some("a: unreachable".into()))));
    }
}
