//! Volumes that the host's `mount` puts in a pod's directory: NFS, local devices with a file system, and local directories with mount
//! options. Each pod has a mount of its own, which goes with the pod's other mounts.

use std::ffi::OsStr;
use std::io::Read;
use std::net::Ipv6Addr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::locks::Locks;
use super::programs::Programs;
use super::{blocking, io_failed, mount};

const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// For `mkfs` and `fsck`, whose time grows with the device.
const DEVICE_TIMEOUT: Duration = Duration::from_hours(1);
const DEFAULT_FS_TYPE: &str = "ext4";
/// The exit code of `blkid` for a device on which it recognizes nothing.
const BLKID_FOUND_NOTHING: i32 = 2;
/// The exit code of `fsck` for errors that it could not repair.
const FSCK_UNCORRECTED: i32 = 4;
/// The options that apply to a bind mount. The kernel would ignore all others.
const BIND_OPTIONS: [&str; 15] = [
    "defaults",
    "ro",
    "rw",
    "exec",
    "noexec",
    "suid",
    "nosuid",
    "dev",
    "nodev",
    "noatime",
    "nodiratime",
    "relatime",
    "strictatime",
    "symfollow",
    "nosymfollow",
];

/// The directory of NFS mounts, below a pod's `volumes`.
pub(super) const NFS_DIRECTORY: &str = "kubernetes.io~nfs";
/// The same for local volumes.
pub(super) const LOCAL_DIRECTORY: &str = "kubernetes.io~local-volume";

/// What to mount. The constructors check all text that becomes an argument.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
pub(super) enum HostMount {
    Nfs { export: String, options: Vec<String> },
    Device { path: PathBuf, fs_type: Option<String>, options: Vec<String>, may_write: bool },
    Directory { path: PathBuf, options: Vec<String> },
}

impl HostMount {
    pub fn nfs(server: &str, path: &str, read_only: bool, options: &[String]) -> Result<Self, String> {
        // `mount` hands the export to `mount.nfs` without `--`, so it must not look like an option.
        let is_name = server.starts_with(|first: char| first.is_ascii_alphanumeric())
            && server.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        let server = match server.trim_start_matches('[').trim_end_matches(']').parse::<Ipv6Addr>() {
            Ok(address) => format!("[{address}]"),
            Err(_) if is_name => server.to_owned(),
            Err(_) => return Err(format!("nfs.server {server:?} is neither a host name nor an IP address")),
        };
        if !path.starts_with('/') {
            return Err(format!("nfs.path {path:?} is not absolute"));
        }
        let options = options.iter().cloned().chain(read_only.then(|| "ro".to_owned())).collect();
        Ok(Self::Nfs { export: format!("{server}:{path}"), options })
    }

    pub fn device(path: &Path, fs_type: Option<&str>, read_only: bool, options: &[String]) -> Result<Self, String> {
        let fs_type = fs_type.filter(|name| !name.is_empty());
        if let Some(name) = fs_type.filter(|name| !name.bytes().all(|byte| byte.is_ascii_alphanumeric())) {
            return Err(format!("local.fsType {name:?} is not the name of a file system"));
        }
        Ok(Self::Device { path: path.to_owned(), fs_type: fs_type.map(str::to_owned), options: options.to_vec(), may_write: !read_only })
    }

    pub fn directory(path: &Path, options: &[String]) -> Result<Self, String> {
        match options.iter().flat_map(|option| option.split(',')).find(|option| !BIND_OPTIONS.contains(option)) {
            Some(option) => Err(format!("mountOptions: {option:?} does not apply to a directory; set it where the node mounts the disk")),
            None => Ok(Self::Directory { path: path.to_owned(), options: options.to_vec() }),
        }
    }

    /// The directory of its mount point, below a pod's `volumes`.
    pub fn directory_name(&self) -> &'static str {
        if matches!(self, Self::Nfs { .. }) { NFS_DIRECTORY } else { LOCAL_DIRECTORY }
    }
}

/// Runs `mount` for pods.
pub(super) struct Mounter {
    programs: Arc<dyn Programs>,
    /// By pod UID. Teardown takes the lock too, and so waits for a mount that is in progress.
    pub pods: Locks,
    /// By device, so that two pods do not both format one.
    devices: Locks,
}

impl Mounter {
    pub fn new(programs: Arc<dyn Programs>) -> Arc<Self> {
        Arc::new(Self { programs, pods: Locks::default(), devices: Locks::default() })
    }

