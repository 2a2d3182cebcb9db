//! Members that meet at another etcd, as those of etcd 3.6 do. Somebody writes there how many they are to be, each writes who it is, and the
//! first so many begin the cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::ArgAction;
use clap::builder::BoolishValueParser;
use etcd_client::{Certificate, Client, ConnectOptions, GetOptions, Identity, SortOrder, SortTarget, TlsOptions};
use tricorn_pki::{files, sha256_hex};

use super::members;
use crate::commands::etcd::{age_or_none, check_urls};
use crate::commands::etcd_tls::is_secure;

/// Between two looks.
const PAUSE: Duration = Duration::from_secs(1);

/// The flags.
#[derive(clap::Args)]
pub struct ServiceArgs {
    /// Meet the members that begin the cluster at another etcd or Tricorn, where /_etcd/registry/TOKEN/_config/size says how many they are
    #[arg(long, env = "ETCD_DISCOVERY_ENDPOINTS", value_delimiter = ',')]
    discovery_endpoints: Vec<String>,
    /// That TOKEN; a new one for each cluster
    #[arg(long, env = "ETCD_DISCOVERY_TOKEN", value_name = "TOKEN")]
    discovery_token: Option<String>,
    /// How long to wait for a connection there, before it is tried again
    #[arg(long, env = "ETCD_DISCOVERY_DIAL_TIMEOUT", default_value = "2s", value_parser = age_or_none)]
    discovery_dial_timeout: Duration,
    /// And for an answer
    #[arg(long, env = "ETCD_DISCOVERY_REQUEST_TIMEOUT", default_value = "5s", value_parser = age_or_none)]
    discovery_request_timeout: Duration,
    /// With false, nothing is said there without TLS
    #[arg(long, env = "ETCD_DISCOVERY_INSECURE_TRANSPORT", num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true", value_parser = BoolishValueParser::new(), action = ArgAction::Set)]
    discovery_insecure_transport: bool,
    /// The authority of its certificate, PEM; with this, TLS is spoken there
    #[arg(long, env = "ETCD_DISCOVERY_CACERT")]
    discovery_cacert: Option<PathBuf>,
    /// The certificate that is shown there, PEM
    #[arg(long, env = "ETCD_DISCOVERY_CERT")]
    discovery_cert: Option<PathBuf>,
    /// Its key
    #[arg(long, env = "ETCD_DISCOVERY_KEY")]
    discovery_key: Option<PathBuf>,
    /// Who logs in there
    #[arg(long, env = "ETCD_DISCOVERY_USER")]
    discovery_user: Option<String>,
    /// With which password
    #[arg(long, env = "ETCD_DISCOVERY_PASSWORD", hide_env_values = true)]
    discovery_password: Option<String>,
}

/// What is written under a token.
struct Board {
    size: Option<String>,
    /// Keys of members and what they say, the oldest first.
    entries: Vec<(String, String)>,
}

/// What a member does about that.
#[derive(Debug, PartialEq)]
enum Step {
    Enter,
    Wait { missing: usize },
    Begin(Vec<String>),
}

impl ServiceArgs {
    pub fn is_named(&self) -> bool {
        !self.discovery_endpoints.is_empty()
    }

    pub fn token(&self) -> Option<String> {
        self.discovery_token.clone()
    }

