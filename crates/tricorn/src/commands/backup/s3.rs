//! The flags that say how to reach S3. The server, `tricorn backup` and `tricorn restore` share them, and so their configuration keys.

use std::path::PathBuf;

use tricorn_cluster::backup::S3Config;

#[derive(clap::Args)]
#[group(id = "backup_s3_access")]
pub struct Flags {
    /// URL of the S3 service [default: Amazon's, for the region]
    #[arg(long, env = "TRICORN_BACKUP_S3_ENDPOINT", value_name = "URL")]
    backup_s3_endpoint: Option<String>,
    /// Region of the bucket
    #[arg(long, env = "TRICORN_BACKUP_S3_REGION", value_name = "REGION", default_value = "us-east-1")]
    backup_s3_region: String,
    /// File with aws_access_key_id and aws_secret_access_key [default: the variables AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY]
    #[arg(long, env = "TRICORN_BACKUP_S3_CREDENTIALS_FILE", value_name = "FILE")]
    backup_s3_credentials_file: Option<PathBuf>,
    /// Certificates to trust for the S3 service [default: those of the host]
    #[arg(long, env = "TRICORN_BACKUP_S3_CA_FILE", value_name = "FILE")]
    backup_s3_ca_file: Option<PathBuf>,
    /// Whether URLs have the bucket in the path instead of the host name [default: true with --backup-s3-endpoint]
    #[arg(long, env = "TRICORN_BACKUP_S3_PATH_STYLE", value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    backup_s3_path_style: Option<bool>,
}

impl Flags {
    /// The settings.
    pub fn config(&self) -> S3Config {
        S3Config {
            endpoint: self.backup_s3_endpoint.clone(),
            region: self.backup_s3_region.clone(),
            ca_file: self.backup_s3_ca_file.clone(),
            path_style: self.backup_s3_path_style,
            credentials_file: self.backup_s3_credentials_file.clone(),
        }
    }
}
