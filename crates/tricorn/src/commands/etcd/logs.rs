//! What `tricorn etcd` logs, and where.

use anyhow::Result;
use serde::Deserialize;
use tricorn_apiserver::Rotation;

use crate::logging::{self, Logging};

/// Mebibytes of a full file, unless more than 0 is said.
const USUAL_SIZE: u32 = 100;

/// The flags.
#[derive(clap::Args)]
pub struct LogArgs {
    /// What is logged: debug, info, warn, error
    #[arg(long, env = "ETCD_LOG_LEVEL", ignore_case = true, value_parser = ["debug", "info", "warn", "error", "panic", "fatal"])]
    log_level: Option<String>,
    /// How it is logged: `json`, or `console` for people [default: console, unlike etcd]
    #[arg(long, env = "ETCD_LOG_FORMAT", value_parser = ["json", "console"])]
    log_format: Option<String>,
    /// Where to: stderr, stdout, or files [default: stderr]
    #[arg(long, env = "ETCD_LOG_OUTPUTS", value_delimiter = ',')]
    log_outputs: Vec<String>,
    /// Put those files aside when they are full
    #[arg(long, env = "ETCD_ENABLE_LOG_ROTATION")]
    enable_log_rotation: bool,
    /// At how many MiB, and for how many days and how many of them are kept; 0 keeps all
    #[arg(long, env = "ETCD_LOG_ROTATION_CONFIG_JSON", default_value = r#"{"maxsize":100,"maxage":0,"maxbackups":0}"#)]
    log_rotation_config_json: String,
}

#[derive(Deserialize)]
struct RotationConfig {
    maxsize: Option<i32>,
    maxage: Option<i32>,
    maxbackups: Option<i32>,
    localtime: Option<bool>,
    compress: Option<bool>,
}

impl RotationConfig {
    fn rotation(&self) -> Rotation {
        let [size, age, backups] = [self.maxsize, self.maxage, self.maxbackups].map(|number| number.unwrap_or(0).max(0).cast_unsigned());
        Rotation::new(if size == 0 { USUAL_SIZE } else { size }, backups as usize, age)
    }
}

impl LogArgs {
    /// Logs from now on.
    pub fn start(&self) -> Result<()> {
        // What etcd calls panic and fatal are its worst errors.
        let level = self.log_level.as_deref().map(str::to_lowercase);
        let level = level.as_deref().map(|level| if matches!(level, "panic" | "fatal") { "error" } else { level });
        // Go reads keys in any case.
        let config =
            self.enable_log_rotation.then(|| serde_json::from_str::<RotationConfig>(&self.log_rotation_config_json.to_lowercase()));
        let config = config.transpose().map_err(|error| anyhow::anyhow!("--log-rotation-config-json: {error}"))?;
        let rotation = config.as_ref().map(RotationConfig::rotation);
        logging::start_as(&Logging { level, format: self.log_format.as_deref(), outputs: &self.log_outputs, rotation })?;
        if config.is_some_and(|config| [config.compress, config.localtime].contains(&Some(true))) {
            tracing::warn!(
                "--log-rotation-config-json: compress and localtime are passed over: files stay as they are, and are named in UTC"
            );
        }
        Ok(())
    }
}
