//! The two back ends of iptables: the choice between them, and their programs.
//!
//! The kernel runs the rules of both, and a packet must pass both. So an ACCEPT only helps in the back end that has the host's firewall.

use std::fmt;

use tricorn_meta::IpFamily;

use super::listing::{Listing, is_cluster_chain};
use super::nftables;
use super::ruleset::Table;
use super::script::Transaction;
use crate::error::{Error, Result};
use crate::kernel::command::Program;

/// How long the legacy programs wait for the lock that they share with all others on the host.
const LOCK_WAIT_SECONDS: &str = "20";
/// `iptables-nft-restore` keeps the chains that its input names in a sorted list, and takes 15 s for 20,000 of them. After a command that
/// lists the whole table it keeps no such list, and takes under a second. That pays off above this number of chains.
const LARGE_TRANSACTION_CHAINS: usize = 5000;

/// Where iptables keeps its rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// In nftables: `iptables-nft`.
    Nft,
    /// In the older x_tables: `iptables-legacy`.
    Legacy,
}

impl fmt::Display for Backend {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(if *self == Self::Nft { "nft" } else { "legacy" })
    }
}

/// What one back end holds for one family.
#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) chains: Vec<(Table, String)>,
    /// About the number of rules. A DROP policy counts as one.
    rules: usize,
    drops_forwarded: bool,
}

impl Backend {
    /// Both back ends.
    pub const ALL: [Self; 2] = [Self::Nft, Self::Legacy];

    /// The back end that has Tricorn's or Kubernetes' chains, or else the one with more rules, or else that of the host's `iptables`.
    pub(super) async fn detect() -> Result<Self> {
        let default = Self::host_default().await?;
        let mut candidates = Vec::new();
        for backend in Self::ALL {
            let surveys = [backend.survey(IpFamily::V4).await, backend.survey(IpFamily::V6).await];
            let cluster_chains = surveys.iter().flat_map(|survey| &survey.chains).filter(|(_, chain)| is_cluster_chain(chain)).count();
            let rules: usize = surveys.iter().map(|survey| survey.rules).sum();
            let is_usable = backend == default || program(IpFamily::V4, Some(backend), "-restore").is_installed();
            candidates.push(((is_usable, cluster_chains, rules, backend == default), backend, surveys));
        }
        let chosen = candidates.iter().max_by_key(|(rank, ..)| *rank).map_or(default, |(_, backend, _)| *backend);
        tracing::info!(backend = %chosen, "chose the iptables back end");
        for (_, other, surveys) in candidates.iter().filter(|(_, backend, _)| *backend != chosen) {
            for (family, _) in IpFamily::ALL.into_iter().zip(surveys).filter(|(_, survey)| survey.drops_forwarded) {
                tracing::warn!(
                    backend = %chosen, %other, %family,
                    "the FORWARD chain of the other iptables back end has the policy DROP, which applies to pods too; \
                     accept the pod network there, or move those rules to this back end"
                );
            }
        }
        Ok(chosen)
    }

    async fn host_default() -> Result<Self> {
        let version = program(IpFamily::V4, None, "").run("find the iptables back end", &["--version"], None).await?;
        Ok(if version.contains("nf_tables") { Self::Nft } else { Self::Legacy })
    }

    /// Empty where the kernel or the programs are missing. Loads no table.
    pub(super) async fn survey(self, family: IpFamily) -> Survey {
        if self == Self::Nft {
            let mut chains = nftables::chains(family).await.unwrap_or_default();
            chains.retain(|chain| chain.table.is_some());
            return Survey {
                rules: chains.iter().map(|chain| chain.uses + usize::from(chain.drops_by_default)).sum(),
                drops_forwarded: chains.iter().any(|chain| chain.name == "FORWARD" && chain.drops_by_default),
                chains: chains.into_iter().filter_map(|chain| Some((chain.table?, chain.name))).collect(),
            };
        }
        let tables = format!("/proc/thread-self/net/{}_tables_names", if family == IpFamily::V4 { "ip" } else { "ip6" });
        let mut listing = Listing::default();
        if std::fs::read(tables).is_ok_and(|names| !names.is_empty()) {
            listing.parse(None, &Tools::new(self, family).await.save().await.unwrap_or_default());
        }
        Survey {
            rules: listing
                .rules
                .chains()
                .map(|(table, name, rules)| rules.len() + usize::from(listing.drops_by_default(table, name)))
                .sum(),
            drops_forwarded: listing.drops_by_default(Table::Filter, "FORWARD"),
            chains: listing.rules.chains().map(|(table, name, _)| (table, name.to_owned())).collect(),
        }
    }
}

