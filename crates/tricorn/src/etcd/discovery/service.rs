//! etcd's v3 discovery protocol. An administrator writes the cluster size to another etcd, each member registers there, and the first
//! members to register form the cluster.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::ArgAction;
use clap::builder::BoolishValueParser;
use etcd_client::{Certificate, Client, ConnectOptions, GetOptions, Identity, SortOrder, SortTarget, TlsOptions};
use tricorn_pki::{files, sha256_hex};

use super::members;
use crate::etcd::initial_cluster::check_unique_urls;
use crate::etcd::urls::is_secure;
use crate::store::flags::parse_duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(clap::Args)]
pub struct ServiceArgs {
    /// Endpoints of an etcd or Tricorn to use for discovery. Its key /_etcd/registry/TOKEN/_config/size must hold the cluster size
    #[arg(long, env = "ETCD_DISCOVERY_ENDPOINTS", value_delimiter = ',')]
    discovery_endpoints: Vec<String>,
    /// The discovery token; use a new one for each cluster
    #[arg(long, env = "ETCD_DISCOVERY_TOKEN", value_name = "TOKEN")]
    discovery_token: Option<String>,
    /// Timeout for connecting to the discovery service
    #[arg(long, env = "ETCD_DISCOVERY_DIAL_TIMEOUT", default_value = "2s", value_parser = parse_duration)]
    discovery_dial_timeout: Duration,
    /// Timeout for a request to the discovery service
    #[arg(long, env = "ETCD_DISCOVERY_REQUEST_TIMEOUT", default_value = "5s", value_parser = parse_duration)]
    discovery_request_timeout: Duration,
    /// Allow connections to the discovery service without TLS
    #[arg(long, env = "ETCD_DISCOVERY_INSECURE_TRANSPORT", num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true", value_parser = BoolishValueParser::new(), action = ArgAction::Set)]
    discovery_insecure_transport: bool,
    /// CA certificate of the discovery service (PEM); enables TLS
    #[arg(long, env = "ETCD_DISCOVERY_CACERT")]
    discovery_cacert: Option<PathBuf>,
    /// Client certificate for the discovery service (PEM)
    #[arg(long, env = "ETCD_DISCOVERY_CERT")]
    discovery_cert: Option<PathBuf>,
    /// Private key of --discovery-cert
    #[arg(long, env = "ETCD_DISCOVERY_KEY")]
    discovery_key: Option<PathBuf>,
    /// User name for the discovery service
    #[arg(long, env = "ETCD_DISCOVERY_USER")]
    discovery_user: Option<String>,
    /// Password of --discovery-user
    #[arg(long, env = "ETCD_DISCOVERY_PASSWORD", hide_env_values = true)]
    discovery_password: Option<String>,
}

/// The keys under a discovery token.
struct Registrations {
    size: Option<String>,
    /// Each member's key and value, oldest first.
    entries: Vec<(String, String)>,
}

/// What a member does after reading the registrations.
#[derive(Debug, PartialEq)]
enum NextAction {
    Register,
    Wait { missing: usize },
    Bootstrap(Vec<String>),
}

impl ServiceArgs {
    pub fn is_configured(&self) -> bool {
        !self.discovery_endpoints.is_empty()
    }

    pub fn token(&self) -> Option<String> {
        self.discovery_token.clone()
    }

    pub fn check(&self, is_existing: bool) -> Result<()> {
        if self.is_configured() != self.discovery_token.is_some() {
            bail!("both --discovery-token and --discovery-endpoints must be set");
        }
        if !self.is_configured() {
            return Ok(());
        }
        if is_existing {
            bail!("--discovery-endpoints creates a new cluster: to join an existing one, list its members in --initial-cluster");
        }
        if self.discovery_dial_timeout.is_zero() || self.discovery_request_timeout.is_zero() {
            bail!("--discovery-dial-timeout and --discovery-request-timeout must be more than 0");
        }
        if self.discovery_cert.is_some() != self.discovery_key.is_some()
            || self.discovery_user.is_some() != self.discovery_password.is_some()
        {
            bail!("give --discovery-cert together with --discovery-key, and --discovery-user together with --discovery-password");
        }
        let has_tls = self.discovery_cacert.is_some();
        if !has_tls && (!self.discovery_insecure_transport || self.discovery_cert.is_some()) {
            bail!("TLS to the discovery service requires --discovery-cacert: the system's CA certificates are not used");
        }
        match self.discovery_endpoints.iter().find(|endpoint| endpoint.contains("://") && is_secure(endpoint) != has_tls) {
            Some(endpoint) => bail!("--discovery-endpoints {endpoint}: use https and --discovery-cacert together, or neither"),
            None => Ok(()),
        }
    }

