//! `tricorn install`.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::{Args as _, Command, FromArgMatches};
use tricorn_cluster::{ServerFile, text_file};
use tricorn_host::doctor::Outcome;
use tricorn_host::systemd::Service;
use tricorn_pki::files::{read, write_private, write_public};

use super::settings::{Settings, parser};
use super::shell_word;
use super::wait::{self, Probe, Waited};
use crate::commands::{agent, doctor, server};
use crate::config_file::DEFAULT_PATH;
use crate::server::https_url;

/// The flags of the first server that the next one must not copy: they describe one host, or only matter to a new cluster.
const NOT_COPIED: [&str; 18] = [
    "advertise-address",
    "bind-address",
    "cgroup-root",
    "cluster-cidr",
    "cluster-dns",
    "cluster-domain",
    "cluster-init",
    "data-dir",
    "etcd-port",
    "join",
    "name",
    "node-ip",
    "node-label",
    "node-taint",
    "peer-port",
    "server-metrics-bind-address",
    "service-cidr",
    "token-file",
];

/// Set up this host as a server or a worker, and start it as a service
///
/// It checks the flags and the host, writes /etc/tricorn/config.yaml, enables and starts the systemd unit, and waits until it is ready.
/// Without flags it uses the configuration file that is there. If the service fails, the file and the unit are put back as they were.
#[derive(clap::Args)]
#[command(after_help = "Examples:
  tricorn install server --worker --vip 10.0.0.100 --cluster-init
  tricorn install server --worker --vip 10.0.0.100 --join https://10.0.0.1:6443 --token TOKEN
  tricorn install agent --server https://10.0.0.100:6443 --token TOKEN")]
pub struct Args {
    /// What to run
    #[arg(value_parser = ["server", "agent"], value_name = "ROLE")]
    role: String,
    #[command(flatten)]
    options: Options,
    /// The flags of `tricorn server` or `tricorn agent`
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "FLAGS")]
    flags: Vec<OsString>,
}

/// How to install.
#[derive(clap::Args, Default)]
pub struct Options {
    /// Replace a configuration file that differs from the flags. The old one is kept as config.yaml.old
    #[arg(long)]
    pub replace_config: bool,
    /// Go on even if a check of the host fails
    #[arg(long)]
    pub skip_checks: bool,
}

/// A file to write, and what it had before.
struct Change {
    path: PathBuf,
    text: String,
    before: Option<String>,
    is_secret: bool,
    was_secret: bool,
}

impl Args {
    /// Runs the command.
    pub async fn run(self) -> Result<()> {
        let service = if self.role == "server" { Service::Server } else { Service::Agent };
        // The options may stand among the service's flags.
        let command = Options::augment_args(flags_of(service).next_help_heading("Installation"))
            .bin_name(format!("tricorn install {}", self.role))
            .about("Set up this host, and start the service with these flags");
        let matches = command.try_get_matches_from(self.flags).unwrap_or_else(|error| error.exit());
        let mut options = Options::from_arg_matches(&matches)?;
        options.replace_config |= self.options.replace_config;
        options.skip_checks |= self.options.skip_checks;
        Box::pin(set_up(service, Settings::given(&flags_of(service), &matches)?, &options, true)).await
    }
}

/// Does what `tricorn install` does with these flags of the service, but waits only for the API: after a restore, a worker may have to wait
/// until its old Node is deleted.
pub async fn install(service: Service, flags: &[OsString], options: &Options) -> Result<()> {
    Box::pin(set_up(service, parse(service, flags)?, options, false)).await
}

/// Fails if [`install`] would refuse these flags, whatever the data directory holds. It changes nothing.
pub async fn check_flags(service: Service, flags: &[OsString], options: &Options) -> Result<()> {
    prepare(service, parse(service, flags)?, options).await.map(drop)
}

fn parse(service: Service, flags: &[OsString]) -> Result<Settings> {
    Settings::given(&flags_of(service), &flags_of(service).try_get_matches_from(flags)?)
}

fn flags_of(service: Service) -> Command {
    match service {
        Service::Server => parser::<server::Args>(),
        Service::Agent => parser::<agent::Args>(),
    }
}

async fn prepare(service: Service, given: Settings, options: &Options) -> Result<(Settings, Vec<Change>)> {
    super::require_root()?;
    let is_redirected = std::env::var_os("TRICORN_CONFIG").is_some_and(|path| path != DEFAULT_PATH);
    ensure!(!is_redirected, "the service reads {DEFAULT_PATH}, and no other file: unset TRICORN_CONFIG");
    ensure!(!given.is_on("force-new-cluster"), "--force-new-cluster is for one start: run `tricorn server` with it by hand");
    for other in Service::ALL.into_iter().filter(|other| *other != service) {
        ensure!(!other.is_active().await, "{} runs on this host: `systemctl disable --now` it first", other.unit());
    }
    plan_files(&flags_of(service), given, Path::new(DEFAULT_PATH), options.replace_config)
}

