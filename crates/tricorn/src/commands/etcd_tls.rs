//! Certificates of `tricorn etcd`, and who must show which, in etcd's words.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use clap::builder::NonEmptyStringValueParser;
use rustls::version::{TLS12, TLS13};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion};
use tricorn_pki::{
    Allowed, Authorities, Authority, ClientAuth, Handshake, Identity, Profile, Revoked, RotatingIdentity, files, unverified_client_config,
};
use tricorn_store::PeerTls;

use super::etcd::callers;

/// Files of certificates, authorities and revocation lists are looked at again this often.
const RENEWED: Duration = Duration::from_secs(10);
const YEAR: Duration = Duration::from_hours(365 * 24);
/// Where a certificate of the member's own making lies, as etcd calls it.
const CERTIFICATE: &str = "cert.pem";
const KEY: &str = "key.pem";

/// A URL, behind the flag that names it.
pub type Named<'a> = (&'static str, &'a str);

/// Whether TLS is spoken at a URL.
pub fn is_secure(url: &str) -> bool {
    url.starts_with("https://") || url.starts_with("unixs://")
}

/// The name or the address in a URL, as a certificate has it.
pub fn host(url: &str) -> Option<String> {
    Some(url.parse::<http::Uri>().ok()?.host()?.trim_matches(['[', ']']).to_owned())
}

/// The flags.
#[derive(clap::Args)]
pub struct TlsArgs {
    /// Certificate for clients, PEM
    #[arg(long, env = "ETCD_CERT_FILE", requires = "key_file")]
    cert_file: Option<PathBuf>,
    /// Its key
    #[arg(long, env = "ETCD_KEY_FILE", requires = "cert_file")]
    key_file: Option<PathBuf>,
    /// Clients must show a certificate of the trusted authority, and are whom it names
    #[arg(long, env = "ETCD_CLIENT_CERT_AUTH")]
    pub client_cert_auth: bool,
    /// The authorities of clients' certificates: PEM, read again when it changes
    #[arg(long, env = "ETCD_TRUSTED_CA_FILE")]
    trusted_ca_file: Option<PathBuf>,
    /// Clients' certificates that are not taken any more: a revocation list, read again when it changes
    #[arg(long, env = "ETCD_CLIENT_CRL_FILE")]
    client_crl_file: Option<PathBuf>,
    /// Only clients whose certificate has one of these common names. etcd knows this in its configuration file only
    #[arg(long, value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    client_cert_allowed_cn: Vec<String>,
    /// Only clients whose certificate is good for one of these hosts
    #[arg(long, env = "ETCD_CLIENT_CERT_ALLOWED_HOSTNAME", value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    client_cert_allowed_hostname: Vec<String>,
    /// Without a certificate for clients, make one and keep it in the data directory
    #[arg(long, env = "ETCD_AUTO_TLS")]
    auto_tls: bool,
    /// Certificate between members, PEM
    #[arg(long, env = "ETCD_PEER_CERT_FILE", requires = "peer_key_file")]
    peer_cert_file: Option<PathBuf>,
    /// Its key
    #[arg(long, env = "ETCD_PEER_KEY_FILE", requires = "peer_cert_file")]
    peer_key_file: Option<PathBuf>,
    /// The certificate that is shown to other members, if it is another one
    #[arg(long, env = "ETCD_PEER_CLIENT_CERT_FILE", requires = "peer_client_key_file")]
    peer_client_cert_file: Option<PathBuf>,
    /// Its key
    #[arg(long, env = "ETCD_PEER_CLIENT_KEY_FILE", requires = "peer_client_cert_file")]
    peer_client_key_file: Option<PathBuf>,
    /// Members must show a certificate of the trusted authority; with a peer certificate they always must
    #[arg(long, env = "ETCD_PEER_CLIENT_CERT_AUTH")]
    peer_client_cert_auth: bool,
    /// The authorities of members' certificates: PEM, read again when it changes
    #[arg(long, env = "ETCD_PEER_TRUSTED_CA_FILE")]
    peer_trusted_ca_file: Option<PathBuf>,
    /// Members' certificates that are not taken any more: a revocation list, read again when it changes
    #[arg(long, env = "ETCD_PEER_CRL_FILE")]
    peer_crl_file: Option<PathBuf>,
    /// Only members whose certificate has one of these common names
    #[arg(long, env = "ETCD_PEER_CERT_ALLOWED_CN", value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    peer_cert_allowed_cn: Vec<String>,
    /// Only members whose certificate is good for one of these hosts
    #[arg(long, env = "ETCD_PEER_CERT_ALLOWED_HOSTNAME", value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    peer_cert_allowed_hostname: Vec<String>,
    /// Take a member's certificate from anywhere, not only from the hosts that it names: for members behind NAT or a proxy
    #[arg(long, env = "ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION")]
    peer_skip_client_san_verification: bool,
    /// Without a certificate between members, make one. Members then take any certificate from each other, so whoever reaches them can
    /// be one
    #[arg(long, env = "ETCD_PEER_AUTO_TLS")]
    peer_auto_tls: bool,
    /// Years for which certificates are good that are made here
    #[arg(long, env = "ETCD_SELF_SIGNED_CERT_VALIDITY", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    self_signed_cert_validity: u32,
    /// Cipher suites that TLS 1.2 may use, by Go's names [default: all that there are]
    #[arg(long, env = "ETCD_CIPHER_SUITES", value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    cipher_suites: Vec<String>,
    /// The oldest version of TLS that is spoken
    #[arg(long, env = "ETCD_TLS_MIN_VERSION", default_value = "TLS1.2", value_parser = ["TLS1.2", "TLS1.3"])]
    tls_min_version: String,
    /// The newest version of TLS that is spoken [default: TLS1.3]
    #[arg(long, env = "ETCD_TLS_MAX_VERSION", value_parser = ["TLS1.2", "TLS1.3"])]
    tls_max_version: Option<String>,
}