    /// Mounts `source` at `target`, unless something is mounted there already.
    pub async fn mount(self: &Arc<Self>, pod_uid: &str, source: &HostMount, target: &Path) -> Result<(), String> {
        if is_mounted(target)? {
            return Ok(());
        }
        let (mounter, source, target) = (self.clone(), source.clone(), target.to_owned());
        self.pods.run(pod_uid, async move { if is_mounted(&target)? { Ok(()) } else { mounter.mount_now(&source, &target).await } }).await
    }

    async fn mount_now(&self, source: &HostMount, target: &Path) -> Result<(), String> {
        std::fs::DirBuilder::new().recursive(true).mode(0o750).create(target).map_err(io_failed("create", target))?;
        match source {
            HostMount::Nfs { .. } if !self.programs.is_installed("mount.nfs") => {
                Err("mount.nfs is not installed on this node; install the package nfs-common or nfs-utils".into())
            }
            HostMount::Nfs { export, options } => self.run_mount(&["-t", "nfs"], options, export.as_ref(), target).await,
            HostMount::Directory { path, options } => self.run_mount(&["--bind"], options, path.as_ref(), target).await,
            HostMount::Device { path, fs_type, options, may_write } => {
                let _guard = self.devices.lock(&path.canonicalize().map_err(io_failed("resolve", path))?.to_string_lossy()).await;
                let fs_type = self.prepare_device(path, fs_type.as_deref(), *may_write).await?;
                self.run_mount(&["-t", &fs_type], options, path.as_ref(), target).await
            }
        }
    }

    async fn run_mount(&self, flags: &[&str], options: &[String], source: &OsStr, target: &Path) -> Result<(), String> {
        let options = options.join(",");
        let mut arguments: Vec<&OsStr> = flags.iter().map(OsStr::new).collect();
        if !options.is_empty() {
            arguments.extend(["-o", &options].map(OsStr::new));
        }
        arguments.extend([OsStr::new("--"), source, target.as_os_str()]);
        self.programs.succeed("mount", &arguments, MOUNT_TIMEOUT).await?;
        // With the option `bg` or `nofail`, `mount` succeeds without a mount. The pod would write to the node's disk.
        if is_mounted(target)? { Ok(()) } else { Err("mount succeeded, but mounted nothing; check mountOptions".into()) }
    }

    /// Formats a blank device or checks a formatted one, and returns the type of its file system.
    async fn prepare_device(&self, path: &Path, wanted: Option<&str>, may_write: bool) -> Result<String, String> {
        let device = path.display();
        let Some(found) = self.detect_file_system(path).await? else {
            if !may_write {
                return Err(format!("{device} has no file system, and a read-only volume is not formatted"));
            }
            let fs_type = wanted.unwrap_or(DEFAULT_FS_TYPE);
            let flags: &[&str] = if fs_type.starts_with("ext") { &["-F", "-m0"] } else { &[] };
            let arguments: Vec<&OsStr> = flags.iter().map(OsStr::new).chain([path.as_os_str()]).collect();
            tracing::info!(%device, fs_type, "formatting a blank device for a local volume");
            self.programs.succeed(&format!("mkfs.{fs_type}"), &arguments, DEVICE_TIMEOUT).await?;
            return Ok(fs_type.to_owned());
        };
        if let Some(wanted) = wanted.filter(|wanted| *wanted != found) {
            return Err(format!("local.fsType is {wanted}, but {device} already contains {found}"));
        }
        if may_write && self.programs.is_installed("fsck") {
            // -M skips a device that another pod has mounted.
            let exit = self.programs.run("fsck", &["-M".as_ref(), "-a".as_ref(), path.as_os_str()], DEVICE_TIMEOUT).await?;
            if exit.code.is_some_and(|code| code & FSCK_UNCORRECTED != 0) {
                return Err(format!("fsck found errors on {device} that it cannot repair; run it by hand: {}", exit.output.trim()));
            }
        }
        Ok(found)
    }

