//! etcd's logging flags.

use anyhow::Result;
use serde::Deserialize;
use tricorn_apiserver::Rotation;

use crate::logging::{self, LogConfig, LogFormat};

const DEFAULT_MAX_SIZE_MIB: u32 = 100;

#[derive(clap::Args)]
pub struct LogArgs {
    /// Minimum level to log
    #[arg(long, env = "ETCD_LOG_LEVEL", ignore_case = true, value_parser = ["debug", "info", "warn", "error", "panic", "fatal"])]
    log_level: Option<String>,
    /// Log format; etcd's `console` means text. TRICORN_LOG_FORMAT overrides it [default: text, unlike etcd]
    #[arg(long, env = "ETCD_LOG_FORMAT")]
    log_format: Option<LogFormat>,
    /// Where to log: stderr, stdout or file paths [default: stderr]
    #[arg(long, env = "ETCD_LOG_OUTPUTS", value_delimiter = ',')]
    log_outputs: Vec<String>,
    /// Rotate the log files of --log-outputs
    #[arg(long, env = "ETCD_ENABLE_LOG_ROTATION")]
    enable_log_rotation: bool,
    /// Rotation settings: the file size in MiB, and the age in days and number of old files to keep (0 keeps all)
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
        Rotation::new(if size == 0 { DEFAULT_MAX_SIZE_MIB } else { size }, backups as usize, age)
    }
}

impl LogArgs {
    /// Installs the global subscriber.
    pub fn start(&self) -> Result<()> {
        // etcd's panic and fatal have no level of their own here.
        let level = self.log_level.as_deref().map(str::to_lowercase);
        let level = level.as_deref().map(|level| if matches!(level, "panic" | "fatal") { "error" } else { level });
        // Go matches JSON keys case-insensitively.
        let config =
            self.enable_log_rotation.then(|| serde_json::from_str::<RotationConfig>(&self.log_rotation_config_json.to_lowercase()));
        let config = config.transpose().map_err(|error| anyhow::anyhow!("--log-rotation-config-json: {error}"))?;
        let rotation = config.as_ref().map(RotationConfig::rotation);
        let format = LogFormat::from_environment()?.or(self.log_format).unwrap_or_default();
        logging::start(&LogConfig { level, format, outputs: &self.log_outputs, rotation })?;
        if config.is_some_and(|config| [config.compress, config.localtime].contains(&Some(true))) {
            tracing::warn!(
                "--log-rotation-config-json: compress and localtime are ignored; rotated files are uncompressed and named in UTC"
            );
        }
        Ok(())
    }
}
