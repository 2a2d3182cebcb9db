//! Atomic, durable writes of keys and certificates. Private keys get mode 0600.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::authority::public_key;
use crate::{Error, Identity, new_key};

/// Writes a secret to `path` with mode 0600. A reader sees the old content or the new, even after a crash.
pub fn write_private(path: &Path, contents: &str) -> Result<(), Error> {
    replace(path, contents, 0o600)
}

/// Like [`write_private`], with mode 0644.
pub fn write_public(path: &Path, contents: &str) -> Result<(), Error> {
    replace(path, contents, 0o644)
}

/// Writes `NAME.crt` and `NAME.key` in the directory `dir`, the key with mode 0600. The directory is created if missing.
pub fn write_identity(dir: &Path, name: &str, identity: &Identity) -> Result<(), Error> {
    fs::create_dir_all(dir).map_err(|source| Error::File { operation: "create directory", path: dir.to_owned(), source })?;
    // The key comes first, because the certificate's presence marks the pair as complete.
    write_private(&dir.join(format!("{name}.key")), &identity.key_pem)?;
    write_public(&dir.join(format!("{name}.crt")), &identity.certificate_pem)
}

/// Reads what [`write_identity`] wrote.
pub fn read_identity(dir: &Path, name: &str) -> Result<Identity, Error> {
    Ok(Identity { certificate_pem: read(&dir.join(format!("{name}.crt")))?, key_pem: read(&dir.join(format!("{name}.key")))? })
}

/// Returns the public key (PEM) of `dir/NAME.key`. If that file is missing or invalid, generates and saves a new key first.
pub fn load_or_create_key(dir: &Path, name: &str) -> Result<String, Error> {
    let path = dir.join(format!("{name}.key"));
    match read(&path).and_then(|key_pem| public_key(&key_pem)) {
        Err(Error::File { source, .. }) if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::InvalidData) => {}
        // After any other I/O error the key may be intact, and overwriting it could not be undone.
        existing @ (Ok(_) | Err(Error::File { .. })) => return existing,
        Err(_) => {}
    }
    fs::create_dir_all(dir).map_err(|source| Error::File { operation: "create directory", path: dir.to_owned(), source })?;
    let (private, public) = new_key()?;
    write_private(&path, &private)?;
    Ok(public)
}

/// Reads a PEM or token file as text.
pub fn read(path: &Path) -> Result<String, Error> {
    fs::read_to_string(path).map_err(|source| Error::File { operation: "read", path: path.to_owned(), source })
}

fn replace(path: &Path, contents: &str, mode: u32) -> Result<(), Error> {
    let mut temporary: PathBuf = path.to_owned();
    temporary.as_mut_os_string().push(format!(".tmp{}", std::process::id()));
    let write = || -> std::io::Result<()> {
        let mut file: File = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&temporary)?;
        // The file may be left over from an earlier attempt with another mode.
        file.set_permissions(Permissions::from_mode(mode))?;
        file.write_all(contents.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        File::open(path.with_file_name("."))?.sync_all()
    };
    write().map_err(|source| {
        let _ = fs::remove_file(&temporary);
        Error::File { operation: "write", path: path.to_owned(), source }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_round_trip_and_keys_are_private() {
        let dir = tempfile::tempdir().unwrap();
        let identity = Identity { certificate_pem: "certificate".into(), key_pem: "key".into() };
        write_identity(&dir.path().join("pki"), "server", &identity).unwrap();
        write_identity(&dir.path().join("pki"), "server", &identity).unwrap();
        let mode = |name: &str| fs::metadata(dir.path().join("pki").join(name)).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode("server.key"), mode("server.crt")), (0o600, 0o644));
        let read = read_identity(&dir.path().join("pki"), "server").unwrap();
        assert_eq!((read.certificate_pem, read.key_pem), (identity.certificate_pem, identity.key_pem));
        assert_eq!(fs::read_dir(dir.path().join("pki")).unwrap().count(), 2, "no temporary file may stay");
        let error = read_identity(dir.path(), "absent").unwrap_err().to_string();
        assert!(error.contains("absent.crt"), "{error}");
    }

    #[test]
    fn a_key_is_replaced_only_if_it_is_missing_or_invalid() {
        let dir = tempfile::tempdir().unwrap();
        let (pki, hash) = (dir.path().join("pki"), |public: &str| crate::public_key_hash(public).unwrap());
        let first = load_or_create_key(&pki, "node").unwrap();
        assert_eq!(fs::metadata(pki.join("node.key")).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(hash(&load_or_create_key(&pki, "node").unwrap()), hash(&first));
        // Not even root can read this one.
        std::os::unix::fs::symlink("loop.key", pki.join("loop.key")).unwrap();
        assert!(load_or_create_key(&pki, "loop").is_err());
        assert_eq!(hash(&first.replace('\n', "\r\n")), hash(&first), "the same key with other line endings");
        assert_ne!(hash(&load_or_create_key(&pki, "proxy").unwrap()), hash(&first));
        fs::write(pki.join("node.key"), "damaged").unwrap();
        let second = load_or_create_key(&pki, "node").unwrap();
        assert_ne!(hash(&second), hash(&first));
        assert_eq!(hash(&load_or_create_key(&pki, "node").unwrap()), hash(&second));
    }
}