    /// The type of a device's file system. `None` only if the device is known to be blank.
    async fn detect_file_system(&self, path: &Path) -> Result<Option<String>, String> {
        // `blkid` also finds nothing on a device that it cannot read.
        let device = path.to_owned();
        blocking(move || std::fs::File::open(device)?.read_exact(&mut [0; 4096])).await.map_err(io_failed("read", path))?;
        let arguments: Vec<&OsStr> = ["-p", "-o", "export"].map(OsStr::new).into_iter().chain([path.as_os_str()]).collect();
        let exit = self.programs.run("blkid", &arguments, MOUNT_TIMEOUT).await?;
        let value = |key: &str| exit.output.lines().find_map(|line| line.strip_prefix(key));
        match (exit.code, value("TYPE="), value("PTTYPE=")) {
            (Some(0), Some(fs_type), _) => Ok(Some(fs_type.to_owned())),
            (Some(0), None, Some(_)) => Err(format!("{} has a partition table; give a partition instead", path.display())),
            (Some(BLKID_FOUND_NOTHING), None, None) if exit.errors.is_empty() => Ok(None),
            // A blank partition still has the fields of its entry in the table.
            (Some(0), None, None) if exit.errors.is_empty() && value("PART_ENTRY_").is_some() => Ok(None),
            // BusyBox's ignores the options, and succeeds whatever the device holds.
            (Some(0), None, None) if exit.errors.is_empty() => {
                Err(format!("blkid did not tell what is on {}; install the blkid of util-linux", path.display()))
            }
            _ => Err(format!("blkid failed to tell what is on {}: {}", path.display(), exit.errors.trim())),
        }
    }
}

fn is_mounted(target: &Path) -> Result<bool, String> {
    mount::is_mount_point(target).map_err(io_failed("inspect", target))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::testing::{FakePrograms, private_mounts, write};

    #[test]
    fn user_text_cannot_become_an_option() {
        for server in ["", "-o", "-oexec", "a b", "a,nolock", "a:/other", "$(id)", "[a]"] {
            assert!(HostMount::nfs(server, "/", false, &[]).unwrap_err().starts_with("nfs.server"), "{server}");
        }
        HostMount::nfs("server", "-o", false, &[]).unwrap_err();
        HostMount::device(Path::new("/dev/d"), Some("x/../../sh"), false, &[]).unwrap_err();
        HostMount::directory(Path::new("/d"), &["noexec,discard".into()]).unwrap_err();
        let expected = HostMount::Nfs { export: "[fd00::1]:/a b".into(), options: vec!["hard".into(), "ro".into()] };
        assert_eq!(HostMount::nfs("fd00::1", "/a b", true, &["hard".into()]), Ok(expected));
    }

    #[tokio::test]
    async fn only_a_blank_writable_device_is_formatted() {
        let Some(root) = private_mounts() else { return };
        let (device, target) = (root.path().join("device"), root.path().join("target"));
        write(&device, &" ".repeat(4096));
        let cases = [
            ((2, ""), None, false, "blkid mkfs.ext4 mount"),
            ((0, "PART_ENTRY_NUMBER=1"), Some("xfs"), false, "blkid mkfs.xfs mount"),
            ((0, "PTTYPE=dos\nTYPE=vfat"), None, false, "blkid fsck mount"),
            ((0, "TYPE=xfs"), None, true, "blkid mount"),
            ((0, "TYPE=xfs"), Some("ext4"), false, "blkid"),
            ((0, "PTTYPE=gpt"), None, false, "blkid"),
            ((2, ""), None, true, "blkid"),
            ((8, ""), None, false, "blkid"),
            ((0, r#"/dev/sdb: UUID="1" TYPE="ext4""#), None, false, "blkid"),
            ((0, ""), None, false, "blkid"),
        ];
        for (blkid, fs_type, read_only, expected) in cases {
            let programs = Arc::new(FakePrograms { blkid, ..Default::default() });
            let source = HostMount::device(&device, fs_type, read_only, &[]).unwrap();
            let mounted = Mounter::new(programs.clone()).mount("u", &source, &target).await;
            let names: Vec<String> = programs.calls.lock().iter().map(|call| call[0].clone()).collect();
            assert_eq!((names.join(" ").as_str(), mounted.is_ok()), (expected, expected.ends_with("mount")), "{blkid:?}: {mounted:?}");
            mount::unmount(&target).unwrap();
        }

        write(&device, "");
        let programs = Arc::new(FakePrograms { blkid: (2, ""), ..Default::default() });
        Mounter::new(programs.clone()).mount("u", &HostMount::device(&device, None, false, &[]).unwrap(), &target).await.unwrap_err();
        assert!(programs.calls.lock().is_empty(), "a device that cannot be read is not taken for blank");
    }
}