    pub fn check(&self, is_existing: bool) -> Result<()> {
        if self.is_named() != self.discovery_token.is_some() {
            bail!("both --discovery-token and --discovery-endpoints must be set");
        }
        if !self.is_named() {
            return Ok(());
        }
        if is_existing {
            bail!("--discovery-endpoints begins a new cluster: to join one, name its members in --initial-cluster");
        }
        if self.discovery_dial_timeout.is_zero() || self.discovery_request_timeout.is_zero() {
            bail!("--discovery-dial-timeout and --discovery-request-timeout must be more than 0");
        }
        if self.discovery_cert.is_some() != self.discovery_key.is_some()
            || self.discovery_user.is_some() != self.discovery_password.is_some()
        {
            bail!("--discovery-cert goes with --discovery-key, and --discovery-user with --discovery-password");
        }
        let has_tls = self.discovery_cacert.is_some();
        if !has_tls && (!self.discovery_insecure_transport || self.discovery_cert.is_some()) {
            bail!("TLS with the discovery service needs --discovery-cacert: the machine's authorities do not count");
        }
        match self.discovery_endpoints.iter().find(|endpoint| endpoint.contains("://") && is_secure(endpoint) != has_tls) {
            Some(endpoint) => bail!("--discovery-endpoints {endpoint}: https needs --discovery-cacert, and that needs https"),
            None => Ok(()),
        }
    }

    /// Waits until there are enough members, and returns each as `NAME=URL,NAME=URL`. A service that fails is asked again.
    pub async fn meet(&self, name: &str, urls: &[String]) -> Result<Vec<String>> {
        let (options, folder) = (self.options()?, format!("/_etcd/registry/{}", self.token().unwrap_or_default()));
        let own = urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",");
        // Who starts again has the same key, and keeps its place.
        let key = format!("{folder}/members/{:.16}", sha256_hex(urls.join(",").as_bytes()));
        let mut said = String::new();
        for endpoint in self.discovery_endpoints.iter().cycle() {
            let mut meet = async || {
                let mut client = Client::connect([endpoint], Some(options.clone())).await?;
                loop {
                    match read(&mut client, &folder).await?.step(&key, &own) {
                        Ok(Step::Enter) => drop(client.put(key.clone(), own.clone(), None).await?),
                        Ok(Step::Wait { missing }) => {
                            pause(&mut said, format!("waiting for peers from discovery service: {missing} more")).await
                        }
                        Ok(Step::Begin(all)) => return Ok::<_, etcd_client::Error>(Ok(all)),
                        Err(refusal) => return Ok(Err(refusal)),
                    }
                }
            };
            match meet().await {
                Ok(outcome) => return outcome.context(folder),
                Err(error) => pause(&mut said, format!("the discovery service is asked again: {endpoint}: {error}")).await,
            }
        }
        bail!("there are none")
    }

    fn options(&self) -> Result<ConnectOptions> {
        let mut options =
            ConnectOptions::new().with_connect_timeout(self.discovery_dial_timeout).with_timeout(self.discovery_request_timeout);
        if let Some((user, password)) = self.discovery_user.as_ref().zip(self.discovery_password.as_ref()) {
            options = options.with_user(user, password);
        }
        let Some(authority) = &self.discovery_cacert else { return Ok(options) };
        let mut tls = TlsOptions::new().timeout(self.discovery_dial_timeout).ca_certificate(Certificate::from_pem(files::read(authority)?));
        if let Some((certificate, key)) = self.discovery_cert.as_ref().zip(self.discovery_key.as_ref()) {
            tls = tls.identity(Identity::from_pem(files::read(certificate)?, files::read(key)?));
        }
        Ok(options.with_tls(tls))
    }
}

/// Waits, and says what for unless that is what was `said` last.
async fn pause(said: &mut String, why: String) {
    if *said != why {
        tracing::warn!("{why}");
        *said = why;
    }
    tokio::time::sleep(PAUSE).await;
}

async fn read(client: &mut Client, folder: &str) -> Result<Board, etcd_client::Error> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let size = client.get(format!("{folder}/_config/size"), None).await?;
    let oldest_first = GetOptions::new().with_prefix().with_sort(SortTarget::Create, SortOrder::Ascend);
    let members = client.get(format!("{folder}/members/"), Some(oldest_first)).await?;
    let entries = members.kvs().iter().map(|kv| (text(kv.key()), text(kv.value()))).collect();
    Ok(Board { size: size.kvs().first().map(|kv| text(kv.value())), entries })
}

