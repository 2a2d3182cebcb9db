//! Keeps a server from serving without the key that encrypts its cluster's Secrets. It could not read them, and would store new ones in
//! plain text.
//!
//! The store has the key's name, which is derived from the key and reveals nothing about it.

use std::path::Path;

use anyhow::{Context, Result, bail};
use tricorn_pki::SymmetricKey;
use tricorn_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use tricorn_registry::{Store, cluster_key_name};

/// The store's key for the name.
pub(crate) const NAME_KEY: &str = "/tricorn/secrets-key";
/// A file in `pki/` with which the operator gives up the Secrets under a lost key.
pub(crate) const LOST_MARKER: &str = "secrets.lost";

/// Fails unless `key` is the one that the store names. Records it if the store names none. The member must be up to date.
pub(crate) async fn check(store: &Store, key: Option<&SymmetricKey>, pki: &Path) -> Result<()> {
    let request = RangeRequest { key: NAME_KEY.into(), serializable: true, ..RangeRequest::default() };
    let found = store.range(request).await.context("read the name of the key for Secrets")?.kvs;
    let recorded = found.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
    let (file, lost) = (pki.join("secrets.key"), pki.join(LOST_MARKER));
    match (recorded, key.map(|key| cluster_key_name(&key.0))) {
        (None, None) => {}
        (Some(recorded), Some(own)) if recorded == own => {}
        (None, Some(own)) => {
            // A server whose store is full must still start. The next start tries again.
            if let Err(error) = store.put(PutRequest { key: NAME_KEY.into(), value: own.into(), ..PutRequest::default() }, None).await {
                tracing::warn!(%error, "failed to record the name of the key for Secrets");
            }
        }
        (Some(recorded), None) if lost.exists() => {
            let request = DeleteRangeRequest { key: NAME_KEY.into(), ..DeleteRangeRequest::default() };
            store.delete_range(request, None).await.context("delete the name of the key for Secrets")?;
            std::fs::remove_file(&lost).with_context(|| format!("remove {}", lost.display()))?;
            tracing::warn!(key = recorded, "continuing without the key for Secrets; new Secrets are not encrypted with it");
        }
        (Some(_), None) => bail!(
            "this cluster's Secrets are encrypted with the key in {}, which is missing: copy it from another server or from the backup of \
             pki/. Only if no copy is left, create the empty file {} to start without those Secrets",
            file.display(),
            lost.display()
        ),
        (Some(recorded), Some(own)) => bail!(
            "this cluster's Secrets are encrypted with the key {recorded}, but {} has the key {own}: copy the file from another server or \
             from the backup of pki/",
            file.display()
        ),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tricorn_store::{MemoryDisk, StoreConfig};

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn once_a_key_is_in_use_no_server_starts_without_it() {
        let (store, dir) = (Store::start(StoreConfig::new("a", MemoryDisk::default())).await.unwrap(), tempfile::tempdir().unwrap());
        store.wait_until_ready().await;
        let start = async |key: Option<u8>| {
            check(&store, key.map(|byte| SymmetricKey([byte; 32])).as_ref(), dir.path()).await.map_err(|error| error.to_string())
        };
        for key in [None, Some(1), Some(1)] {
            assert_eq!(start(key).await, Ok(()));
        }
        assert!(start(None).await.unwrap_err().contains("secrets.key, which is missing"));
        std::fs::write(dir.path().join(LOST_MARKER), "").unwrap();
        assert!(start(Some(2)).await.unwrap_err().contains("copy the file"));
        assert_eq!([start(None).await, start(None).await, start(Some(2)).await], [Ok(()), Ok(()), Ok(())]);
        assert!(start(None).await.is_err(), "the marker counts once");
        store.shutdown().await.unwrap();
    }
}
