//! `tricorn network`.

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;
use tricorn_cluster::protocol::{Addon, NetworkSettings};
use tricorn_network::policy::explain::{Destination, Port, Query, Target, explain};

use crate::admin::KubeconfigArgs;

const EXIT_DENIED: u8 = 1;
const DNS_PORT: u16 = 53;

const EXPLAIN_HELP: &str = "\
Examples:
  tricorn network explain client web:80
  tricorn network explain -n shop web data/postgres-0:sql
  tricorn network explain web 192.0.2.53:53/udp
  tricorn network explain 2001:db8::1 web:http -o json

The exit code is 0 if the connection is allowed, 1 if it is denied in any IP family, and 2 after an error.";

/// Inspect the pod network
#[derive(clap::Args)]
#[command(arg_required_else_help = true)]
pub struct Args {
    #[command(flatten)]
    cluster: KubeconfigArgs,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Show whether NetworkPolicies allow a connection, and which ones
    ///
    /// It evaluates the pods, namespaces and policies in the API, and sends no packet.
    #[command(after_help = EXPLAIN_HELP)]
    Explain {
        /// The end that connects: a pod as NAME or NAMESPACE/NAME, or an IP address
        source: Target,
        /// The end that listens, with a port number or name, and /udp or /sctp unless it is TCP
        #[arg(value_name = "DESTINATION:PORT")]
        destination: Destination,
        /// The namespace of pods that are named without one
        #[arg(short, long, default_value = "default")]
        namespace: String,
        /// Print as JSON
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
    },
}

impl Args {
    /// Prints the verdict, and returns it as the exit code.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<ExitCode> {
        let Action::Explain { source, destination, namespace, output } = self.action;
        let admin = self.cluster.admin().await?;
        // Only administrators may read this, and others can do without.
        let disabled: Vec<Addon> = admin.get("/disabled").await.unwrap_or_default();
        let may_be_dns = matches!(destination.target, Target::Address(_)) && destination.port == Port::Number(DNS_PORT);
        let dns_address = if may_be_dns && !disabled.contains(&Addon::Dns) {
            admin.get::<NetworkSettings>("/settings").await?.built_in_dns_address()?
        } else {
            None
        };
        let report = explain(admin.client, &Query { namespace, source, destination, dns_address }).await?;
        if disabled.contains(&Addon::Network) || disabled.contains(&Addon::NetworkPolicy) {
            eprintln!("the servers run with --disable: policies have no effect unless another program enforces them");
        }
        if output.is_some() {
            println!("{}", serde_json::to_string(&report)?);
        } else {
            print!("{report}");
        }
        Ok(if report.allowed { ExitCode::SUCCESS } else { ExitCode::from(EXIT_DENIED) })
    }
}
