//! Parses the command line, starts the runtime and runs the subcommand.

use std::process::ExitCode;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::process::{flags, signals};
use crate::version::GIT_VERSION;
use crate::{commands, config_file, etcd, logging};

const EXIT_FAILURE: u8 = 1;
const EXIT_USAGE: u8 = 2;

const AFTER_HELP: &str = "\
Examples:
  tricorn up                      start a local cluster on this machine
  tricorn status                  show its state
  tricorn server --cluster-init   start the first server of a cluster on several machines

Flags are also keys in /etc/tricorn/config.yaml (TRICORN_CONFIG selects another file); `tricorn manual config` lists them.
Many flags have an environment variable, which --help shows. A flag overrides its variable, and that overrides the file.
TRICORN_LOG sets the log filter, such as info, debug or tricorn_store=debug.";

/// A highly available Kubernetes in one binary
#[derive(Parser)]
#[command(
    name = "tricorn",
    version = GIT_VERSION,
    arg_required_else_help = true,
    after_help = AFTER_HELP
)]
pub struct Cli {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    Up(Box<commands::up::Args>),
    Down(commands::down::Args),
    Status(commands::status::Args),
    Host(commands::host::Args),
    Server(Box<commands::server::Args>),
    Agent(Box<commands::agent::Args>),
    Etcd(Box<etcd::Args>),
    Kubeconfig(commands::kubeconfig::Args),
    Token(commands::token::Args),
    Member(commands::member::Args),
    Quota(commands::quota::Args),
    Backup(Box<commands::backup::Args>),
    Restore(Box<commands::restore::Args>),
    Doctor(Box<commands::doctor::Args>),
    Install(Box<commands::service::install::Args>),
    Uninstall(Box<commands::service::uninstall::Args>),
    Snapshot(commands::snapshot::Args),
    Storage(commands::storage::Args),
    Certs(commands::certs::Args),
    Image(commands::image::Args),
    History(commands::history::Args),
    Network(commands::network::Args),
    Bench(Box<commands::bench::Args>),
    Version(commands::version::Args),
    Manual(commands::manual::Args),
    Completion(commands::completion::Args),
}

/// tokio's own variable for the number of its threads.
const THREADS_VARIABLE: &str = "TOKIO_WORKER_THREADS";

/// More threads would only wait for the single apply thread, and could hit a container's process limit.
const MAX_STORE_THREADS: usize = 32;

/// How long the process waits at exit for blocking tasks.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

impl Action {
    /// The number of worker threads, or `None` for tokio's default.
    fn threads(&self) -> Option<usize> {
        let all = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        // Half of the CPUs: the store's WAL and apply threads need some too, and moving a request between threads costs more than serving
        // it.
        let is_store = matches!(self, Self::Etcd(_)) && std::env::var_os(THREADS_VARIABLE).is_none();
        is_store.then(|| (all / 2).clamp(1, MAX_STORE_THREADS))
    }

    /// Disables transparent huge pages, which would mostly stay unused and inflate resident memory. Children inherit the setting, so an
    /// agent, which starts containers, leaves it alone.
    fn disable_huge_pages(&self) {
        if matches!(self, Self::Etcd(_) | Self::Server(_))
            && let Err(error) = nix::sys::prctl::set_thp_disable(true)
        {
            tracing::debug!(%error, "failed to disable transparent huge pages");
        }
    }

    async fn run(self) -> anyhow::Result<ExitCode> {
        if matches!(self, Self::Server(_) | Self::Agent(_) | Self::Etcd(_)) {
            signals::survive_hangup()?;
        }
        let outcome = match self {
            Self::Up(args) => Box::pin(args.run()).await,
            Self::Down(args) => args.run().await,
            Self::Status(args) => return Box::pin(args.run()).await,
            Self::Host(args) => args.run().await,
            Self::Server(args) => Box::pin(args.run()).await,
            Self::Agent(args) => Box::pin(args.run()).await,
            Self::Etcd(args) => Box::pin(args.run()).await,
            Self::Kubeconfig(args) => args.run().await,
            Self::Token(args) => args.run().await,
            Self::Member(args) => args.run().await,
            Self::Quota(args) => args.run().await,
            Self::Backup(args) => Box::pin(args.run()).await,
            Self::Restore(args) => Box::pin(args.run()).await,
            Self::Doctor(args) => Box::pin(args.run()).await,
            Self::Install(args) => Box::pin(args.run()).await,
            Self::Uninstall(args) => Box::pin(args.run()).await,
            Self::Snapshot(args) => args.run().await,
            Self::Storage(args) => Box::pin(args.run()).await,
            Self::Certs(args) => args.run().await,
            Self::Image(args) => args.run().await,
            Self::History(args) => args.run().await,
            Self::Network(args) => return Box::pin(args.run()).await,
            Self::Bench(args) => Box::pin(args.run()).await,
            Self::Version(args) => args.run(),
            Self::Manual(args) => args.run(Cli::command()),
            Self::Completion(args) => args.run(Cli::command()),
        };
        outcome.map(|()| ExitCode::SUCCESS)
    }
}