/// TLS of a member's two doors; nothing where its URLs want none.
pub struct Doors {
    /// For clients.
    pub clients: Option<Arc<rustls::ServerConfig>>,
    /// For other members.
    pub peers: Option<PeerTls>,
    /// Certificates that were made for them, and the directories where they belong.
    made: Vec<(PathBuf, Identity)>,
}

impl Doors {
    /// Writes down what was made, for the next start and for who wants to trust it.
    pub fn keep(&self) -> Result<()> {
        for (dir, own) in &self.made {
            std::fs::create_dir_all(dir).with_context(|| format!("make {}", dir.display()))?;
            files::write_private(&dir.join(KEY), &own.key_pem)?;
            files::write_public(&dir.join(CERTIFICATE), &own.certificate_pem)?;
        }
        Ok(())
    }
}

/// What the flags say of one door.
struct Door<'a> {
    urls: &'a [Named<'a>],
    /// All of them want TLS, or none.
    has_one_scheme: bool,
    /// The flags that secure it.
    secured_by: &'static str,
    /// The certificate and its key.
    certificate: Option<(&'a Path, &'a Path)>,
    /// Without a certificate, one is made.
    auto: bool,
    must_show: bool,
    authority: Option<&'a Path>,
    revoked: Option<&'a Path>,
    common_names: &'a [String],
    hosts: &'a [String],
}

impl Door<'_> {
    /// Whether somebody has said who may come in.
    fn is_choosy(&self) -> bool {
        let named = !self.common_names.is_empty() || !self.hosts.is_empty();
        self.must_show || self.authority.is_some() || self.revoked.is_some() || named
    }

    /// Whether one of its URLs wants TLS.
    fn is_secure(&self) -> Result<bool> {
        let can_be = self.certificate.is_some() || self.auto;
        let (secure, plain): (Vec<&Named<'_>>, Vec<_>) = self.urls.iter().partition(|(_, url)| is_secure(url));
        if let Some((flag, url)) = secure.first().filter(|_| !can_be) {
            bail!("{flag} {url}: https needs {}", self.secured_by);
        }
        if let Some((flag, url)) = plain.first() {
            if !secure.is_empty() && self.has_one_scheme {
                bail!("{flag} {url}: all must be https, or all http");
            }
            if can_be || self.is_choosy() {
                tracing::warn!("{flag} {url} is not https: no certificate is shown there, and none is asked for");
            }
        }
        Ok(!secure.is_empty())
    }

    fn allowed(&self) -> Result<Allowed> {
        Ok(match (self.common_names, self.hosts) {
            ([], []) => Allowed::Everybody,
            (names, []) => Allowed::CommonNames(names.to_vec()),
            ([], hosts) => Allowed::Hosts(hosts.to_vec()),
            (names, hosts) => bail!("AllowedCNs and AllowedHostnames are mutually exclusive (cns={names:?}, hostnames={hosts:?})"),
        })
    }
}

