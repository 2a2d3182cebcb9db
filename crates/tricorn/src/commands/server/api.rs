//! The flags that `tricorn server` has in common with kube-apiserver, under its names.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, bail};
use tricorn_apiserver::{AllowedOrigin, ApiServerConfig, Audit, AuditLog, AuditMode, AuditWebhook, Rotation, RuntimeConfig};
use tricorn_meta::time::parse_duration;

use crate::server::{ApiSettings, EncryptionFile};

/// More would only keep clients busy with connecting.
const MOST_GOAWAY_CHANCE: f64 = 0.02;

#[derive(clap::Args)]
#[command(next_help_heading = "The API server")]
pub struct Flags {
    /// An EncryptionConfiguration: which resources are stored encrypted, and with which keys. Every server needs the same; changes of the file
    /// take effect within seconds
    #[arg(long, env = "TRICORN_ENCRYPTION_PROVIDER_CONFIG", value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
    /// An audit Policy: which requests are written down, and how much of them
    #[arg(long, env = "TRICORN_AUDIT_POLICY_FILE", value_name = "FILE")]
    audit_policy_file: Option<PathBuf>,
    /// The file that audit events are written to; - is standard output
    #[arg(long, env = "TRICORN_AUDIT_LOG_PATH", value_name = "FILE")]
    audit_log_path: Option<PathBuf>,
    /// Whether requests wait for that file: batch, blocking, or blocking-strict, which refuses what cannot be written down
    #[arg(long, env = "TRICORN_AUDIT_LOG_MODE", value_name = "MODE", default_value = "blocking")]
    audit_log_mode: AuditMode,
    /// Mebibytes at which the file is put aside; 0 for never
    #[arg(long, env = "TRICORN_AUDIT_LOG_MAXSIZE", value_name = "MIB", default_value_t = 100)]
    audit_log_maxsize: u32,
    /// How many files that were put aside are kept; 0 for all
    #[arg(long, env = "TRICORN_AUDIT_LOG_MAXBACKUP", value_name = "FILES", default_value_t = 100)]
    audit_log_maxbackup: usize,
    /// For how many days they are; 0 for ever
    #[arg(long, env = "TRICORN_AUDIT_LOG_MAXAGE", value_name = "DAYS", default_value_t = 366)]
    audit_log_maxage: u32,
    /// A kubeconfig whose server audit events are posted to
    #[arg(long, env = "TRICORN_AUDIT_WEBHOOK_CONFIG_FILE", value_name = "FILE")]
    audit_webhook_config_file: Option<PathBuf>,
    /// Whether requests wait for that: batch, blocking or blocking-strict
    #[arg(long, env = "TRICORN_AUDIT_WEBHOOK_MODE", value_name = "MODE", default_value = "batch")]
    audit_webhook_mode: AuditMode,
    /// The pause before events are posted a second time
    #[arg(long, env = "TRICORN_AUDIT_WEBHOOK_INITIAL_BACKOFF", value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    audit_webhook_initial_backoff: Duration,
    /// Divide the sum of the next two among priority levels, as FlowSchemas say. If false, who finds its limit reached is turned away
    #[arg(long, env = "TRICORN_ENABLE_PRIORITY_AND_FAIRNESS", default_value_t = true, action = clap::ArgAction::Set)]
    enable_priority_and_fairness: bool,
    /// Requests that read, at once
    #[arg(long, env = "TRICORN_MAX_REQUESTS_INFLIGHT", value_name = "N", default_value_t = ApiServerConfig::READING_REQUESTS, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    max_requests_inflight: u32,
    /// Requests that write, at once
    #[arg(long, env = "TRICORN_MAX_MUTATING_REQUESTS_INFLIGHT", value_name = "N", default_value_t = ApiServerConfig::MUTATING_REQUESTS, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    max_mutating_requests_inflight: u32,
    /// Regular expressions for the origins whose pages may use the API from a browser, such as '//example\.com(:|$)'
    #[arg(long, env = "TRICORN_CORS_ALLOWED_ORIGINS", value_name = "EXPRESSION", value_delimiter = ',')]
    cors_allowed_origins: Vec<AllowedOrigin>,
    /// The chance, up to 0.02, that a request over HTTP/2 has its client connect anew, so that a load balancer can spread clients out
    #[arg(long, env = "TRICORN_GOAWAY_CHANCE", value_name = "CHANCE", default_value_t = 0.0, value_parser = chance)]
    goaway_chance: f64,
    /// Beta versions to serve: certificates.k8s.io/v1beta1=true for ClusterTrustBundles. Every server needs the same
    #[arg(long, env = "TRICORN_RUNTIME_CONFIG", value_name = "VERSION=BOOL,...")]
    runtime_config: Option<RuntimeConfig>,
}

fn chance(text: &str) -> Result<f64, String> {
    let chance = text.parse().ok().filter(|chance| (0.0..=MOST_GOAWAY_CHANCE).contains(chance));
    chance.ok_or_else(|| format!("want a number from 0 to {MOST_GOAWAY_CHANCE}, such as 0.001"))
}

impl Flags {
    /// Reads the files that they name, so that a wrong one is refused before anything is made.
    pub async fn settings(self) -> Result<ApiSettings> {
        let log = self.audit_log_path.map(|path| AuditLog {
            path,
            mode: self.audit_log_mode,
            rotation: Rotation::new(self.audit_log_maxsize, self.audit_log_maxbackup, self.audit_log_maxage),
        });
        let (mode, initial_backoff) = (self.audit_webhook_mode, self.audit_webhook_initial_backoff);
        let webhook = self.audit_webhook_config_file.map(|config_file| AuditWebhook { config_file, mode, initial_backoff });
        let audit = match (self.audit_policy_file, log.is_some() || webhook.is_some()) {
            (None, false) => None,
            (None, true) => bail!("nothing would be audited: give --audit-policy-file, which says what is"),
            (Some(_), false) => bail!("audit events would go nowhere: give --audit-log-path or --audit-webhook-config-file"),
            (Some(policy), true) => Some(Audit::start(&policy, log, webhook).await.map_err(anyhow::Error::msg)?),
        };
        Ok(ApiSettings {
            encryption: EncryptionFile::read(self.encryption_provider_config).await?,
            audit,
            priority_and_fairness: self.enable_priority_and_fairness,
            max_reading_requests: usize::try_from(self.max_requests_inflight)?,
            max_mutating_requests: usize::try_from(self.max_mutating_requests_inflight)?,
            cors_allowed_origins: self.cors_allowed_origins,
            goaway_chance: self.goaway_chance,
            runtime_config: self.runtime_config.unwrap_or_default(),
        })
    }
}