    /// Registers this member, waits for the others, and returns each as `NAME=URL,NAME=URL`. Retries while the service fails.
    pub async fn register_and_wait(&self, name: &str, urls: &[String]) -> Result<Vec<String>> {
        let (options, prefix) = (self.options()?, format!("/_etcd/registry/{}", self.token().unwrap_or_default()));
        let own = urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",");
        // The key is the same after a restart, so the member keeps its position.
        let key = format!("{prefix}/members/{:.16}", sha256_hex(urls.join(",").as_bytes()));
        for endpoint in self.discovery_endpoints.iter().cycle() {
            let attempt = async || {
                let mut client = Client::connect([endpoint], Some(options.clone())).await?;
                loop {
                    match read(&mut client, &prefix).await?.next_action(&key, &own) {
                        Ok(NextAction::Register) => drop(client.put(key.clone(), own.clone(), None).await?),
                        Ok(NextAction::Wait { missing }) => {
                            tracing::info!(missing, "waiting for peers from discovery service");
                            tokio::time::sleep(POLL_INTERVAL).await;
                        }
                        Ok(NextAction::Bootstrap(all)) => return Ok::<_, etcd_client::Error>(Ok(all)),
                        Err(error) => return Ok(Err(error)),
                    }
                }
            };
            match attempt().await {
                Ok(outcome) => return outcome.context(prefix),
                Err(error) => {
                    let error = match error {
                        etcd_client::Error::GRpcStatus(status) => crate::admin::status_error(&status),
                        other => other.into(),
                    };
                    tracing::warn!(endpoint, %error, "request to the discovery service failed; retrying");
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("no endpoints are given")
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

async fn read(client: &mut Client, prefix: &str) -> Result<Registrations, etcd_client::Error> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    let size = client.get(format!("{prefix}/_config/size"), None).await?;
    let oldest_first = GetOptions::new().with_prefix().with_sort(SortTarget::Create, SortOrder::Ascend);
    let members = client.get(format!("{prefix}/members/"), Some(oldest_first)).await?;
    let entries = members.kvs().iter().map(|kv| (text(kv.key()), text(kv.value()))).collect();
    Ok(Registrations { size: size.kvs().first().map(|kv| text(kv.value())), entries })
}

impl Registrations {
    /// The next action of the member that registers the value `own` under `key`.
    fn next_action(mut self, key: &str, own: &str) -> Result<NextAction> {
        let size = self.size.context("discovery: size key not found: put the number of members into _config/size there")?;
        let size = size.parse::<usize>().ok().filter(|size| *size > 0).with_context(|| format!("discovery: size key is bad: {size:?}"))?;
        // Like etcd, ignore entries that are not members.
        self.entries.retain(|(_, value)| value.contains('='));
        self.entries.truncate(size);
        let missing = size - self.entries.len();
        match self.entries.iter().find(|(entry_key, _)| entry_key == key) {
            None if missing == 0 => bail!("discovery: cluster is full: add this member to it with `member add`, or use a new token"),
            None => return Ok(NextAction::Register),
            // Other members may already have started with the registered value.
            Some((_, value)) if value != own => {
                bail!("{key} is registered as {value}, not {own}: start this member with its original flags, or use a new token")
            }
            Some(_) if missing > 0 => return Ok(NextAction::Wait { missing }),
            Some(_) => {}
        }
        let all: Vec<String> = self.entries.into_iter().map(|(_, value)| value).collect();
        let members = members(&all.join("\n"))?;
        if members.len() != size || members.iter().map(|member| &member.name).collect::<BTreeSet<_>>().len() != size {
            bail!("the registered members are {}: give each a unique --name, and use a new token", all.join(" "));
        }
        check_unique_urls(&members).map(|()| NextAction::Bootstrap(all))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_flags_never_fall_back_to_plain_text() {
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
    fn the_first_members_to_register_form_the_cluster() {
        let begin = |all: &[&str]| Ok(NextAction::Bootstrap(all.iter().map(|one| (*one).to_owned()).collect()));
        for (size, entries, expected) in [
            (None, "", Err("size key not found")),
            (Some("0"), "", Err("size key is bad")),
            (Some("three"), "", Err("size key is bad")),
            (Some("2"), "", Ok(NextAction::Register)),
            (Some("2"), "2:b=2 3:nonsense", Ok(NextAction::Register)),
            (Some("3"), "1:a=1", Ok(NextAction::Wait { missing: 2 })),
            (Some("2"), "2:b=2,b=4 1:a=1 3:c=3", begin(&["b=2,b=4", "a=1"])),
            (Some("2"), "2:b=2 3:c=3", Err("cluster is full")),
            (Some("2"), "2:b=2 3:c=3 1:a=1", Err("cluster is full")),
            (Some("2"), "1:z=1", Err("registered as z=1")),
            (Some("2"), "1:a=1 2:a=2", Err("a unique --name")),
            (Some("2"), "1:a=1 2:b=2,c=3", Err("a unique --name")),
            (Some("2"), "1:a=1 2:b=1", Err("duplicate url")),
        ] {
            let listed =
                entries.split(' ').filter_map(|entry| entry.split_once(':')).map(|(key, value)| (key.to_owned(), value.to_owned()));
            match (Registrations { size: size.map(str::to_owned), entries: listed.collect() }.next_action("1", "a=1"), expected) {
                (Ok(next_action), Ok(expected)) if next_action == expected => {}
                (Err(error), Err(words)) if error.to_string().contains(words) => {}
                (other, _) => panic!("{size:?} {entries}: {other:?}"),
            }
        }
    }
}