#[allow(clippy::print_stdout)]
async fn set_up(service: Service, given: Settings, options: &Options, waits_for_node: bool) -> Result<()> {
    let (settings, changes) = prepare(service, given, options).await?;
    let (mut probe, new_dir) = validate(service, &settings).await?;

    let plan = settings.parse::<doctor::HostFlags>()?.plan(service == Service::Server, probe.node.is_some());
    let mut findings = doctor::examine(plan).await?;
    findings.retain(|finding| finding.outcome != Outcome::Ok);
    eprint!("{}", doctor::describe(&findings));
    let has_failure = findings.iter().any(|finding| finding.outcome == Outcome::Failed);
    ensure!(!has_failure || options.skip_checks, "this host failed a check, so nothing was changed: fix that, or add --skip-checks");

    probe.node.take_if(|_| !waits_for_node);
    start(service, &changes, &probe).await?;
    println!("{} is {}.", service.unit(), if waits_for_node { "ready" } else { "serving the API" });
    if let Some((data_dir, url)) = new_dir.zip(probe.urls.first())
        && ServerFile::read(&data_dir)?.is_some_and(|file| file.founder)
    {
        print!("{}", next_steps(&settings, &data_dir, url)?);
    }
    Ok(())
}

/// The settings that the service will have, and the files to write for that.
fn plan_files(command: &Command, given: Settings, path: &Path, replace: bool) -> Result<(Settings, Vec<Change>)> {
    let change = |path: PathBuf, text: String, is_secret| -> Result<Change> {
        let before = match text_file::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            text => Some(text.with_context(|| format!("read {}", path.display()))?),
        };
        let was_secret = path.metadata().is_ok_and(|metadata| metadata.mode() & 0o004 == 0);
        Ok(Change { path, text, before, is_secret, was_secret })
    };
    let mut stored = given.clone();
    let secrets = stored.move_secrets(command, path.parent().unwrap_or(path))?;
    let mut changes = secrets.into_iter().map(|(path, text)| change(path, text, true)).collect::<Result<Vec<_>>>()?;
    changes.retain(|secret| secret.before.as_deref().map(str::trim) != Some(secret.text.trim()));
    let file = change(path.to_owned(), stored.to_yaml(command)?, false)?;

    if let Some(before) = file.before.clone().filter(|before| *before != file.text || !replace) {
        let existing = Settings::from_yaml(&before)?;
        if replace {
            // It may have a token.
            changes.push(change(path.with_added_extension("old"), before, true)?);
        } else if existing != Settings::default() || stored == Settings::default() {
            let mut keys = stored.differences(&existing);
            keys.extend(changes.iter().filter_map(|secret| Some(secret.path.file_name()?.to_str()?.to_owned())));
            ensure!(
                keys.is_empty(),
                "{} exists, and differs in {}: edit it and run this without flags, or add --replace-config",
                path.display(),
                keys.join(", ")
            );
            return Ok((existing, Vec::new()));
        }
    }
    changes.extend(Some(file).filter(|file| file.before.as_ref() != Some(&file.text)));
    Ok((given, changes))
}

/// Checks the settings as the service will. Also returns the data directory, if it is that of a new server.
async fn validate(service: Service, settings: &Settings) -> Result<(Probe, Option<PathBuf>)> {
    if service == Service::Agent {
        let crate::agent::Config { join, data_dir, .. } = settings.parse::<agent::Args>()?.config()?;
        let dir = data_dir.display();
        ensure!(ServerFile::read(&data_dir)?.is_none(), "{dir} belongs to a server: use `tricorn install server --worker`");
        ensure!(!join.servers.is_empty(), "a worker needs --server https://HOST:6443, and a token");
        return Ok((Probe { urls: join.servers, pki: join.data_dir.join("pki"), identity: "node", node: Some(join.name) }, None));
    }
    let config = Box::pin(settings.parse::<server::Args>()?.config()).await?;
    let join = config.join;
    let is_new = ServerFile::read(&join.data_dir)?.is_none();
    ensure!(
        !is_new || join.cluster_init || !join.servers.is_empty(),
        "a new server needs --cluster-init, or --join https://HOST:6443 and a token"
    );
    let urls = vec![https_url(config.advertise_address, config.api_port)];
    let node = config.worker.is_some().then(|| join.name.to_lowercase());
    Ok((Probe { urls, pki: join.data_dir.join("pki"), identity: "admin", node }, is_new.then_some(join.data_dir)))
}

