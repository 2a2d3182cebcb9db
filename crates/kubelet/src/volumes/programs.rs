//! The host's programs that mount, check and format file systems.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

/// Searched after `PATH`, which often lacks them.
const SYSTEM_DIRECTORIES: [&str; 4] = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"];

/// How a program ended.
#[derive(Debug, Default)]
pub(super) struct Exit {
    /// `None` after a signal.
    pub code: Option<i32>,
    pub output: String,
    pub errors: String,
}

/// Runs programs, never through a shell.
#[async_trait::async_trait]
pub(super) trait Programs: Send + Sync {
    fn is_installed(&self, name: &str) -> bool;

    /// Runs a program to its end, and kills it and its children after `timeout`.
    async fn run(&self, name: &str, arguments: &[&OsStr], timeout: Duration) -> Result<Exit, String>;

    /// As [`Programs::run`], and fails unless the program succeeds.
    async fn succeed(&self, name: &str, arguments: &[&OsStr], timeout: Duration) -> Result<(), String> {
        let exit = self.run(name, arguments, timeout).await?;
        if exit.code == Some(0) { Ok(()) } else { Err(format!("{name} failed: {}", exit.errors.trim())) }
    }
}

/// The programs of this host.
pub(super) struct HostPrograms;

fn find(name: &str) -> Option<PathBuf> {
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&search_path).chain(SYSTEM_DIRECTORIES.map(PathBuf::from));
    directories.filter(|directory| directory.is_absolute()).map(|directory| directory.join(name)).find(|path| path.is_file())
}

#[async_trait::async_trait]
impl Programs for HostPrograms {
    fn is_installed(&self, name: &str) -> bool {
        find(name).is_some()
    }

    async fn run(&self, name: &str, arguments: &[&OsStr], timeout: Duration) -> Result<Exit, String> {
        let mut command = tokio::process::Command::new(find(name).ok_or_else(|| format!("{name} is not installed on this node"))?);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let child = command.spawn().map_err(|error| format!("failed to start {name}: {error}"))?;
        let group = child.id().map(|id| Pid::from_raw(id.cast_signed()));
        let mut ending = std::pin::pin!(child.wait_with_output());
        let Ok(ended) = tokio::time::timeout(timeout, &mut ending).await else {
            // The whole group, because `mount` leaves the work to a child such as `mount.nfs`. It may have ended meanwhile.
            let _ = group.map(|group| killpg(group, Signal::SIGKILL));
            return Err(format!("{name} timed out after {} s", timeout.as_secs()));
        };
        let ended = ended.map_err(|error| format!("failed to wait for {name}: {error}"))?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Ok(Exit { code: ended.status.code(), output: text(&ended.stdout), errors: text(&ended.stderr) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_program_that_hangs_or_is_missing_is_an_error() {
        let hung = HostPrograms.run("sleep", &["60".as_ref()], Duration::from_millis(10)).await;
        assert_eq!(hung.unwrap_err(), "sleep timed out after 0 s");
        let missing = HostPrograms.run("mkfs.none", &[], Duration::ZERO).await;
        assert_eq!(missing.unwrap_err(), "mkfs.none is not installed on this node");
    }
}
