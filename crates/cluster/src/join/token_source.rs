//! The join token that a server or agent was started with.

use std::fmt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use tricorn_pki::JoinToken;

/// The values of `--token` and `--token-file`. The file is read on each use, since it is needed only to join.
#[derive(Clone)]
pub struct TokenSource {
    /// The token itself. It takes precedence over the file.
    pub token: Option<String>,
    /// A file that contains the token.
    pub file: Option<PathBuf>,
}

impl fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenSource").field("file", &self.file).finish_non_exhaustive()
    }
}

impl TokenSource {
    pub(super) fn read(&self) -> Result<JoinToken> {
        let text = match (&self.token, &self.file) {
            (Some(token), _) => token.clone(),
            (None, Some(file)) => crate::text_file::read(file).with_context(|| format!("read the join token {}", file.display()))?,
            (None, None) => bail!("no join token: create one with `tricorn token create`, and pass it with --token or --token-file"),
        };
        Ok(text.parse::<JoinToken>()?)
    }

    /// Whether there is a token, valid or not. The first server's configuration may name a file that does not exist yet.
    pub(super) fn is_given(&self) -> bool {
        self.token.is_some() || self.file.as_ref().is_some_and(|file| file.exists())
    }

    /// Refuses a data directory none of whose present and former CAs is the one in the token. Passes if there is no token to compare with.
    pub(super) fn check_same_cluster(&self, dir: &Path, authority_hashes: &[String]) -> Result<()> {
        match self.read() {
            Ok(token) if !authority_hashes.contains(&token.authority_hash) => bail!(
                "the data directory {} belongs to another cluster than the join token: use another directory, or the token of that cluster",
                dir.display()
            ),
            _ => Ok(()),
        }
    }
}
