//! `tricorn member`.

use anyhow::Result;
use clap::Subcommand;

use super::table::columns;
use crate::admin::Place;
use crate::protocol::MemberInfo;

/// The members of the store's Raft group: the servers, or with --endpoints those of `tricorn etcd`.
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn member list\n  tricorn member move-leader s2\n  tricorn member remove s3       (a dead one; then join its replacement)\n  tricorn member add d --peer-urls http://10.0.0.4:2380 --endpoints http://10.0.0.1:2379"
)]
pub struct Args {
    #[command(flatten)]
    place: Place,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// List the members
    List {
        /// Print as JSON
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
    },
    /// Add a member of `tricorn etcd`, and print the variables that it is started with; servers add themselves when they join
    Add {
        /// The member's name
        name: String,
        /// Where the others will reach it
        #[arg(long, value_delimiter = ',')]
        peer_urls: Vec<String>,
        /// It does not vote until it is promoted; without this, it does once it has caught up
        #[arg(long)]
        learner: bool,
    },
    /// Tell the others where a member is from now on
    Update {
        /// The member's name or id
        member: String,
        /// Where they reach it
        #[arg(long, value_delimiter = ',', required = true)]
        peer_urls: Vec<String>,
    },
    /// Let a learner that has caught up vote; one that joins does so by itself
    Promote {
        /// The member's name or id
        member: String,
    },
    /// Remove a member; refused when too few of the others can be reached
    Remove {
        /// The member's name or id
        member: String,
    },
    /// Hand leadership to a member
    MoveLeader {
        /// The member's name or id
        member: String,
    },
}

impl Args {
    /// Asks the cluster.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        let admin = self.place.admin().await?;
        match self.verb {
            Verb::List { output } => {
                let members = admin.members().await?;
                match output {
                    Some(_) => println!("{}", serde_json::to_string(&members)?),
                    None => print!("{}", table(&members)),
                }
            }
            Verb::Add { name, peer_urls, learner } => {
                print!("{}", variables(&name, &peer_urls, &admin.add(&name, &peer_urls, learner).await?));
                eprintln!("{name} added: start it with these variables and an empty data directory");
            }
            Verb::Update { member, peer_urls } => {
                admin.update(&member, &peer_urls).await?;
                eprintln!("{member} is looked for at {} now", peer_urls.join(","));
            }
            Verb::Promote { member } => {
                admin.promote(&member).await?;
                eprintln!("{member} votes now");
            }
            Verb::Remove { member } => {
                admin.remove(&member).await?;
                eprintln!("{member} removed");
            }
            Verb::MoveLeader { member } => {
                admin.move_leader(&member).await?;
                eprintln!("{member} leads now");
            }
        }
        Ok(())
    }
}

/// What the new member `name` is started with, as etcdctl prints it.
fn variables(name: &str, peer_urls: &[String], members: &[MemberInfo]) -> String {
    let entries = |one: &MemberInfo| Vec::from_iter(one.peer_urls.iter().map(|url| format!("{}={url}", one.label())));
    let (cluster, own) = (members.iter().flat_map(entries).collect::<Vec<_>>().join(","), peer_urls.join(","));
    format!(
        "ETCD_NAME=\"{name}\"\nETCD_INITIAL_CLUSTER=\"{cluster}\"\nETCD_INITIAL_ADVERTISE_PEER_URLS=\"{own}\"\nETCD_INITIAL_CLUSTER_STATE=\"existing\"\n"
    )
}

fn table(members: &[MemberInfo]) -> String {
    let mut rows = vec![["NAME", "ID", "ROLE", "PEERS", "CLIENTS"].map(str::to_owned)];
    rows.extend(members.iter().map(|member| {
        let role = match (member.leader, member.learner) {
            (true, _) => "leader",
            (_, true) => "learner",
            _ => "voter",
        };
        [member.name.clone(), member.id.clone(), role.to_owned(), member.peer_urls.join(","), member.client_urls.join(",")]
    }));
    columns(&rows)
}
