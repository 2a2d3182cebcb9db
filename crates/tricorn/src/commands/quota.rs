//! `tricorn quota`.

use anyhow::Result;

use crate::admin::Place;

/// How many bytes the store may take on each member: shown, or changed while the cluster runs.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn quota                   what it is, and what is used\n  tricorn quota 8589934592        8 GiB from now on; alarms about space are taken back\n  tricorn quota 0                 no bound\n  tricorn quota --endpoints http://127.0.0.1:2379"
)]
pub struct Args {
    /// The new quota in bytes; 0 for no bound
    bytes: Option<u64>,
    /// Print as JSON
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    place: Place,
}

impl Args {
    /// Asks the cluster.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        let now = self.place.admin().await?.quota(self.bytes).await?;
        match self.output {
            Some(_) => println!("{}", serde_json::to_string(&now)?),
            None if now.bytes == 0 => println!("{} bytes used, no bound", now.used),
            None => println!("{} of {} bytes used", now.used, now.bytes),
        }
        for alarm in now.alarms {
            eprintln!("alarm: {alarm}");
        }
        Ok(())
    }
}
