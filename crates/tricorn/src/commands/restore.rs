//! `tricorn restore`.

mod next_steps;

use std::ffi::OsString;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use clap::error::ErrorKind;
use clap::{ArgMatches, Args as _};
use tricorn_cluster::ServerFile;
use tricorn_cluster::backup::{Backup, RestoreTarget, Restored, blocking};
use tricorn_host::systemd::{self, Service};
use tricorn_store_rocksdb::RocksDisk;

use super::backup::{source, utc};
use super::service::install::{self, Options};
use super::service::shell_word;
use crate::process::host::{default_route_address, host_name, server_name};
use crate::process::lock;
use crate::server::https_url;

const DEFAULT_DATA_DIR: &str = "/var/lib/tricorn";

/// Restore a cluster from a backup, and start its first server
///
/// Stop the old servers first. The server runs as the systemd unit if that is installed, and otherwise in the foreground.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn restore monday.backup --backup-secret-file secret\n  tricorn restore s3://backups/prod --backup-secret-file secret -- --worker      the newest backup; flags for the server\n  tricorn restore /var/lib/tricorn/backups --replace                             roll a stopped server back"
)]
pub struct Args {
    /// Server name [default: the name of the server that is replaced, or the host name]
    #[arg(long, env = "TRICORN_NAME", value_name = "NAME")]
    name: Option<String>,
    /// Data directory, which must be empty except for backups and volumes [default: /var/lib/tricorn]
    #[arg(long, env = "TRICORN_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// IP address at which others reach this server [default: as for `tricorn server`]
    #[arg(long, env = "TRICORN_ADVERTISE_ADDRESS", value_name = "ADDRESS")]
    advertise_address: Option<IpAddr>,
    /// Accept the data directory of a stopped server. Its store and keys are moved to replaced-* in it
    #[arg(long)]
    replace: bool,
    /// Only fill the data directory
    #[arg(long)]
    no_start: bool,
    /// Run the server in the foreground even if the systemd unit is installed
    #[arg(long, conflicts_with = "no_start")]
    foreground: bool,
    #[command(flatten)]
    source: source::Flags,
    /// Further flags for `tricorn server`
    #[arg(last = true, value_name = "SERVER FLAGS", conflicts_with = "no_start")]
    server_flags: Vec<String>,
}

impl Args {
    /// Restores the backup, prints what is left to do, and starts the server.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        let mut given = self.server_flags.iter().filter_map(|flag| flag.split('=').next());
        if let Some(flag) = given.find(|flag| ["--name", "--data-dir"].contains(flag)) {
            bail!("{flag} is a flag of the restore too: put it before the --");
        }
        let dir = std::path::absolute(self.data_dir.as_deref().unwrap_or(Path::new(DEFAULT_DATA_DIR)))?;
        // A damaged server.json is a reason to restore, not to refuse.
        let replaced_name = ServerFile::read(&dir).ok().flatten().map(|server| server.name().to_owned());
        let name = server_name(self.name.as_deref().or(replaced_name.as_deref()), &dir)?;
        // Defaults are left out, since a configuration file without them would count as different.
        let mut flags = Vec::from_iter((self.name.is_some() || name != host_name()).then(|| format!("--name={name}")));
        if self.data_dir.is_some() {
            flags.push(format!("--data-dir={}", dir.to_str().context("--data-dir is not UTF-8")?));
        }
        flags.extend(self.advertise_address.map(|address| format!("--advertise-address={address}")));
        flags.extend(self.server_flags);
        let settings = parse_server_flags(&flags)?;
        let (api_url, peer_url) = (url(&settings, "api_port"), url(&settings, "peer_port"));
        let as_unit = !self.foreground && systemd::is_running() && Service::Server.exists().await;
        let unit_flags: Vec<OsString> = flags.iter().map(OsString::from).collect();
        if as_unit && !self.no_start {
            let checked = Box::pin(install::check_flags(Service::Server, &unit_flags, &Options::default())).await;
            checked.context("nothing was restored, because `tricorn install server` would refuse to start the server")?;
        }

        let (location, backup) = self.source.open(&dir).await?;
        eprintln!("restoring {location}, which {} saved at {}", backup.manifest.server, utc(backup.manifest.time));
        let target = RestoreTarget { dir: dir.clone(), name, peer_url, replace: self.replace, disk: |dir| Arc::new(RocksDisk::at(dir)) };
        let restored = blocking(move || restore(&target, backup)).await.with_context(|| format!("restore {location}"))?;
        println!("restored revision {} into {}", restored.manifest.revision, dir.display());

        let program = if as_unit { "tricorn install server" } else { "tricorn server" };
        let steps = next_steps::text(&restored, &dir, &api_url, program);
        let command = flags.iter().fold(program.to_owned(), |line, flag| format!("{line} {}", shell_word(flag)));
        if self.no_start {
            println!("Start the server with: {command}\n\n{steps}");
            return Ok(());
        }
        if as_unit {
            let started = Box::pin(install::install(Service::Server, &unit_flags, &Options::default())).await;
            println!("\n{steps}");
            return started.with_context(|| format!("the backup is restored, but the server did not start; try again with `{command}`"));
        }
        println!("\n{steps}\nThe server now runs in the foreground. Next time, start it with: {command}");
        std::io::stdout().flush()?;
        let error = std::process::Command::new(std::env::current_exe()?).arg("server").args(&flags).exec();
        Err(error).context("the backup is restored, but the server could not be started")
    }
}

/// Finds mistakes in the server's flags before anything is changed.
fn parse_server_flags(flags: &[String]) -> Result<ArgMatches> {
    let command = super::server::Args::augment_args(clap::Command::new("tricorn server")).no_binary_name(true);
    // The configuration file may supply what is missing.
    if let Err(error) = command.clone().try_get_matches_from(flags)
        && error.kind() != ErrorKind::MissingRequiredArgument
    {
        bail!("the flags for the server: {}", error.to_string().trim_start_matches("error: ").lines().next().unwrap_or_default());
    }
    Ok(command.ignore_errors(true).try_get_matches_from(flags)?)
}

/// The URL at which the server will probably listen on a port.
fn url(settings: &ArgMatches, port: &str) -> String {
    let given = |flag| settings.get_one::<IpAddr>(flag).copied().filter(|address| !address.is_unspecified());
    let address = given("advertise_address").or(given("bind_address")).or_else(|| default_route_address("").ok());
    https_url(address.unwrap_or(Ipv4Addr::LOCALHOST.into()), settings.get_one(port).copied().unwrap_or_default())
}

/// Restores under the directory's lock. A failure leaves neither a new directory nor a new lock file.
fn restore(target: &RestoreTarget, backup: Backup) -> Result<Restored> {
    let lock_file = target.dir.join("lock");
    let missing: Vec<&Path> = lock_file.ancestors().take_while(|path| !path.exists()).collect();
    let _lock = lock::acquire(&target.dir)?;
    target.restore(backup).inspect_err(|_| {
        // Only empty directories are removed.
        let _ = missing.iter().try_for_each(|path| if *path == lock_file { std::fs::remove_file(path) } else { std::fs::remove_dir(path) });
    })
}
