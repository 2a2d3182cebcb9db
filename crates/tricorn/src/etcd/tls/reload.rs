//! Loads certificates, CA bundles and revocation lists, and reloads them while the member runs.

use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use tricorn_pki::{Authorities, Identity, Revoked, RotatingIdentity};

/// How often certificate, CA and revocation list files are checked for changes.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Loads a certificate and its key, and reloads them when the files change.
pub fn identity(certificate: &Path, key: &Path) -> Result<Arc<RotatingIdentity>> {
    let paths = (certificate.to_owned(), key.to_owned());
    let load = move || -> Result<_> { Ok((pem(&paths.0)?, pem(&paths.1)?)) };
    let pair = |(certificate, key): &(String, String)| Identity { certificate_pem: certificate.clone(), key_pem: key.clone() };
    let current = load()?;
    let identity =
        RotatingIdentity::new(&pair(&current)).with_context(|| format!("use {} with {}", certificate.display(), key.display()))?;
    watch(&identity, certificate, current, load, move |identity, content| identity.replace(&pair(content)));
    Ok(identity)
}

fn bytes(file: &Path) -> Result<Vec<u8>> {
    std::fs::read(file).with_context(|| format!("read {}", file.display()))
}

/// Lossy, because the text between PEM blocks may have any encoding.
fn pem(file: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&bytes(file)?).into_owned())
}

pub fn authorities(file: &Path) -> Result<Arc<Authorities>> {
    load_and_watch(file, pem, Authorities::new, Authorities::replace)
}

pub fn revocation_list(file: &Path) -> Result<Arc<Revoked>> {
    load_and_watch(file, bytes, Revoked::new, Revoked::replace)
}

/// Builds a value from a file, and updates it when the file changes.
fn load_and_watch<T: Deref + PartialEq + Send + 'static, U: Send + Sync + 'static>(
    file: &Path,
    read: fn(&Path) -> Result<T>,
    build: fn(&T::Target) -> Result<Arc<U>, tricorn_pki::Error>,
    apply: fn(&U, &T::Target) -> Result<(), tricorn_pki::Error>,
) -> Result<Arc<U>> {
    let (path, current) = (file.to_owned(), read(file)?);
    let value = build(&current).with_context(|| format!("use {}", file.display()))?;
    watch(&value, file, current, move || read(&path), move |value, content| apply(value, content));
    Ok(value)
}

/// Polls `load` and passes each change to `apply`, until `target` is dropped. `file` is only for the log.
fn watch<T, U>(
    target: &Arc<U>,
    file: &Path,
    mut current: T,
    load: impl Fn() -> Result<T> + Send + 'static,
    apply: impl Fn(&U, &T) -> Result<(), tricorn_pki::Error> + Send + 'static,
) where
    T: PartialEq + Send + 'static,
    U: Send + Sync + 'static,
{
    let (target, file) = (Arc::downgrade(target), file.display().to_string());
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let Some(target) = target.upgrade() else { return };
            match load() {
                Ok(content) if content == current => {}
                // This may fail when only one of a certificate and its key has been replaced so far; the next poll retries.
                Ok(content) => match apply(&target, &content) {
                    Ok(()) => {
                        tracing::info!(file, "reloaded a TLS file: what is new in a file counts for new connections");
                        current = content;
                    }
                    Err(error) => tracing::warn!(file, %error, "the changed file is not usable; keeping its previous content"),
                },
                Err(error) => tracing::warn!(error = format!("{error:#}"), "failed to reload a file; keeping its previous content"),
            }
        }
    });
}
