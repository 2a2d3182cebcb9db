//! A blocking S3 client for the few requests that backups need.

mod credentials;
mod transport;
mod upload;

use std::fmt;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use rusty_s3::actions::ListObjectsV2;
use rusty_s3::{Credentials, UrlStyle};
use tokio_util::sync::CancellationToken;
use url::Url;

use transport::Transport;
use upload::Upload;

/// A listing is given up after this many pages of 1,000 objects.
const MAX_LIST_PAGES: usize = 1000;

/// `s3://BUCKET/KEY`, where the key may be a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct S3Path {
    bucket: String,
    /// Without a slash at either end.
    key: String,
}

impl FromStr for S3Path {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let path = text.strip_prefix("s3://").context("expected s3://BUCKET or s3://BUCKET/PREFIX")?;
        let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
        if bucket.is_empty() || !bucket.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._".contains(letter)) {
            bail!("a bucket's name has only letters, digits, dots, hyphens and underscores; give the server with --backup-s3-endpoint");
        }
        // A URL would resolve them, and so address another object than the one that is listed.
        if path.split('/').any(|segment| [".", ".."].contains(&segment)) {
            bail!("an S3 path must not have the segments . and ..");
        }
        Ok(Self { bucket: bucket.to_owned(), key: key.trim_matches('/').to_owned() })
    }
}

impl fmt::Display for S3Path {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "s3://{}/{}", self.bucket, self.key)
    }
}

impl S3Path {
    /// The object `name` under this prefix.
    pub(super) fn join(&self, name: &str) -> Self {
        Self { bucket: self.bucket.clone(), key: if self.key.is_empty() { name.to_owned() } else { format!("{}/{name}", self.key) } }
    }

    pub(super) fn key(&self) -> &str {
        &self.key
    }
}

/// How to reach an S3 service.
#[derive(Clone, Debug)]
pub struct S3Config {
    /// Its URL; `None` for Amazon's.
    pub endpoint: Option<String>,
    /// The region that requests are signed for.
    pub region: String,
    /// Certificates to trust instead of the host's.
    pub ca_file: Option<PathBuf>,
    /// Whether the bucket is in a URL's path instead of its host name; `None` for yes, except at Amazon.
    pub path_style: Option<bool>,
    /// The file with the credentials; `None` for the `AWS_*` variables.
    pub credentials_file: Option<PathBuf>,
}

impl S3Config {
    /// Checks the settings and reads their files, without a request.
    pub fn check(&self, path: &S3Path) -> Result<()> {
        Bucket::new(path, self, CancellationToken::new()).map(drop)
    }

    fn address(&self, bucket: &str) -> Result<rusty_s3::Bucket> {
        if self.region.is_empty() || !self.region.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter)) {
            bail!("--backup-s3-region {:?} is not the name of a region", self.region);
        }
        let endpoint = match &self.endpoint {
            Some(url) if url.contains("://") => url.clone(),
            Some(host) => format!("https://{host}"),
            None => format!("https://s3.{}.amazonaws.com", self.region),
        };
        // Amazon's certificate does not cover a host name with further dots.
        let in_path = self.path_style.unwrap_or(self.endpoint.is_some() || bucket.contains('.'));
        let style = if in_path { UrlStyle::Path } else { UrlStyle::VirtualHost };
        let address = || anyhow::Ok(rusty_s3::Bucket::new(Url::parse(&endpoint)?, style, bucket.to_owned(), self.region.clone())?);
        address().context("--backup-s3-endpoint must be https://HOST[:PORT] or http://HOST[:PORT], and an IP address needs path style")
    }
}

/// One bucket. Its methods block, and fail once the token is cancelled.
pub(super) struct Bucket {
    address: rusty_s3::Bucket,
    credentials: Credentials,
    transport: Transport,
}

impl Bucket {
    /// Reads the credentials and certificates anew, so that they can be replaced while a server runs.
    pub(super) fn new(path: &S3Path, config: &S3Config, stop: CancellationToken) -> Result<Self> {
        Ok(Self {
            address: config.address(&path.bucket)?,
            credentials: credentials::load(config.credentials_file.as_deref())?,
            transport: Transport::new(config.ca_file.as_deref(), stop)?,
        })
    }