impl TlsArgs {
    /// Understands the flags for the URLs of both doors. Nothing is written to the data directory `dir` before [`Doors::keep`].
    pub fn doors(&self, clients: &[Named<'_>], peers: &[Named<'_>], dir: &Path) -> Result<Doors> {
        let (mut made, fixtures) = (Vec::new(), dir.join("fixtures"));
        let clients = self.client_tls(&self.client_door(clients), &fixtures.join("client"), &mut made)?;
        let peers = self.peer_tls(&self.peer_door(peers), &fixtures.join("peer"), &mut made)?;
        Ok(Doors { clients, peers, made })
    }

    fn client_door<'a>(&'a self, urls: &'a [Named<'a>]) -> Door<'a> {
        Door {
            urls,
            has_one_scheme: false,
            secured_by: "--cert-file and --key-file, or --auto-tls",
            certificate: self.cert_file.as_deref().zip(self.key_file.as_deref()),
            auto: self.auto_tls,
            must_show: self.client_cert_auth,
            authority: self.trusted_ca_file.as_deref(),
            revoked: self.client_crl_file.as_deref(),
            common_names: &self.client_cert_allowed_cn,
            hosts: &self.client_cert_allowed_hostname,
        }
    }

    fn peer_door<'a>(&'a self, urls: &'a [Named<'a>]) -> Door<'a> {
        Door {
            urls,
            has_one_scheme: true,
            secured_by: "--peer-cert-file, --peer-key-file and --peer-trusted-ca-file, or --peer-auto-tls",
            certificate: self.peer_cert_file.as_deref().zip(self.peer_key_file.as_deref()),
            auto: self.peer_auto_tls,
            must_show: self.peer_client_cert_auth,
            authority: self.peer_trusted_ca_file.as_deref(),
            revoked: self.peer_crl_file.as_deref(),
            common_names: &self.peer_cert_allowed_cn,
            hosts: &self.peer_cert_allowed_hostname,
        }
    }

    fn client_tls(&self, door: &Door<'_>, own: &Path, made: &mut Vec<(PathBuf, Identity)>) -> Result<Option<Arc<rustls::ServerConfig>>> {
        if !door.is_secure()? {
            return Ok(None);
        }
        let clients = match door.authority {
            // As with etcd: whoever names an authority wants its certificates. --client-cert-auth takes the user from them, too.
            Some(file) => ClientAuth::Required(authorities(file)?),
            None if door.is_choosy() => {
                bail!("--client-cert-auth, --client-crl-file and --client-cert-allowed-hostname need --trusted-ca-file")
            }
            None => ClientAuth::None,
        };
        let handshake = self.handshake(door)?;
        Ok(Some(Arc::new(handshake.server_config(self.identity(door, own, made)?, &clients, &[])?)))
    }

    fn peer_tls(&self, door: &Door<'_>, own: &Path, made: &mut Vec<(PathBuf, Identity)>) -> Result<Option<PeerTls>> {
        if door.is_secure()? {
            return self.peer_configs(door, own, made).map(Some);
        }
        if door.certificate.is_none() && !door.auto {
            return Ok(None);
        }
        // A group changes to https one member after the other: this one calls those that have.
        let calling = self.peer_configs(door, own, made).inspect_err(|error| tracing::warn!("no member can be called by https: {error:#}"));
        Ok(calling.ok().map(|both| PeerTls { server: None, ..both }))
    }

    fn peer_configs(&self, door: &Door<'_>, own: &Path, made: &mut Vec<(PathBuf, Identity)>) -> Result<PeerTls> {
        let handshake = self.handshake(door)?;
        if door.certificate.is_none() {
            // etcd forgets such flags here.
            if door.is_choosy() {
                bail!(
                    "--peer-auto-tls: members make their own certificates, and nothing tells these from others: leave out the flags that say \
                     whose are taken, or use --peer-cert-file"
                );
            }
            tracing::warn!("--peer-auto-tls: members take any certificate from each other, and whoever reaches them can be one");
            let server = handshake.server_config(self.identity(door, own, made)?, &ClientAuth::None, &[])?;
            return Ok(PeerTls { server: Some(Arc::new(server)), client: Arc::new(unverified_client_config()?), callers: None });
        }
        let trusted = authorities(door.authority.context("--peer-cert-file needs --peer-trusted-ca-file")?)?;
        let own = self.identity(door, own, made)?;
        let shown = match self.peer_client_cert_file.as_deref().zip(self.peer_client_key_file.as_deref()) {
            Some((certificate, key)) => identity(certificate, key)?,
            None => own.clone(),
        };
        Ok(PeerTls {
            server: Some(Arc::new(handshake.server_config(own, &ClientAuth::Required(trusted.clone()), &[])?)),
            client: Arc::new(handshake.client_config(trusted, Some(shown), &[])?),
            callers: (!self.peer_skip_client_san_verification).then(callers::check),
        })
    }

    fn handshake(&self, door: &Door<'_>) -> Result<Handshake> {
        let versions = versions(&self.tls_min_version, self.tls_max_version.as_deref())?;
        if !self.cipher_suites.is_empty() && !versions.contains(&&TLS12) {
            bail!("cipher suites cannot be configured when only TLS1.3 is enabled");
        }
        let revoked = door.revoked.map(revocation_list).transpose()?;
        Ok(Handshake { versions, suites: suites(&self.cipher_suites)?, allowed: door.allowed()?, revoked })
    }

    /// What is shown at a door: what the flags name, or a certificate of the member's own making in the directory `own`.
    fn identity(&self, door: &Door<'_>, own: &Path, made: &mut Vec<(PathBuf, Identity)>) -> Result<Arc<RotatingIdentity>> {
        if let Some((certificate, key)) = door.certificate {
            return identity(certificate, key);
        }
        let (certificate, key) = (own.join(CERTIFICATE), own.join(KEY));
        if certificate.exists() && key.exists() {
            return identity(&certificate, &key).with_context(|| format!("use {}; remove it to have it made anew", certificate.display()));
        }
        let fresh = own_identity(door.urls, YEAR * self.self_signed_cert_validity)?;
        let shown = RotatingIdentity::new(&fresh)?;
        made.push((own.to_owned(), fresh));
        Ok(shown)
    }
}

