//! The flags that `tricorn server` shares with kube-apiserver.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use tricorn_apiserver::{
    AdmissionManifests, AllowedOrigin, ApiServerConfig, Audit, AuditLog, AuditMode, AuditWebhook, PluginSelection, Rotation, RuntimeConfig,
};

use crate::server::{ApiSettings, EncryptionFile};
use crate::units;

/// kube-apiserver's limit. A higher value would keep clients busy reconnecting.
const MAX_GOAWAY_CHANCE: f64 = 0.02;

#[derive(clap::Args)]
#[command(next_help_heading = "API server options")]
pub struct Flags {
    /// EncryptionConfiguration file: which resources are encrypted at rest, and with which keys. Must be the same on all servers; changes
    /// take effect within seconds [default: Secrets are encrypted with pki/secrets.key, if the cluster has that key]
    #[arg(long, env = "TRICORN_ENCRYPTION_PROVIDER_CONFIG", value_name = "FILE")]
    encryption_provider_config: Option<PathBuf>,
    /// Audit Policy file: which requests are logged, and in how much detail
    #[arg(long, env = "TRICORN_AUDIT_POLICY_FILE", value_name = "FILE")]
    audit_policy_file: Option<PathBuf>,
    /// File to write audit events to; - for standard output
    #[arg(long, env = "TRICORN_AUDIT_LOG_PATH", value_name = "FILE")]
    audit_log_path: Option<PathBuf>,
    /// How to write the audit log: batch, blocking, or blocking-strict, which fails a request that cannot be logged
    #[arg(long, env = "TRICORN_AUDIT_LOG_MODE", value_name = "MODE", default_value = "blocking")]
    audit_log_mode: AuditMode,
    /// Size in MiB at which the audit log is rotated; 0 disables rotation
    #[arg(long, env = "TRICORN_AUDIT_LOG_MAXSIZE", value_name = "MIB", default_value_t = 100, value_parser = units::mebibytes::<u32>(..))]
    audit_log_maxsize: u32,
    /// Number of rotated audit logs to keep; 0 keeps all
    #[arg(long, env = "TRICORN_AUDIT_LOG_MAXBACKUP", value_name = "FILES", default_value_t = 100)]
    audit_log_maxbackup: usize,
    /// Days to keep rotated audit logs; 0 for no limit
    #[arg(long, env = "TRICORN_AUDIT_LOG_MAXAGE", value_name = "DAYS", default_value_t = 366)]
    audit_log_maxage: u32,
    /// Kubeconfig of a webhook to send audit events to
    #[arg(long, env = "TRICORN_AUDIT_WEBHOOK_CONFIG_FILE", value_name = "FILE")]
    audit_webhook_config_file: Option<PathBuf>,
    /// How to send audit events to the webhook: batch, blocking or blocking-strict
    #[arg(long, env = "TRICORN_AUDIT_WEBHOOK_MODE", value_name = "MODE", default_value = "batch")]
    audit_webhook_mode: AuditMode,
    /// Delay before the first retry of a failed audit webhook request
    #[arg(long, env = "TRICORN_AUDIT_WEBHOOK_INITIAL_BACKOFF", value_name = "TIME", default_value = "10s", value_parser = units::duration)]
    audit_webhook_initial_backoff: Duration,
    /// Enable API Priority and Fairness, which divides the sum of the two in-flight limits among priority levels. If false, requests above
    /// a limit are rejected
    #[arg(long, env = "TRICORN_ENABLE_PRIORITY_AND_FAIRNESS", default_value_t = true, action = clap::ArgAction::Set)]
    enable_priority_and_fairness: bool,
    /// Maximum number of non-mutating requests in flight
    #[arg(long, env = "TRICORN_MAX_REQUESTS_INFLIGHT", value_name = "N", default_value_t = ApiServerConfig::READING_REQUESTS, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    max_requests_inflight: u32,
    /// Maximum number of mutating requests in flight
    #[arg(long, env = "TRICORN_MAX_MUTATING_REQUESTS_INFLIGHT", value_name = "N", default_value_t = ApiServerConfig::MUTATING_REQUESTS, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    max_mutating_requests_inflight: u32,
    /// Regular expressions for the origins that CORS allows, such as '//example\.com(:|$)'
    #[arg(long, env = "TRICORN_CORS_ALLOWED_ORIGINS", value_name = "EXPRESSION", value_delimiter = ',')]
    cors_allowed_origins: Vec<AllowedOrigin>,
    /// Probability, up to 0.02, that an HTTP/2 request gets a GOAWAY, so that clients reconnect and a load balancer can spread them
    #[arg(long, env = "TRICORN_GOAWAY_CHANCE", value_name = "CHANCE", default_value_t = 0.0, value_parser = probability)]
    goaway_chance: f64,
    /// Beta API versions to serve, such as certificates.k8s.io/v1beta1=true. Must be the same on all servers
    #[arg(long, env = "TRICORN_RUNTIME_CONFIG", value_name = "VERSION=BOOL,...")]
    runtime_config: Option<RuntimeConfig>,
    /// Admission plugins to run besides the default ones, such as AlwaysPullImages. Must be the same on all servers
    #[arg(long, env = "TRICORN_ENABLE_ADMISSION_PLUGINS", value_name = "PLUGIN", value_delimiter = ',')]
    enable_admission_plugins: Vec<String>,
    /// Default admission plugins not to run. Must be the same on all servers
    #[arg(long, env = "TRICORN_DISABLE_ADMISSION_PLUGINS", value_name = "PLUGIN", value_delimiter = ',')]
    disable_admission_plugins: Vec<String>,
    /// AdmissionConfiguration file that names directories of webhook and policy manifests. Must be the same on all servers; changes to the
    /// manifests take effect within seconds
    #[arg(long, env = "TRICORN_ADMISSION_CONTROL_CONFIG_FILE", value_name = "FILE")]
    admission_control_config_file: Option<PathBuf>,
    #[command(flatten)]
    tokens: super::tokens::Flags,
    #[command(flatten)]
    auth: super::auth::AuthFlags,
}