    /// The names and sizes of the objects directly under `prefix`.
    pub(super) fn list(&self, prefix: &S3Path) -> Result<Vec<(String, u64)>> {
        let (folder, mut objects) = (prefix.join("").key, Vec::new());
        let mut action = self.address.list_objects_v2(Some(&self.credentials));
        action.with_prefix(folder.clone());
        action.with_delimiter("/");
        for _ in 0..MAX_LIST_PAGES {
            let text = self.transport.send(&action, Bytes::new())?.text()?;
            let page = ListObjectsV2::parse_response(&text).context("the endpoint did not respond like S3")?;
            let named = page.contents.iter().filter_map(|object| Some((object.key.strip_prefix(&folder)?, object.size.unwrap_or(0))));
            objects.extend(named.map(|(name, bytes)| (name.to_owned(), bytes)));
            let Some(token) = page.next_continuation_token else { return Ok(objects) };
            action.with_continuation_token(token);
        }
        bail!("the prefix has too many objects: give backups one of their own")
    }

    pub(super) fn open(&self, object: &S3Path) -> Result<Box<dyn Read + Send>> {
        Ok(Box::new(self.transport.send(&self.address.get_object(Some(&self.credentials), &object.key), Bytes::new())?))
    }

    pub(super) fn delete(&self, object: &S3Path) -> Result<()> {
        self.transport.send(&self.address.delete_object(Some(&self.credentials), &object.key), Bytes::new()).map(drop)
    }

    /// Creates `object` with `write`, and has `verify` download it. Returns its size.
    pub(super) fn save(
        &self,
        object: &S3Path,
        write: impl FnOnce(&mut dyn Write) -> Result<()>,
        verify: impl FnOnce(Box<dyn Read + Send>) -> Result<()>,
    ) -> Result<u64> {
        let mut upload = Upload::new(self, &object.key);
        write(&mut upload)?;
        let bytes = upload.finish()?;
        if let Err(error) = self.open(object).and_then(verify) {
            // It would be taken for the newest backup.
            let delete = self.address.delete_object(Some(&self.credentials), &object.key);
            if let Err(error) = self.transport.uncancelled().send(&delete, Bytes::new()) {
                tracing::warn!(error = format!("{error:#}"), %object, "failed to delete a backup that could not be verified");
            }
            return Err(error.context("read the backup back"));
        }
        Ok(bytes)
    }
}

/// Keeps the causes, which `io::Error` would not show.
fn io_error(error: &anyhow::Error) -> io::Error {
    io::Error::other(format!("{error:#}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_parsed() {
        for (text, object) in [("s3://b", "s3://b/x"), ("s3://b/", "s3://b/x"), ("s3://b/a b/c/", "s3://b/a b/c/x")] {
            assert_eq!(text.parse::<S3Path>().unwrap().join("x").to_string(), object);
        }
        for text in ["b/prefix", "s3://", "s3://host:9000/b", "s3://b/../other"] {
            assert!(text.parse::<S3Path>().is_err(), "{text}");
        }
    }

    #[test]
    fn path_style_is_the_default_except_at_amazon() {
        for (endpoint, path_style, bucket, url) in [
            (None, None, "b", "https://b.s3.eu-west-1.amazonaws.com/"),
            (None, None, "a.b", "https://s3.eu-west-1.amazonaws.com/a.b/"),
            (Some("s3.example:9000"), None, "b", "https://s3.example:9000/b/"),
            (Some("http://s3.example"), Some(false), "b", "http://b.s3.example/"),
        ] {
            let endpoint = endpoint.map(str::to_owned);
            let config = S3Config { endpoint, region: "eu-west-1".into(), ca_file: None, path_style, credentials_file: None };
            assert_eq!(config.address(bucket).unwrap().base_url().as_str(), url);
        }
    }
}