/// The versions from one to the other, by etcd's names.
fn versions(oldest: &str, newest: Option<&str>) -> Result<Vec<&'static SupportedProtocolVersion>> {
    Ok(match (oldest, newest) {
        ("TLS1.3", Some("TLS1.2")) => bail!("min version (TLS1.3) is greater than max version (TLS1.2)"),
        ("TLS1.3", _) => vec![&TLS13],
        (_, Some("TLS1.2")) => vec![&TLS12],
        _ => vec![&TLS13, &TLS12],
    })
}

/// The cipher suites that `names` leave; all, if there are none. As in Go, those of TLS 1.3 are not for choosing.
fn suites(names: &[String]) -> Result<Vec<SupportedCipherSuite>> {
    let all = Handshake::default().suites;
    // Two suites have a shorter name in Go, too.
    let whole = |name: &String| if name.ends_with("_CHACHA20_POLY1305") { format!("{name}_SHA256") } else { name.clone() };
    let names: Vec<String> = names.iter().map(whole).collect();
    let known: Vec<String> = all.iter().map(go_name).collect();
    let absent: Vec<&str> = names.iter().filter(|name| !known.contains(name)).map(String::as_str).collect();
    // Lists that people copy name weak ones too, which are not here. To leave them out allows nobody more.
    if let Some(first) = absent.first().filter(|_| absent.len() == names.len() || absent.iter().any(|name| !name.starts_with("TLS_"))) {
        bail!("--cipher-suites: unexpected TLS cipher suite {first:?}: there are {}", known.join(", "));
    }
    if !absent.is_empty() {
        tracing::warn!("--cipher-suites: left out, since they are not here: {}", absent.join(", "));
    }
    Ok(all.into_iter().filter(|suite| names.is_empty() || suite.tls13().is_some() || names.contains(&go_name(suite))).collect())
}

