//! `tricorn token`.

use anyhow::Result;
use clap::Subcommand;
use http::Method;
use tricorn_cluster::protocol::{CreateTokenRequest, CreateTokenResponse, TokenInfo};

use super::table::columns;
use crate::admin::KubeconfigArgs;
use crate::units;

/// Manage the tokens with which servers and workers join the cluster
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn token create                              for a worker, valid for a day\n  tricorn token create --role server --ttl 15m\n  tricorn token list\n  tricorn token delete 1f3a5c7e9b"
)]
pub struct Args {
    #[command(flatten)]
    cluster: KubeconfigArgs,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Create a token and print it
    Create {
        /// The role in which its holder may join
        #[arg(long, default_value = "agent", value_parser = ["agent", "server"])]
        role: String,
        /// Lifetime, such as 30m, 24h or 7d; 0 for no expiry
        #[arg(long, value_name = "TIME", default_value = "24h", value_parser = units::seconds::<i64>(..))]
        ttl: i64,
        /// A note about its purpose
        #[arg(long, default_value = "")]
        description: String,
        /// Print as JSON
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
    },
    /// List the tokens, without their secrets
    List {
        /// Print as JSON
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
    },
    /// Delete tokens
    Delete {
        /// Token ids
        #[arg(required = true)]
        ids: Vec<String>,
    },
}

impl Args {
    /// Runs the subcommand.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        let admin = self.cluster.admin().await?;
        match self.action {
            Action::Create { role, ttl, description, output } => {
                let request = CreateTokenRequest { role, description, ttl_seconds: (ttl > 0).then_some(ttl) };
                let created: CreateTokenResponse = admin.post("/tokens", &request).await?;
                match output {
                    Some(_) => println!("{}", serde_json::to_string(&created)?),
                    None => println!("{}", created.token),
                }
            }
            Action::List { output } => {
                let tokens: Vec<TokenInfo> = admin.get("/tokens").await?;
                match output {
                    Some(_) => println!("{}", serde_json::to_string(&tokens)?),
                    None => print!("{}", table(&tokens, jiff::Timestamp::now().as_second())),
                }
            }
            Action::Delete { ids } => {
                for id in ids {
                    admin.send_empty(Method::DELETE, &format!("/tokens/{id}")).await?;
                    eprintln!("token {id} deleted");
                }
            }
        }
        Ok(())
    }
}

fn table(tokens: &[TokenInfo], now: i64) -> String {
    let mut rows = vec![["ID", "ROLE", "CREATED", "EXPIRES", "DESCRIPTION"].map(str::to_owned)];
    rows.extend(tokens.iter().map(|token| {
        let expires = token.expires.map_or("never".to_owned(), |end| if end > now { format_time(end) } else { "expired".to_owned() });
        [token.id.clone(), token.role.clone(), format_time(token.created), expires, token.description.clone()]
    }));
    columns(&rows)
}

/// Formats Unix seconds as RFC 3339.
fn format_time(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds).map_or_else(|_| seconds.to_string(), |time| time.to_string())
}