fn probability(text: &str) -> Result<f64, String> {
    let chance = text.parse().ok().filter(|chance| (0.0..=MAX_GOAWAY_CHANCE).contains(chance));
    chance.ok_or_else(|| format!("expected a number from 0 to {MAX_GOAWAY_CHANCE}, such as 0.001"))
}

impl Flags {
    /// Reads the files that the flags name, so that an invalid one is refused before anything is created.
    pub async fn settings(self) -> Result<ApiSettings> {
        let admission_plugins =
            PluginSelection::new(self.enable_admission_plugins, self.disable_admission_plugins).map_err(anyhow::Error::msg)?;
        let admission_manifests = match &self.admission_control_config_file {
            Some(path) => AdmissionManifests::load(path, &admission_plugins).await.map_err(anyhow::Error::msg)?,
            None => Arc::default(),
        };
        let (authentication, authorizers) = self.auth.load().await?;
        let log = self.audit_log_path.map(|path| AuditLog {
            path,
            mode: self.audit_log_mode,
            rotation: Rotation::new(self.audit_log_maxsize, self.audit_log_maxbackup, self.audit_log_maxage),
        });
        let (mode, initial_backoff) = (self.audit_webhook_mode, self.audit_webhook_initial_backoff);
        let webhook = self.audit_webhook_config_file.map(|config_file| AuditWebhook { config_file, mode, initial_backoff });
        let audit = match (self.audit_policy_file, log.is_some() || webhook.is_some()) {
            (None, false) => None,
            (None, true) => bail!("no request would be audited: give --audit-policy-file"),
            (Some(_), false) => bail!("audit events would go nowhere: give --audit-log-path or --audit-webhook-config-file"),
            (Some(policy), true) => Some(Audit::start(&policy, log, webhook).await.map_err(anyhow::Error::msg)?),
        };
        Ok(ApiSettings {
            encryption: EncryptionFile::read(self.encryption_provider_config).await?,
            admission_plugins,
            admission_manifests,
            audit,
            authentication,
            authorizers,
            tokens: self.tokens.options(),
            priority_and_fairness: self.enable_priority_and_fairness,
            max_reading_requests: usize::try_from(self.max_requests_inflight)?,
            max_mutating_requests: usize::try_from(self.max_mutating_requests_inflight)?,
            cors_allowed_origins: self.cors_allowed_origins,
            goaway_chance: self.goaway_chance,
            runtime_config: self.runtime_config.unwrap_or_default(),
        })
    }
}