fn go_name(suite: &SupportedCipherSuite) -> String {
    suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_")
}

/// A certificate for the hosts of `urls`. The authority that signs it is forgotten at once, and its own certificate goes along, so that
/// clients can be told to trust the file.
fn own_identity(urls: &[Named<'_>], lifetime: Duration) -> Result<Identity> {
    let now = SystemTime::now();
    let authority = Authority::create("etcd auto-tls", now, lifetime)?;
    let issued = authority.issue(&Profile::server("etcd", urls.iter().filter_map(|(_, url)| host(url)).collect(), lifetime), now)?;
    Ok(Identity { certificate_pem: issued.certificate_pem + authority.certificate_pem(), key_pem: issued.key_pem })
}

/// What two files hold, and what they hold later: certificates are renewed while members run.
fn identity(certificate: &Path, key: &Path) -> Result<Arc<RotatingIdentity>> {
    let paths = (certificate.to_owned(), key.to_owned());
    let load = move || -> Result<_> { Ok((pem(&paths.0)?, pem(&paths.1)?)) };
    let pair = |(certificate, key): &(String, String)| Identity { certificate_pem: certificate.clone(), key_pem: key.clone() };
    let known = load()?;
    let shown = RotatingIdentity::new(&pair(&known)).with_context(|| format!("use {} with {}", certificate.display(), key.display()))?;
    follow(&shown, certificate, known, load, move |shown, now| shown.replace(&pair(now)));
    Ok(shown)
}

fn bytes(file: &Path) -> Result<Vec<u8>> {
    std::fs::read(file).with_context(|| format!("read {}", file.display()))
}

/// What stands between the blocks of such a file may be in any encoding.
fn pem(file: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&bytes(file)?).into_owned())
}

fn authorities(file: &Path) -> Result<Arc<Authorities>> {
    followed(file, pem, Authorities::new, Authorities::replace)
}

fn revocation_list(file: &Path) -> Result<Arc<Revoked>> {
    followed(file, bytes, Revoked::new, Revoked::replace)
}

/// What is made of one file, and is told what that holds later.
fn followed<T: Deref + PartialEq + Send + 'static, U: Send + Sync + 'static>(
    file: &Path,
    read: fn(&Path) -> Result<T>,
    make: fn(&T::Target) -> Result<Arc<U>, tricorn_pki::Error>,
    take: fn(&U, &T::Target) -> Result<(), tricorn_pki::Error>,
) -> Result<Arc<U>> {
    let (path, known) = (file.to_owned(), read(file)?);
    let made = make(&known).with_context(|| format!("use {}", file.display()))?;
    follow(&made, file, known, move || read(&path), move |made, now| take(made, now));
    Ok(made)
}

