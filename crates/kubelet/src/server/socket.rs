//! The Unix sockets that the kubelet serves below `--kubelet-dir`.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use tokio::net::{UnixListener, UnixStream};

const BIND_RETRY_DELAY: Duration = Duration::from_secs(10);

/// Retries [`bind`] until it works.
pub(crate) async fn listen(directory: &Path, name: &str) -> UnixListener {
    let mut warned = false;
    loop {
        match bind(directory, name).await {
            Ok(listener) => return listener,
            Err(_) if std::mem::replace(&mut warned, true) => {}
            Err(error) => tracing::warn!(path = %directory.join(name).display(), %error, "failed to listen on a socket; retrying"),
        }
        tokio::time::sleep(BIND_RETRY_DELAY).await;
    }
}

/// Removes all sockets in the directory first, which tells device plugins to register again.
pub(crate) async fn bind(directory: &Path, name: &str) -> io::Result<UnixListener> {
    fs::DirBuilder::new().recursive(true).mode(0o750).create(directory)?;
    let socket = directory.join(name);
    match UnixStream::connect(&socket).await {
        Ok(_) => return Err(io::Error::other(format!("another kubelet serves {name}: stop it, or set --kubelet-dir"))),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {}
        Err(error) => return Err(error),
    }
    for entry in fs::read_dir(directory)?.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_socket())) {
        fs::remove_file(entry.path()).or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })?;
    }
    let listener = UnixListener::bind(&socket)?;
    // The sockets have no authentication, and the umask or an existing directory may admit other users.
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn only_its_owner_may_connect_to_a_socket() {
        let directory = tempfile::tempdir().unwrap();
        let _listener = bind(directory.path(), "a.sock").await.unwrap();
        assert_eq!(fs::metadata(directory.path().join("a.sock")).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
