//! Tricorn's two units, controlled through `systemctl`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use tokio::process::Command;

/// Longer than a unit's stop and start together.
const TIMEOUT: Duration = Duration::from_secs(180);
/// Where the units expect the program.
const PACKAGED_PROGRAM: &str = "/usr/bin/tricorn";

/// One of the units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// Runs `tricorn server`, with or without a worker.
    Server,
    /// Runs `tricorn agent`.
    Agent,
}

/// Whether the host was booted with systemd, as sd_booted(3) tells.
pub fn is_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

impl Service {
    /// Both of them.
    pub const ALL: [Self; 2] = [Self::Server, Self::Agent];

    /// The unit's name.
    pub fn unit(self) -> &'static str {
        match self {
            Self::Server => "tricorn-server.service",
            Self::Agent => "tricorn-agent.service",
        }
    }

    /// The file that [`Self::write_unit`] writes.
    pub fn local_unit_file(self) -> PathBuf {
        Path::new("/etc/systemd/system").join(self.unit())
    }

    /// Whether systemd has the unit. False on a host without systemd.
    pub async fn exists(self) -> bool {
        self.holds(&["cat"]).await
    }

    /// Whether it has started and still runs.
    pub async fn is_active(self) -> bool {
        self.holds(&["is-active", "--quiet"]).await
    }

    /// Runs `systemctl ARGUMENTS UNIT`.
    pub async fn control(self, arguments: &[&str]) -> Result<()> {
        systemctl(&[arguments, &[self.unit()]].concat()).await
    }

    async fn holds(self, question: &[&str]) -> bool {
        self.control(question).await.is_ok()
    }

    /// Writes the unit for a program that no package has installed.
    pub async fn write_unit(self, program: &Path) -> Result<()> {
        ensure!(is_running(), "this host does not run systemd: start `tricorn server` or `tricorn agent` with its own service manager");
        let file = self.local_unit_file();
        std::fs::write(&file, self.unit_text(program)?).with_context(|| format!("write {}", file.display()))?;
        systemctl(&["daemon-reload"]).await
    }

    fn unit_text(self, program: &Path) -> Result<String> {
        let packaged = match self {
            Self::Server => include_str!("../../../deploy/systemd/tricorn-server.service"),
            Self::Agent => include_str!("../../../deploy/systemd/tricorn-agent.service"),
        };
        // Anything else may have a meaning in a unit.
        let is_plain = |path: &&str| path.chars().all(|letter| letter.is_alphanumeric() || "/._-+".contains(letter));
        let path = program.to_str().filter(is_plain);
        let path = path.with_context(|| format!("a unit cannot name {}: copy it to /usr/local/bin, and run that", program.display()))?;
        Ok(packaged.replace(PACKAGED_PROGRAM, path))
    }

    /// The last lines that the service has logged after `since`. Empty if the journal cannot be read.
    pub async fn log(self, since: SystemTime) -> String {
        let since = format!("--since=@{}", since.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs());
        let output = run("journalctl", &["--quiet", "--no-pager", "--output=cat", "--lines=12", &since, "--unit", self.unit()]).await;
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
    }
}

/// Runs `systemctl`.
pub(crate) async fn systemctl(arguments: &[&str]) -> Result<()> {
    succeed("systemctl", arguments).await
}

/// Runs a program. If it fails, the error has its standard error.
pub(crate) async fn succeed(program: &str, arguments: &[&str]) -> Result<()> {
    let output = run(program, arguments).await?;
    ensure!(output.status.success(), "`{program} {}` failed: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

async fn run(program: &str, arguments: &[&str]) -> Result<Output> {
    let output = Command::new(program).args(arguments).stdin(Stdio::null()).kill_on_drop(true).output();
    match tokio::time::timeout(TIMEOUT, output).await {
        Ok(Err(error)) if error.kind() == ErrorKind::NotFound => bail!("{program} is not on the PATH"),
        Ok(output) => output.with_context(|| format!("run {program}")),
        Err(_) => bail!("`{program} {}` did not end within {} s", arguments.join(" "), TIMEOUT.as_secs()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unit_names_the_program_and_leaves_containers_running() {
        for (service, command) in Service::ALL.into_iter().zip(["server", "agent"]) {
            let text = service.unit_text(Path::new("/root/.cargo/bin/tricorn")).unwrap();
            for line in [&format!("ExecStart=/root/.cargo/bin/tricorn {command}"), "KillMode=process", "Type=notify"] {
                assert!(text.lines().any(|present| present == line), "{line} in {text}");
            }
        }
    }

    #[test]
    fn a_path_that_systemd_would_interpret_is_refused() {
        for path in ["/my bin/tricorn", "/%h/tricorn", "/$HOME/tricorn", "/a\nUser=b"] {
            assert!(Service::Server.unit_text(Path::new(path)).is_err(), "{path}");
        }
    }
}