/// Writes the files, starts the service and waits for it. If it fails, the files and the unit are put back.
async fn start(service: Service, changes: &[Change], probe: &Probe) -> Result<()> {
    let (unit, began, was_active) = (service.unit(), SystemTime::now(), service.is_active().await);
    if !service.exists().await {
        service.write_unit(&std::env::current_exe()?).await?;
    }
    let started = async {
        changes.iter().try_for_each(Change::make)?;
        eprintln!("starting {unit}");
        service.control(&["enable", "--quiet"]).await?;
        service.control(&[if was_active && !changes.is_empty() { "restart" } else { "start" }]).await?;
        anyhow::Ok(probe.wait(service, began).await)
    };
    let failure = match started.await {
        Ok(Waited::Ready) => return Ok(()),
        // It may be fetching a large state, or waiting for a machine that is about to start.
        Ok(Waited::TimedOut(reason)) => {
            eprint!("{}", service.log(began).await);
            let advice = format!("It keeps trying: see `journalctl -u {unit}`. To correct a flag, run this again with --replace-config");
            bail!("{unit} is not ready after {} s: {reason:#}. {advice}", wait::TIMEOUT.as_secs());
        }
        Ok(Waited::Exited) => anyhow!("{unit} has exited"),
        Err(error) => error,
    };
    eprint!("{}", service.log(began).await);
    if !was_active {
        service.control(&["disable", "--quiet", "--now"]).await.with_context(|| format!("stop the service after: {failure:#}"))?;
    }
    changes.iter().try_for_each(Change::undo).with_context(|| format!("undo after: {failure:#}"))?;
    if was_active {
        service.control(&["restart"]).await.with_context(|| format!("go back to the old configuration after: {failure:#}"))?;
    }
    Err(failure.context("the service failed, so its configuration is as before"))
}

impl Change {
    fn make(&self) -> Result<()> {
        self.write(&self.text, self.is_secret)
    }

    fn undo(&self) -> Result<()> {
        match &self.before {
            Some(text) => self.write(text, self.was_secret),
            None if self.path.exists() => std::fs::remove_file(&self.path).with_context(|| format!("remove {}", self.path.display())),
            None => Ok(()),
        }
    }

    fn write(&self, text: &str, is_secret: bool) -> Result<()> {
        let dir = self.path.parent().unwrap_or(&self.path);
        std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        // Every command reads the configuration, also when a user other than root runs it.
        Ok(if is_secret { write_private(&self.path, text) } else { write_public(&self.path, text) }?)
    }
}

/// What to do after the first server of a cluster has started.
fn next_steps(settings: &Settings, data_dir: &Path, url: &str) -> Result<String> {
    let token = |role: &str| anyhow::Ok(read(&data_dir.join("token").join(role))?.trim().to_owned());
    let command = flags_of(Service::Server);
    let is_secret = |key: &str| command.get_arguments().any(|flag| flag.get_long() == Some(key) && flag.is_hide_env_values_set());
    let copied = settings.without(|key| NOT_COPIED.contains(&key) || is_secret(key)).arguments(&command);
    let flags: String = copied.iter().map(|flag| shell_word(flag) + " ").collect();
    let (kubeconfig, url) = (shell_word(&data_dir.join("kubeconfig").to_string_lossy()), shell_word(url));
    Ok(format!(
        "
To add a server (three survive the loss of one), run there:
  tricorn install server {flags}--join {url} --token {}
To add a worker:
  tricorn install agent --server {url} --token {}
These tokens expire; `tricorn token create` makes others. The first gives full control of the cluster.

To use the cluster:
  export KUBECONFIG={kubeconfig}

Backups are encrypted, and none can be restored without its secret. Keep the output of this outside the cluster:
  tricorn backup secret
",
        token("server")?,
        token("agent")?
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plans and writes the files, and returns their names.
    fn write(dir: &Path, line: &[&str], replace: bool) -> Result<Vec<String>> {
        let command = flags_of(Service::Server);
        let given = Settings::given(&command, &command.clone().get_matches_from(line))?;
        let (_, changes) = plan_files(&command, given, &dir.join("config.yaml"), replace)?;
        changes.iter().try_for_each(Change::make)?;
        Ok(changes.iter().map(|change| change.path.file_name().unwrap().to_string_lossy().into_owned()).collect())
    }

    #[test]
    fn another_configuration_is_replaced_only_if_asked() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, line) = (dir.path(), ["--name=a", "--join=https://b:6443", "--token=one"]);
        assert_eq!(write(dir, &line, false).unwrap(), ["token", "config.yaml"]);
        for (line, replace) in [(&line[..], false), (&line, true), (&line[..1], false), (&[], false)] {
            assert!(write(dir, line, replace).unwrap().is_empty(), "{line:?}");
        }
        let refused = write(dir, &["--name=b", "--token=two"], false).unwrap_err().to_string();
        assert!(refused.contains("differs in name, token:"), "{refused}");
        assert_eq!(write(dir, &["--name=b"], true).unwrap(), ["config.yaml.old", "config.yaml"]);
        assert!(std::fs::read_to_string(dir.join("config.yaml.old")).unwrap().contains("name: a"));
    }

    #[test]
    fn the_next_server_gets_the_shared_flags_only() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("token")).unwrap();
        ["server", "agent"].iter().for_each(|role| std::fs::write(dir.path().join("token").join(role), format!("{role}-1\n")).unwrap());
        let settings = Settings::from_yaml("{name: a, cluster-init: true, token: old, tls-san: '*.example.org'}").unwrap();
        let text = next_steps(&settings, dir.path(), "https://192.0.2.1:6443").unwrap();
        assert!(text.contains("install server '--tls-san=*.example.org' --join https://192.0.2.1:6443 --token server-1\n"), "{text}");
    }
}