impl Board {
    /// For the member that says `own` under `key`.
    fn step(mut self, key: &str, own: &str) -> Result<Step> {
        let size = self.size.context("discovery: size key not found: put the number of members into _config/size there")?;
        let size = size.parse::<usize>().ok().filter(|size| *size > 0).with_context(|| format!("discovery: size key is bad: {size:?}"))?;
        // As etcd does with what is no member.
        self.entries.retain(|(_, said)| said.contains('='));
        self.entries.truncate(size);
        let missing = size - self.entries.len();
        match self.entries.iter().find(|(its, _)| its == key) {
            None if missing == 0 => bail!("discovery: cluster is full: add this member to it with `member add`, or use a new token"),
            None => return Ok(Step::Enter),
            // Others may have begun with that.
            Some((_, said)) if said != own => bail!("{key} says {said}, not {own}: start this member as it was, or use a new token"),
            Some(_) if missing > 0 => return Ok(Step::Wait { missing }),
            Some(_) => {}
        }
        let all: Vec<String> = self.entries.into_iter().map(|(_, said)| said).collect();
        let members = members(&all.join("\n"))?;
        if members.len() != size || members.iter().map(|member| &member.name).collect::<BTreeSet<_>>().len() != size {
            bail!("the members are {all:?}: give each a --name of its own, and use a new token");
        }
        check_urls(&members).map(|()| Step::Begin(all))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_said_in_the_clear_that_was_meant_for_tls() {
        use clap::{Args as _, FromArgMatches as _};
        for (flags, passes) in [
            ("a:1", true),
            ("https://a:1 --discovery-cacert c", true),
            ("a:1 --discovery-cacert c --discovery-insecure-transport=false", true),
            ("a:1 --discovery-insecure-transport=false", false),
            ("a:1 --discovery-cert c --discovery-key k", false),
            ("https://a:1", false),
            ("http://a:1 --discovery-cacert c", false),
        ] {
            let line = format!("etcd --discovery-token t --discovery-endpoints {flags}");
            let matches = ServiceArgs::augment_args(clap::Command::new("etcd")).get_matches_from(line.split(' '));
            assert_eq!(ServiceArgs::from_arg_matches(&matches).is_ok_and(|args| args.check(false).is_ok()), passes, "{flags}");
        }
    }

    #[test]
    fn the_first_so_many_begin() {
        let begin = |all: &[&str]| Ok(Step::Begin(all.iter().map(|one| (*one).to_owned()).collect()));
        for (size, entries, expected) in [
            (None, "", Err("size key not found")),
            (Some("0"), "", Err("size key is bad")),
            (Some("three"), "", Err("size key is bad")),
            (Some("2"), "", Ok(Step::Enter)),
            (Some("2"), "2:b=2 3:nonsense", Ok(Step::Enter)),
            (Some("3"), "1:a=1", Ok(Step::Wait { missing: 2 })),
            (Some("2"), "2:b=2,b=4 1:a=1 3:c=3", begin(&["b=2,b=4", "a=1"])),
            (Some("2"), "2:b=2 3:c=3", Err("cluster is full")),
            (Some("2"), "2:b=2 3:c=3 1:a=1", Err("cluster is full")),
            (Some("2"), "1:z=1", Err("says z=1")),
            (Some("2"), "1:a=1 2:a=2", Err("a --name of its own")),
            (Some("2"), "1:a=1 2:b=2,c=3", Err("a --name of its own")),
            (Some("2"), "1:a=1 2:b=1", Err("duplicate url")),
        ] {
            let listed = entries.split(' ').filter_map(|entry| entry.split_once(':')).map(|(key, said)| (key.to_owned(), said.to_owned()));
            match (Board { size: size.map(str::to_owned), entries: listed.collect() }.step("1", "a=1"), expected) {
                (Ok(step), Ok(expected)) if step == expected => {}
                (Err(error), Err(words)) if error.to_string().contains(words) => {}
                (other, _) => panic!("{size:?} {entries}: {other:?}"),
            }
        }
    }
}
