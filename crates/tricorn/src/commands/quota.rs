//! `tricorn quota`.

use anyhow::Result;

use crate::admin::StoreTarget;
use crate::units;

/// Show or change the store's size limit on a running cluster
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn quota                   show the quota and the usage\n  tricorn quota 8Gi               set it to 8 GiB, and clear NOSPACE alarms\n  tricorn quota 0                 remove the limit\n  tricorn quota --endpoints http://127.0.0.1:2379"
)]
pub struct Args {
    /// The new quota of each member in bytes, or with a unit such as 8Gi; 0 for no limit
    #[arg(value_name = "SIZE", value_parser = units::bytes::<u64>(..))]
    bytes: Option<u64>,
    /// Print as JSON
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
    #[command(flatten)]
    target: StoreTarget,
}

impl Args {
    /// Sets the quota if one is given, and prints it.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        let quota = self.target.admin().await?.quota(self.bytes).await?;
        match self.output {
            Some(_) => println!("{}", serde_json::to_string(&quota)?),
            None if quota.bytes == 0 => println!("{} bytes used, no limit", quota.used),
            None => println!("{} of {} bytes used", quota.used, quota.bytes),
        }
        for alarm in quota.alarms {
            eprintln!("alarm: {alarm}");
        }
        Ok(())
    }
}