/// Runs the command on the command line, and returns the exit code.
pub fn main() -> ExitCode {
    let line = match etcd::command_line::normalize(std::env::args_os()) {
        Ok(line) => line,
        Err(error) => return failed(&error, EXIT_USAGE),
    };
    let command = Cli::command().mut_subcommand("etcd", |command| command.mut_args(|flag| etcd::command_line::adapt_flag(flag, &line)));
    let parsed = config_file::parse(command, line.arguments).and_then(|settings| {
        settings.problems.iter().for_each(|problem| eprintln!("tricorn: warning: {problem}"));
        logging::warn_at_start(settings.unused);
        flags::record(&Cli::command(), &settings.matches);
        Ok(Cli::from_arg_matches(&settings.matches)?)
    });
    let cli = match parsed.map_err(anyhow::Error::downcast::<clap::Error>) {
        Ok(cli) => cli,
        Err(Ok(error)) => {
            let is_help = matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
            // A closed pipe is not worth reporting.
            let _ = error.print();
            return if is_help { ExitCode::SUCCESS } else { ExitCode::from(EXIT_USAGE) };
        }
        Err(Err(error)) => return failed(&error, EXIT_USAGE),
    };
    cli.action.disable_huge_pages();
    if matches!(cli.action, Action::Server(_)) {
        crate::process::allocator::use_server_decay_time();
    }
    let threads = cli.action.threads();
    // With one thread, the current-thread runtime avoids the overhead of work stealing.
    let mut runtime =
        if threads == Some(1) { tokio::runtime::Builder::new_current_thread() } else { tokio::runtime::Builder::new_multi_thread() };
    if let Some(threads) = threads {
        runtime.worker_threads(threads);
    }
    let runtime = match runtime.enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return failed(&anyhow::Error::new(error).context("start the runtime"), EXIT_FAILURE),
    };
    // `network explain` exits with 1 for a denied connection, so its errors need another code.
    let error_code = if matches!(cli.action, Action::Network(_)) { EXIT_USAGE } else { EXIT_FAILURE };
    let outcome = runtime.block_on(cli.action.run());
    // Remaining tasks must close their databases before exit, or RocksDB's static destructors abort. The timeout covers a thread that is
    // stuck, in a DNS lookup for example.
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    outcome.unwrap_or_else(|error| failed(&error, error_code))
}

fn failed(error: &anyhow::Error, code: u8) -> ExitCode {
    eprintln!("tricorn: {error:#}");
    ExitCode::from(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_log_format_is_validated() {
        for command in ["server", "agent", "etcd", "up"] {
            let parses = |format| Cli::try_parse_from(["tricorn", command, "--log-format", format]).is_ok();
            assert_eq!(["text", "json", "console", "xml"].map(parses), [true, true, true, false], "{command}");
        }
    }

    #[test]
    fn flagz_shows_values_and_defaults_but_no_secret() {
        for (role, address) in [("server", "--join"), ("agent", "--server")] {
            let line = ["tricorn", role, "--name=a", "--token=swordfish", address, "https://user:swordfish@a:6443", "--node-label=a=1"];
            let shown = flags::without_secrets(&Cli::command(), &Cli::command().get_matches_from(line));
            assert_eq!(["name", "node-label", "max-pods", "token"].map(|flag| &shown[flag]), ["a", "a=1", "110", "CLASSIFIED"]);
            assert!(!format!("{shown:?}").contains("swordfish"), "{shown:?}");
            let of_worker = flags::of_worker(&Cli::command(), &shown);
            assert_eq!(["max-pods", "audit-log-path"].map(|flag| of_worker.contains_key(flag)), [true, false]);
            // A new flag that takes a secret needs `hide_env_values`.
            for (flag, value) in &shown {
                let is_secret = ["token", "secret", "password", "key", "credentials"].iter().any(|word| flag.ends_with(word));
                assert!(!is_secret || value == "CLASSIFIED", "{flag}");
            }
        }
    }

    #[test]
    fn every_subcommand_has_an_example() {
        fn check(command: &clap::Command) {
            let subcommands: Vec<_> = command.get_subcommands().collect();
            if subcommands.is_empty() || command.get_after_help().is_some() {
                let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
                assert!(help.contains("Example"), "{} has no example", command.get_name());
                return;
            }
            subcommands.into_iter().for_each(check);
        }
        Cli::command().get_subcommands().for_each(check);
    }
}
