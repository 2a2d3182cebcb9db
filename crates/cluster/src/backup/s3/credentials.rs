//! S3 credentials, from a file or the environment. No metadata service is ever asked.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use rusty_s3::Credentials;

/// The credentials in `file`, or else in the `AWS_*` variables.
pub(super) fn load(file: Option<&Path>) -> Result<Credentials> {
    let Some(path) = file else {
        return Credentials::from_env()
            .context("no S3 credentials: set --backup-s3-credentials-file, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY");
    };
    let read = || parse(&crate::text_file::read(path)?);
    read().with_context(|| format!("read the S3 credentials {}", path.display()))
}

/// Reads the profile `default` of AWS's credentials file, or a file of environment variables.
fn parse(text: &str) -> Result<Credentials> {
    let (mut values, mut is_default) = (BTreeMap::new(), true);
    for line in text.lines().map(str::trim) {
        if line.starts_with('[') {
            is_default = line == "[default]";
        } else if is_default && let Some((key, value)) = line.trim_start_matches("export ").split_once('=') {
            values.insert(key.trim().to_ascii_lowercase(), value.trim().trim_matches(['"', '\'']));
        }
    }
    let value = |key: &str| {
        let found = values.get(key).copied().filter(|value| !value.is_empty());
        found.with_context(|| format!("the line `{key} = ...` is missing, or in a profile other than [default]"))
    };
    let (key, secret) = (value("aws_access_key_id")?, value("aws_secret_access_key")?);
    Ok(value("aws_session_token").map_or_else(|_| Credentials::new(key, secret), |token| Credentials::new_with_token(key, secret, token)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_forms_are_read() {
        let profiles = "[default]\r\naws_access_key_id = a\r\n# aws_access_key_id = old\r\naws_secret_access_key = b=\r\n\
                        [other]\r\naws_access_key_id = c\r\n";
        assert_eq!(parse(profiles).unwrap(), Credentials::new("a", "b="));
        let variables = "export AWS_ACCESS_KEY_ID=a\nAWS_SECRET_ACCESS_KEY=\"b\"\nAWS_SESSION_TOKEN='t'";
        assert_eq!(parse(variables).unwrap(), Credentials::new_with_token("a", "b", "t"));
        assert!(parse(&profiles.replace("default", "mine")).unwrap_err().to_string().contains("aws_access_key_id"));
    }
}