/// Hands on what files hold whenever it has changed, for as long as somebody has use for it. The log calls them `file`.
fn follow<T, U>(
    user: &Arc<U>,
    file: &Path,
    mut known: T,
    load: impl Fn() -> Result<T> + Send + 'static,
    take: impl Fn(&U, &T) -> Result<(), tricorn_pki::Error> + Send + 'static,
) where
    T: PartialEq + Send + 'static,
    U: Send + Sync + 'static,
{
    let (user, file) = (Arc::downgrade(user), file.display().to_string());
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(RENEWED).await;
            let Some(user) = user.upgrade() else { return };
            match load() {
                Ok(now) if now == known => {}
                // One of two files may have been written, and the other not yet.
                Ok(now) => match take(&user, &now) {
                    Ok(()) => {
                        tracing::info!(file, "what is new in a file counts for new connections");
                        known = now;
                    }
                    Err(error) => tracing::warn!(file, %error, "what is new in a file cannot be used: what it held before still counts"),
                },
                Err(error) => tracing::warn!(error = format!("{error:#}"), "a file could not be read again: what it held still counts"),
            }
        }
    });
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use clap::Parser;
    use rustls::pki_types::ServerName;
    use tokio_rustls::{TlsAcceptor, TlsConnector};
    use tricorn_pki::{certificate_info, client_config};

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        tls: TlsArgs,
    }

    fn doors(flags: &str, dir: &Path) -> Result<Doors> {
        let line = Line::try_parse_from(std::iter::once("etcd").chain(flags.split_whitespace()))?;
        line.tls.doors(&[("--listen-client-urls", "https://127.0.0.1:2379")], &[("--listen-peer-urls", "https://[::1]:2380")], dir)
    }

    /// Clients of the host itself are often let in without a certificate.
    #[tokio::test]
    async fn clients_may_have_urls_of_both_kinds_and_members_may_not() {
        let dir = tempfile::tempdir().unwrap();
        let line = Line::try_parse_from(["etcd", "--auto-tls", "--peer-auto-tls"]).unwrap();
        let both = [("--a", "https://127.0.0.1:1"), ("--b", "http://127.0.0.1:2")];
        assert!(line.tls.doors(&both, &[], dir.path()).unwrap().clients.is_some());
        assert!(line.tls.doors(&both[1..], &[], dir.path()).unwrap().clients.is_none());
        let refused = line.tls.doors(&[], &both, dir.path()).err().unwrap().to_string();
        assert_eq!(refused, "--b http://127.0.0.1:2: all must be https, or all http");
    }

    #[test]
    fn flags_that_cannot_hold_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let peers = "--auto-tls --peer-cert-file c --peer-key-file k";
        let both = format!("{peers} --peer-cert-allowed-cn a --peer-cert-allowed-hostname b");
        for (flags, expected) in [
            ("", "--listen-client-urls https://127.0.0.1:2379: https needs --cert-file and --key-file"),
            ("--auto-tls", "--listen-peer-urls https://[::1]:2380: https needs --peer-cert-file"),
            ("--auto-tls --client-crl-file f", "need --trusted-ca-file"),
            ("--auto-tls --client-cert-allowed-hostname a", "need --trusted-ca-file"),
            ("--auto-tls --client-cert-auth", "need --trusted-ca-file"),
            ("--auto-tls --peer-auto-tls --peer-cert-allowed-cn a", "--peer-auto-tls"),
            ("--auto-tls --peer-auto-tls --peer-trusted-ca-file f", "--peer-auto-tls"),
            (peers, "--peer-cert-file needs --peer-trusted-ca-file"),
            (both.as_str(), "AllowedCNs and AllowedHostnames are mutually exclusive"),
            ("--auto-tls --tls-min-version TLS1.3 --tls-max-version TLS1.2", "min version (TLS1.3) is greater than max version (TLS1.2)"),
            ("--auto-tls --tls-min-version TLS1.3 --cipher-suites a", "cipher suites cannot be configured when only TLS1.3 is enabled"),
            ("--auto-tls --cipher-suites TLS_AES_128_GCM_SHA256,fast", "unexpected TLS cipher suite \"fast\""),
            ("--auto-tls --cipher-suites TLS_RSA_WITH_RC4_128_SHA", "unexpected TLS cipher suite \"TLS_RSA_WITH_RC4_128_SHA\""),
            ("--tls-min-version TLS1.1", "TLS1.2"),
            ("--peer-cert-allowed-cn=", "--peer-cert-allowed-cn"),
        ] {
            let refused = doors(flags, dir.path()).err().unwrap().to_string();
            assert!(refused.contains(expected), "{flags}: {refused}");
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn go_and_etcd_have_names_for_suites_and_versions() {
        let chosen = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(ToString::to_string).collect();
            suites(&names).unwrap().iter().filter(|suite| suite.tls13().is_none()).map(go_name).collect::<Vec<_>>()
        };
        let names = ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_AES_128_GCM_SHA256", "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"];
        assert_eq!(chosen(&names), ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"]);
        assert_eq!(chosen(&["TLS_RSA_WITH_AES_128_CBC_SHA", "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]).len(), 1);
        assert_eq!(chosen(&[]).len(), 6);
        assert_eq!(versions("TLS1.2", None).unwrap(), [&TLS13, &TLS12]);
        assert_eq!(versions("TLS1.2", Some("TLS1.2")).unwrap(), [&TLS12]);
        assert_eq!(versions("TLS1.3", None).unwrap(), [&TLS13]);
    }

    #[tokio::test]
    async fn certificates_of_its_own_are_kept_and_serve_members_and_whoever_trusts_them() {
        let dir = tempfile::tempdir().unwrap();
        let flags = "--auto-tls --peer-auto-tls --self-signed-cert-validity 3";
        let first = doors(flags, dir.path()).unwrap();
        first.keep().unwrap();
        let again = doors(flags, dir.path()).unwrap();
        assert!(again.made.is_empty(), "another certificate was made");

        let file = files::read(&dir.path().join("fixtures/client/cert.pem")).unwrap();
        let info = certificate_info(&file).unwrap();
        assert_eq!(info.names, ["127.0.0.1"]);
        assert!(info.remaining(SystemTime::now()).unwrap() > YEAR * 2);
        let trusting = Arc::new(client_config(&file, None, &[]).unwrap());
        let (here, there) = (first.peers.unwrap(), again.peers.unwrap());
        assert!(shake_hands(again.clients.unwrap(), trusting, "127.0.0.1").await);
        assert!(shake_hands(here.server.unwrap(), there.client, "m2.example").await);
    }

    async fn shake_hands(server: Arc<rustls::ServerConfig>, client: Arc<rustls::ClientConfig>, name: &'static str) -> bool {
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        let accepted = TlsAcceptor::from(server).accept(theirs);
        let connected = TlsConnector::from(client).connect(ServerName::try_from(name).unwrap(), ours);
        matches!(tokio::join!(accepted, connected), (Ok(_), Ok(_)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_that_runs_changes_to_another_authority() {
        let (dir, now) = (tempfile::tempdir().unwrap(), SystemTime::now());
        let [old, new] = ["old", "new"].map(|name| Authority::create(name, now, YEAR).unwrap());
        let both = [old.certificate_pem(), new.certificate_pem()].concat();
        let write = |member: &str, trusted: &str, by: &Authority| {
            files::write_public(&dir.path().join(format!("{member}.ca")), trusted).unwrap();
            files::write_identity(dir.path(), member, &by.issue(&Profile::peer("m", vec!["m.example".into()], YEAR), now).unwrap())
                .unwrap();
        };
        let start = |member: &str, trusted: &str, by: &Authority| {
            write(member, trusted, by);
            let flags = "--cert-file M.crt --key-file M.key --trusted-ca-file M.ca --peer-cert-file M.crt --peer-key-file M.key --peer-trusted-ca-file M.ca";
            let doors = doors(&flags.replace('M', dir.path().join(member).to_str().unwrap()), dir.path()).unwrap();
            (doors.clients.unwrap(), doors.peers.unwrap())
        };
        let (clients, peers) = start("changing", old.certificate_pem(), &old);
        let others = [start("old", &both, &old).1, start("new", &both, &new).1];
        for (trusted, by, wanted) in [
            (old.certificate_pem(), &old, [true, false]),
            (&both, &old, [true, true]),
            ("", &new, [true, true]),
            (new.certificate_pem(), &new, [false, true]),
        ] {
            write("changing", trusted, by);
            tokio::time::sleep(RENEWED * 3 / 2).await;
            for (other, passes) in others.iter().zip(wanted) {
                assert_eq!(shake_hands(clients.clone(), other.client.clone(), "m.example").await, passes);
                assert_eq!(shake_hands(peers.server.clone().unwrap(), other.client.clone(), "m.example").await, passes);
                assert_eq!(shake_hands(other.server.clone().unwrap(), peers.client.clone(), "m.example").await, passes);
            }
        }
    }
}