fn program(family: IpFamily, backend: Option<Backend>, suffix: &str) -> Program {
    let stem = if family == IpFamily::V4 { "iptables" } else { "ip6tables" };
    let backend = backend.map(|backend| format!("-{backend}")).unwrap_or_default();
    Program { name: format!("{stem}{backend}{suffix}"), package: "iptables" }
}

/// The programs of one back end and family.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tools {
    pub(super) backend: Backend,
    pub(super) family: IpFamily,
    /// A host with only one back end may have its programs only under the plain names.
    has_plain_names: bool,
}

impl Tools {
    pub(super) async fn new(backend: Backend, family: IpFamily) -> Self {
        let has_plain_names =
            !program(family, Some(backend), "-restore").is_installed() && Backend::host_default().await.is_ok_and(|host| host == backend);
        Self { backend, family, has_plain_names }
    }

    fn program(&self, suffix: &str) -> Program {
        program(self.family, (!self.has_plain_names).then_some(self.backend), suffix)
    }

    /// All tables that are loaded.
    pub(super) async fn save(&self) -> Result<String> {
        self.program("-save").run("read iptables rules", &[], None).await
    }

    /// Some chains of a table, which must exist.
    pub(super) async fn list(&self, table: Table, chains: &[&str]) -> Result<String> {
        self.restore("read iptables rules", &format!("*{table}\n-S {}\nCOMMIT\n", chains.join("\n-S "))).await
    }

    pub(super) async fn list_with_counters(&self, table: Table, chain: &str) -> Result<String> {
        self.program("").run("read iptables counters", &["-w", LOCK_WAIT_SECONDS, "-t", table.as_str(), "-S", chain, "-v"], None).await
    }

    /// Applies transactions in order, and stops at the first that fails.
    pub(super) async fn write(&self, transactions: &[Transaction]) -> Result<()> {
        let is_large = |transaction: &Transaction| self.backend == Backend::Nft && transaction.size() > LARGE_TRANSACTION_CHAINS;
        for batch in transactions.chunk_by(|first, second| !is_large(first) && !is_large(second)) {
            let script = |list_first| {
                let mut script = String::new();
                batch.iter().for_each(|transaction| transaction.render(list_first, &mut script));
                script
            };
            // A table cannot be listed if it has a rule that only `nft` can print.
            if !batch.iter().any(is_large) || self.restore("write iptables rules", &script(true)).await.is_err() {
                self.restore("write iptables rules", &script(false)).await?;
            }
        }
        Ok(())
    }

    async fn restore(&self, operation: &'static str, script: &str) -> Result<String> {
        let mut result = self.program("-restore").run(operation, &["--noflush", "-w", LOCK_WAIT_SECONDS], Some(script)).await;
        if let Err(Error::Program { cause, .. }) = &mut result
            && let Some(line) = failed_line(cause, script)
        {
            *cause = format!("{cause} (the line is `{line}`)");
        }
        result
    }
}

/// The line of `script` that an error of `iptables-restore` refers to by its number.
fn failed_line<'a>(error: &str, script: &'a str) -> Option<&'a str> {
    let (_, rest) = error.split_once("line")?;
    let number: usize = rest.trim_start_matches([':', ' ']).split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()?;
    script.lines().nth(number.checked_sub(1)?).filter(|line| *line != "COMMIT")
}
