//! Controls one member's disk and clock faults through the preloaded library in `shim/shim.rs` and its shared memory page. It works only
//! for programs that call libc, which etcd does not.

#[path = "../shim/page.rs"]
mod page;

use anyhow::{Context, Result};
use page::{CLOCK_OFFSET_NANOS, HANGS, PAGE, SYNC_DELAY_MICROS, SYNC_ERROR, WRITE_ERROR};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const LIBRARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/shim.so"));
/// A disk error to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskError {
    /// ENOSPC.
    Full,
    /// EIO.
    Broken,
}

impl DiskError {
    fn number(error: Option<Self>) -> i64 {
        match error {
            None => 0,
            Some(Self::Full) => libc::ENOSPC.into(),
            Some(Self::Broken) => libc::EIO.into(),
        }
    }
}

/// The shim of one member.
#[derive(Debug)]
pub struct Shim {
    library: PathBuf,
    page: PathBuf,
    file: File,
    data: PathBuf,
}

impl Shim {
    /// Writes the library and its page to `dir`, with no fault active. Disk faults apply to files under `data`, which must be a canonical
    /// path.
    pub fn prepare(dir: &Path, data: &Path) -> Result<Self> {
        std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        let (library, page) = (dir.join("shim.so"), dir.join("shim.page"));
        std::fs::write(&library, LIBRARY).with_context(|| format!("write {}", library.display()))?;
        std::fs::write(&page, [0; PAGE]).with_context(|| format!("write {}", page.display()))?;
        let file = File::options().write(true).open(&page).with_context(|| format!("open {}", page.display()))?;
        Ok(Self { library, page, file, data: data.to_owned() })
    }

    /// The environment variables that load the shim into a member.
    pub fn environment(&self) -> Vec<(String, String)> {
        let set = |name: &str, path: &Path| (name.to_owned(), path.display().to_string());
        vec![set("LD_PRELOAD", &self.library), set("JEPSEN_SHIM_PAGE", &self.page), set("JEPSEN_SHIM_DATA", &self.data)]
    }

    fn set(&self, slot: usize, value: i64) -> Result<()> {
        let written = self.file.write_all_at(&value.to_ne_bytes(), slot as u64 * 8);
        written.with_context(|| format!("write {}", self.page.display()))
    }

    /// Delays every fsync.
    pub fn slow_sync(&self, by: Duration) -> Result<()> {
        self.set(SYNC_DELAY_MICROS, i64::try_from(by.as_micros()).unwrap_or(i64::MAX))
    }

    /// Blocks all writes and fsyncs, or releases them.
    pub fn hang(&self, hangs: bool) -> Result<()> {
        self.set(HANGS, hangs.into())
    }

    /// Makes every fsync fail; `None` heals it.
    pub fn fail_sync(&self, error: Option<DiskError>) -> Result<()> {
        self.set(SYNC_ERROR, DiskError::number(error))
    }

    /// Makes every write fail; `None` heals it.
    pub fn fail_write(&self, error: Option<DiskError>) -> Result<()> {
        self.set(WRITE_ERROR, DiskError::number(error))
    }

    /// Offsets the wall clock.
    pub fn skew_clock(&self, millis: i64) -> Result<()> {
        self.set(CLOCK_OFFSET_NANOS, millis.saturating_mul(1_000_000))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use std::process::{Command, Stdio};

    fn run(shim: &Shim, script: &str) -> String {
        let output = Command::new("sh").args(["-c", script]).envs(shim.environment()).output().unwrap();
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
    }

    #[test]
    fn clock_can_be_skewed_and_restored() {
        let dir = tempfile::tempdir().unwrap();
        let shim = Shim::prepare(dir.path(), &dir.path().join("data")).unwrap();
        shim.skew_clock(-3_600_000).unwrap();
        let now = || std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
        let seen = |text: String| text.trim().parse::<u64>().unwrap();
        assert!(now().abs_diff(seen(run(&shim, "date +%s")) + 3600) < 10);
        shim.skew_clock(0).unwrap();
        assert!(now().abs_diff(seen(run(&shim, "date +%s"))) < 10);
    }

    #[test]
    fn a_disk_can_be_full_slow_and_broken_and_can_hang() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().canonicalize().unwrap().join("data");
        std::fs::create_dir(&data).unwrap();
        let shim = Shim::prepare(dir.path(), &data).unwrap();
        let script = format!("dd if=/dev/zero of={}/f bs=4096 count=1 conv=fsync 2>&1; echo said to a pipe", data.display());
        assert!(run(&shim, &script).contains("4096 bytes"));
        shim.fail_write(Some(DiskError::Full)).unwrap();
        let output = run(&shim, &script);
        assert!(output.contains("No space left") && output.contains("said to a pipe"), "{output}");
        shim.fail_write(None).unwrap();
        shim.fail_sync(Some(DiskError::Broken)).unwrap();
        assert!(run(&shim, &script).contains("Input/output error"));
        shim.fail_sync(None).unwrap();
        shim.slow_sync(Duration::from_millis(300)).unwrap();
        let started = std::time::Instant::now();
        assert!(run(&shim, &script).contains("4096 bytes"));
        assert!(started.elapsed() >= Duration::from_millis(300));
        shim.slow_sync(Duration::ZERO).unwrap();
        shim.hang(true).unwrap();
        assert_eq!(run(&shim, &format!("timeout 0.3 sh -c 'echo a > {}/g'; echo $?", data.display())), "124\n");
        let mut waiting = Command::new("sh").args(["-c", &script]).envs(shim.environment()).stdout(Stdio::null()).spawn().unwrap();
        shim.hang(false).unwrap();
        assert!(waiting.wait().unwrap().success());
    }
}
