//! `tricorn member`.

use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use tricorn_cluster::protocol::MemberInfo;
use tricorn_cluster::status::{MemberHealth, get_report};

use super::table::columns;
use crate::admin::StoreTarget;

/// Manage the store's Raft members: the servers, or with --endpoints the members of `tricorn etcd`
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn member list\n  tricorn member move-leader s2\n  tricorn member remove s3       remove a failed server before its replacement joins\n  tricorn member add d --peer-urls http://10.0.0.4:2380 --endpoints http://10.0.0.1:2379"
)]
pub struct Args {
    #[command(flatten)]
    target: StoreTarget,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// List the members, and whether the server that answers reaches each
    List {
        /// Print as JSON
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
    },
    /// Add a member to `tricorn etcd`, and print the variables to start it with. Servers add themselves when they join
    Add {
        /// The member's name
        name: String,
        /// URLs at which the other members will reach it
        #[arg(long, value_delimiter = ',')]
        peer_urls: Vec<String>,
        /// Keep it a non-voting learner until it is promoted. Otherwise it votes once it has caught up
        #[arg(long)]
        learner: bool,
    },
    /// Change a member's peer URLs
    Update {
        /// The member's name or id
        member: String,
        /// URLs at which the other members reach it
        #[arg(long, value_delimiter = ',', required = true)]
        peer_urls: Vec<String>,
    },
    /// Promote a learner that has caught up to a voter. Joining servers are promoted automatically
    Promote {
        /// The member's name or id
        member: String,
    },
    /// Remove a member. Refused if the remaining reachable members would have no quorum
    Remove {
        /// The member's name or id
        member: String,
    },
    /// Transfer leadership to a member
    MoveLeader {
        /// The member's name or id
        member: String,
    },
}

impl Args {
    /// Runs the subcommand.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        let admin = self.target.admin().await?;
        match self.action {
            Action::List { output } => {
                let report = match self.target.cluster() {
                    Some(cluster) => get_report(&cluster.admin().await?.client).await.context("list the members")?,
                    None => None,
                };
                let without_health = |member| MemberHealth { member, reachable: None };
                let (members, has_quorum) = match report {
                    Some(report) => (report.members, report.has_quorum),
                    None => (admin.members().await?.into_iter().map(without_health).collect(), true),
                };
                match output {
                    Some(_) => println!("{}", serde_json::to_string(&members)?),
                    None => print!("{}", table(&members)),
                }
                ensure!(has_quorum, "the server that answered has no quorum, so this list may be out of date: see `tricorn status`");
            }
            Action::Add { name, peer_urls, learner } => {
                print!("{}", variables(&name, &peer_urls, &admin.add(&name, &peer_urls, learner).await?));
                eprintln!("{name} added: start it with these variables and an empty data directory");
            }
            Action::Update { member, peer_urls } => {
                admin.update(&member, &peer_urls).await?;
                eprintln!("the peer URLs of {member} are now {}", peer_urls.join(","));
            }
            Action::Promote { member } => {
                admin.promote(&member).await?;
                eprintln!("{member} is now a voter");
            }
            Action::Remove { member } => {
                admin.remove(&member).await?;
                eprintln!("{member} removed");
            }
            Action::MoveLeader { member } => {
                admin.move_leader(&member).await?;
                eprintln!("{member} is now the leader");
            }
        }
        Ok(())
    }
}

/// The environment variables for the new member `name`, in etcdctl's format.
fn variables(name: &str, peer_urls: &[String], members: &[MemberInfo]) -> String {
    let entries = |member: &MemberInfo| Vec::from_iter(member.peer_urls.iter().map(|url| format!("{}={url}", member.label())));
    let (cluster, own) = (members.iter().flat_map(entries).collect::<Vec<_>>().join(","), peer_urls.join(","));
    format!(
        "ETCD_NAME=\"{name}\"\nETCD_INITIAL_CLUSTER=\"{cluster}\"\nETCD_INITIAL_ADVERTISE_PEER_URLS=\"{own}\"\nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n"
    )
}

fn table(members: &[MemberHealth]) -> String {
    let mut rows = vec![["NAME", "ID", "ROLE", "PEERS", "CLIENTS", "HEALTH"].map(str::to_owned)];
    rows.extend(members.iter().map(|MemberHealth { member, reachable }| {
        let role = match (member.leader, member.learner) {
            (true, _) => "leader",
            (_, true) => "learner",
            _ => "voter",
        };
        let health = reachable.map_or("unknown", |reachable| if reachable { "reachable" } else { "unreachable" });
        let (peers, clients) = (member.peer_urls.join(","), member.client_urls.join(","));
        [member.name.clone(), member.id.clone(), role.to_owned(), peers, clients, health.to_owned()]
    }));
    columns(&rows)
}
