//! `tricorn certs rotate-keys`.

use std::time::Duration;

use anyhow::{Result, bail};
use clap::Subcommand;
use tokio::time::{Instant, sleep};
use tricorn_cluster::protocol::{FinishRotationRequest, RotationPhase, RotationScope, RotationStatus, StartRotationRequest};
use tricorn_meta::Timestamp;

use crate::admin::{AdminClient, KubeconfigArgs};

/// How long `start` follows the rotation. Running workers need about ten seconds.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Replace the cluster's certificate authorities and service account key while it runs
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn certs rotate-keys start     new keys sign, and the old ones still work\n  tricorn certs rotate-keys status\n  tricorn certs rotate-keys finish    the old keys stop working"
)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
    #[command(flatten)]
    cluster: KubeconfigArgs,
}

#[derive(Subcommand)]
enum Action {
    /// Change servers, workers and pods to new keys, and keep trusting the old ones
    ///
    /// Every server must be running. The cluster goes on by itself if this command is interrupted. A rotation cannot be undone.
    Start {
        /// The keys to replace
        #[arg(long, value_enum, value_name = "KEYS", default_value = "all")]
        keys: RotationScope,
    },
    /// Show the phase, and the servers and workers that it waits for
    Status,
    /// Drop the old keys, and with them all kubeconfigs and tokens from before the start
    Finish {
        /// Also if some workers still use the old keys. They must then join again
        #[arg(long)]
        force: bool,
    },
}

impl Args {
    /// Runs the subcommand.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        let admin = self.cluster.admin().await?;
        let status: RotationStatus = match self.action {
            Action::Start { keys } => follow(&admin, admin.post("/rotation", &StartRotationRequest { scope: keys }).await?).await,
            Action::Status => admin.get("/rotation").await?,
            Action::Finish { force } => admin.post("/rotation/finish", &FinishRotationRequest { force }).await?,
        };
        println!("{}", describe(&status).join("\n"));
        if !matches!(self.action, Action::Status) && !status.lagging_servers.is_empty() {
            bail!("not all servers have followed yet: the cluster keeps trying, see `tricorn certs rotate-keys status`");
        }
        Ok(())
    }
}

/// Returns the status once only `finish` is left, or the last one after [`START_TIMEOUT`].
async fn follow(admin: &AdminClient, mut status: RotationStatus) -> RotationStatus {
    let deadline = Instant::now() + START_TIMEOUT;
    while !has_converged(&status) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        // The rotation outlasts the failure of a server.
        if let Ok(Ok(latest)) = tokio::time::timeout_at(deadline, admin.get("/rotation")).await {
            status = latest;
        }
    }
    status
}

fn has_converged(status: &RotationStatus) -> bool {
    let is_late = status.rotation.as_ref().is_none_or(|rotation| rotation.phase >= RotationPhase::Renew);
    is_late && status.lagging_servers.is_empty() && status.lagging_workers.is_empty()
}

/// The lines that show a status and say what to do next.
fn describe(status: &RotationStatus) -> Vec<String> {
    let Some(rotation) = &status.rotation else { return vec!["The cluster's keys have never been rotated.".to_owned()] };
    let phase = match rotation.phase {
        RotationPhase::Trust => "Phase 1 of 4: the servers receive the new keys.",
        RotationPhase::Sign => "Phase 2 of 4: the servers begin to sign with the new keys.",
        RotationPhase::Renew => "Phase 3 of 4: the new keys sign, and the old ones still work.",
        RotationPhase::Finished => "Phase 4 of 4: the old keys are dropped.",
    };
    let mut lines =
        vec![format!("Rotation of {}, started {}", rotation.scope.describe(), Timestamp::from_seconds(rotation.id)), phase.into()];
    for (kind, names) in [("servers", &status.lagging_servers), ("workers", &status.lagging_workers)] {
        lines.extend((!names.is_empty()).then(|| format!("Waiting for these {kind}: {}", names.join(", "))));
    }
    let (authorities, tokens) = (rotation.scope.has_authorities(), rotation.scope.has_service_account_key());
    let (is_renewing, is_finished) = (rotation.phase == RotationPhase::Renew, !rotation.is_in_progress());
    let advice = [
        (is_renewing && has_converged(status), "All servers and workers use the new keys."),
        (is_renewing, "What is left to do:"),
        (is_renewing && authorities, "- Copy the kubeconfig from a server's data directory again, and issue new ones to users."),
        (
            is_renewing && tokens,
            "- Replace service account tokens that are used outside the cluster. Give pods two minutes to read theirs.",
        ),
        (is_renewing, "- Run `tricorn certs rotate-keys finish`."),
        (
            is_finished && authorities,
            "Kubeconfigs from before the rotation are refused. Join tokens were deleted: use `tricorn token create`.",
        ),
        (is_finished && tokens, "Service account tokens from before the rotation are refused."),
    ];
    lines.extend(advice.into_iter().filter(|(applies, _)| *applies).map(|(_, line)| line.to_owned()));
    lines
}
