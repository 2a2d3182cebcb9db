//! etcd's TLS flags, and the rustls settings that they produce for the client and peer listeners.

mod peer_san;
mod reload;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use clap::builder::NonEmptyStringValueParser;
use rustls::version::{TLS12, TLS13};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion};
use tricorn_pki::{Allowed, Authority, ClientAuth, Identity, Profile, RotatingIdentity, TlsPolicy, files, unverified_client_config};
use tricorn_store::PeerTls;

use super::urls::{FlagUrl, host, is_secure};
use reload::{authorities, revocation_list};

const YEAR: Duration = Duration::from_hours(365 * 24);
/// etcd's file names for the certificate of `--auto-tls`.
const CERTIFICATE_FILE: &str = "cert.pem";
const KEY_FILE: &str = "key.pem";

#[derive(clap::Args)]
pub struct TlsArgs {
    /// Server certificate for client connections (PEM)
    #[arg(long, env = "ETCD_CERT_FILE", requires = "key_file")]
    cert_file: Option<PathBuf>,
    /// Private key of --cert-file
    #[arg(long, env = "ETCD_KEY_FILE", requires = "cert_file")]
    key_file: Option<PathBuf>,
    /// Require client certificates signed by --trusted-ca-file, and use their common name as the user name
    #[arg(long, env = "ETCD_CLIENT_CERT_AUTH")]
    pub client_cert_auth: bool,
    /// CA certificates for verifying clients (PEM); reloaded when the file changes
    #[arg(long, env = "ETCD_TRUSTED_CA_FILE")]
    trusted_ca_file: Option<PathBuf>,
    /// Revocation list for client certificates; reloaded when the file changes
    #[arg(long, env = "ETCD_CLIENT_CRL_FILE")]
    client_crl_file: Option<PathBuf>,
    /// Accept only client certificates with one of these common names. etcd has this only in its configuration file
    #[arg(long, value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    client_cert_allowed_cn: Vec<String>,
    /// Accept only client certificates that are valid for one of these hosts
    #[arg(long, env = "ETCD_CLIENT_CERT_ALLOWED_HOSTNAME", value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    client_cert_allowed_hostname: Vec<String>,
    /// Without --cert-file, generate a certificate and keep it in the data directory
    #[arg(long, env = "ETCD_AUTO_TLS")]
    auto_tls: bool,
    /// Certificate for peer connections (PEM)
    #[arg(long, env = "ETCD_PEER_CERT_FILE", requires = "peer_key_file")]
    peer_cert_file: Option<PathBuf>,
    /// Private key of --peer-cert-file
    #[arg(long, env = "ETCD_PEER_KEY_FILE", requires = "peer_cert_file")]
    peer_key_file: Option<PathBuf>,
    /// Separate client certificate for outgoing peer connections (PEM)
    #[arg(long, env = "ETCD_PEER_CLIENT_CERT_FILE", requires = "peer_client_key_file")]
    peer_client_cert_file: Option<PathBuf>,
    /// Private key of --peer-client-cert-file
    #[arg(long, env = "ETCD_PEER_CLIENT_KEY_FILE", requires = "peer_client_cert_file")]
    peer_client_key_file: Option<PathBuf>,
    /// Require peer certificates signed by --peer-trusted-ca-file; always on with --peer-cert-file
    #[arg(long, env = "ETCD_PEER_CLIENT_CERT_AUTH")]
    peer_client_cert_auth: bool,
    /// CA certificates for verifying peers (PEM); reloaded when the file changes
    #[arg(long, env = "ETCD_PEER_TRUSTED_CA_FILE")]
    peer_trusted_ca_file: Option<PathBuf>,
    /// Revocation list for peer certificates; reloaded when the file changes
    #[arg(long, env = "ETCD_PEER_CRL_FILE")]
    peer_crl_file: Option<PathBuf>,
    /// Accept only peer certificates with one of these common names
    #[arg(long, env = "ETCD_PEER_CERT_ALLOWED_CN", value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    peer_cert_allowed_cn: Vec<String>,
    /// Accept only peer certificates that are valid for one of these hosts
    #[arg(long, env = "ETCD_PEER_CERT_ALLOWED_HOSTNAME", value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    peer_cert_allowed_hostname: Vec<String>,
    /// Do not check that a peer connects from a host in its certificate; for members behind NAT or a proxy
    #[arg(long, env = "ETCD_PEER_SKIP_CLIENT_SAN_VERIFICATION")]
    peer_skip_client_san_verification: bool,
    /// Without --peer-cert-file, generate a certificate. Peers are then not authenticated: anyone who can reach the peer port can act as a
    /// member
    #[arg(long, env = "ETCD_PEER_AUTO_TLS")]
    peer_auto_tls: bool,
    /// Validity of generated certificates in years
    #[arg(long, env = "ETCD_SELF_SIGNED_CERT_VALIDITY", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    self_signed_cert_validity: u32,
    /// Cipher suites allowed for TLS 1.2, by their names in Go [default: all supported]
    #[arg(long, env = "ETCD_CIPHER_SUITES", value_delimiter = ',', value_parser = NonEmptyStringValueParser::new())]
    cipher_suites: Vec<String>,
    /// Minimum TLS version
    #[arg(long, env = "ETCD_TLS_MIN_VERSION", default_value = "TLS1.2", value_parser = ["TLS1.2", "TLS1.3"])]
    tls_min_version: String,
    /// Maximum TLS version [default: TLS1.3]
    #[arg(long, env = "ETCD_TLS_MAX_VERSION", value_parser = ["TLS1.2", "TLS1.3"])]
    tls_max_version: Option<String>,
}

/// The TLS settings of the client and peer listeners; `None` where no URL uses TLS.
pub struct ListenerTls {
    /// For clients.
    pub clients: Option<Arc<rustls::ServerConfig>>,
    /// For other members.
    pub peers: Option<PeerTls>,
    /// Certificates that were generated, and the directories to save them in.
    generated: Vec<(PathBuf, Identity)>,
}

impl ListenerTls {
    /// Saves the generated certificates, for the next start and for clients that want to trust them.
    pub fn save_generated(&self) -> Result<()> {
        for (dir, own) in &self.generated {
            std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
            files::write_private(&dir.join(KEY_FILE), &own.key_pem)?;
            files::write_public(&dir.join(CERTIFICATE_FILE), &own.certificate_pem)?;
        }
        Ok(())
    }
}

/// The TLS flags of one side: clients or peers.
struct ListenerFlags<'a> {
    urls: &'a [FlagUrl<'a>],
    /// Whether http and https URLs must not be mixed.
    has_one_scheme: bool,
    /// The flags to suggest when https has no certificate.
    required_flags: &'static str,
    /// The certificate and its key.
    certificate: Option<(&'a Path, &'a Path)>,
    /// Whether to generate a certificate if none is given.
    auto: bool,
    requires_client_cert: bool,
    authority: Option<&'a Path>,
    revoked: Option<&'a Path>,
    common_names: &'a [String],
    hosts: &'a [String],
}

impl ListenerFlags<'_> {
    /// Whether any flag restricts who may connect.
    fn restricts_clients(&self) -> bool {
        let named = !self.common_names.is_empty() || !self.hosts.is_empty();
        self.requires_client_cert || self.authority.is_some() || self.revoked.is_some() || named
    }

    /// Whether any URL uses TLS. Fails if the URLs and the flags contradict each other.
    fn is_secure(&self) -> Result<bool> {
        let has_certificate = self.certificate.is_some() || self.auto;
        let (secure, plain): (Vec<&FlagUrl<'_>>, Vec<_>) = self.urls.iter().partition(|(_, url)| is_secure(url));
        if let Some((flag, url)) = secure.first().filter(|_| !has_certificate) {
            bail!("{flag} {url}: https needs {}", self.required_flags);
        }
        if let Some((flag, url)) = plain.first() {
            if !secure.is_empty() && self.has_one_scheme {
                bail!("{flag} {url}: all must be https, or all http");
            }
            if has_certificate || self.restricts_clients() {
                tracing::warn!(flag, url, "this URL is not https, so the TLS flags do not apply to it");
            }
        }
        Ok(!secure.is_empty())
    }

    fn allowed(&self) -> Result<Allowed> {
        Ok(match (self.common_names, self.hosts) {
            ([], []) => Allowed::Any,
            (names, []) => Allowed::CommonNames(names.to_vec()),
            ([], hosts) => Allowed::Hosts(hosts.to_vec()),
            (names, hosts) => {
                bail!("AllowedCNs and AllowedHostnames are mutually exclusive (cns={names:?}, hostnames={hosts:?})")
            }
        })
    }
}

impl TlsArgs {
    /// Builds the TLS settings for both listeners. Nothing is written to the data directory `dir` until [`ListenerTls::save_generated`].
    pub fn listeners(&self, clients: &[FlagUrl<'_>], peers: &[FlagUrl<'_>], dir: &Path) -> Result<ListenerTls> {
        let (mut generated, fixtures) = (Vec::new(), dir.join("fixtures"));
        let clients = self.client_tls(&self.client_flags(clients), &fixtures.join("client"), &mut generated)?;
        let peers = self.peer_tls(&self.peer_flags(peers), &fixtures.join("peer"), &mut generated)?;
        Ok(ListenerTls { clients, peers, generated })
    }

    fn client_flags<'a>(&'a self, urls: &'a [FlagUrl<'a>]) -> ListenerFlags<'a> {
        ListenerFlags {
            urls,
            has_one_scheme: false,
            required_flags: "--cert-file and --key-file, or --auto-tls",
            certificate: self.cert_file.as_deref().zip(self.key_file.as_deref()),
            auto: self.auto_tls,
            requires_client_cert: self.client_cert_auth,
            authority: self.trusted_ca_file.as_deref(),
            revoked: self.client_crl_file.as_deref(),
            common_names: &self.client_cert_allowed_cn,
            hosts: &self.client_cert_allowed_hostname,
        }
    }

    fn peer_flags<'a>(&'a self, urls: &'a [FlagUrl<'a>]) -> ListenerFlags<'a> {
        ListenerFlags {
            urls,
            has_one_scheme: true,
            required_flags: "--peer-cert-file, --peer-key-file and --peer-trusted-ca-file, or --peer-auto-tls",
            certificate: self.peer_cert_file.as_deref().zip(self.peer_key_file.as_deref()),
            auto: self.peer_auto_tls,
            requires_client_cert: self.peer_client_cert_auth,
            authority: self.peer_trusted_ca_file.as_deref(),
            revoked: self.peer_crl_file.as_deref(),
            common_names: &self.peer_cert_allowed_cn,
            hosts: &self.peer_cert_allowed_hostname,
        }
    }

    fn client_tls(
        &self,
        listener: &ListenerFlags<'_>,
        dir: &Path,
        generated: &mut Vec<(PathBuf, Identity)>,
    ) -> Result<Option<Arc<rustls::ServerConfig>>> {
        if !listener.is_secure()? {
            return Ok(None);
        }
        let clients = match listener.authority {
            // As in etcd, a CA file alone requires client certificates. --client-cert-auth also takes the user name from them.
            Some(file) => ClientAuth::Required(authorities(file)?),
            None if listener.restricts_clients() => {
                bail!("--client-cert-auth, --client-crl-file and --client-cert-allowed-hostname need --trusted-ca-file")
            }
            None => ClientAuth::None,
        };
        let policy = self.policy(listener)?;
        Ok(Some(Arc::new(policy.server_config(self.identity(listener, dir, generated)?, &clients, &[])?)))
    }

    fn peer_tls(&self, listener: &ListenerFlags<'_>, dir: &Path, generated: &mut Vec<(PathBuf, Identity)>) -> Result<Option<PeerTls>> {
        if listener.is_secure()? {
            return self.peer_configs(listener, dir, generated).map(Some);
        }
        if listener.certificate.is_none() && !listener.auto {
            return Ok(None);
        }
        // A cluster moves to https one member at a time, so a member on http must still be able to connect to those that have moved.
        let outgoing = self.peer_configs(listener, dir, generated).inspect_err(|error| {
            tracing::warn!(error = format!("{error:#}"), "peer TLS is not usable, so members with https URLs cannot be reached");
        });
        Ok(outgoing.ok().map(|both| PeerTls { server: None, ..both }))
    }

    fn peer_configs(&self, listener: &ListenerFlags<'_>, dir: &Path, generated: &mut Vec<(PathBuf, Identity)>) -> Result<PeerTls> {
        let policy = self.policy(listener)?;
        if listener.certificate.is_none() {
            // etcd silently ignores these flags here.
            if listener.restricts_clients() {
                bail!(
                    "--peer-auto-tls: generated certificates cannot be verified: remove the flags that restrict peer certificates, or \
                     use --peer-cert-file"
                );
            }
            tracing::warn!("--peer-auto-tls: peers are not authenticated; anyone who can reach the peer port can act as a member");
            let server = policy.server_config(self.identity(listener, dir, generated)?, &ClientAuth::None, &[])?;
            return Ok(PeerTls { server: Some(Arc::new(server)), client: Arc::new(unverified_client_config()?), callers: None });
        }
        let trusted = authorities(listener.authority.context("--peer-cert-file needs --peer-trusted-ca-file")?)?;
        let own = self.identity(listener, dir, generated)?;
        let client_identity = match self.peer_client_cert_file.as_deref().zip(self.peer_client_key_file.as_deref()) {
            Some((certificate, key)) => reload::identity(certificate, key)?,
            None => own.clone(),
        };
        Ok(PeerTls {
            server: Some(Arc::new(policy.server_config(own, &ClientAuth::Required(trusted.clone()), &[])?)),
            client: Arc::new(policy.client_config(trusted, Some(client_identity), &[])?),
            callers: (!self.peer_skip_client_san_verification).then(peer_san::verifier),
        })
    }

    fn policy(&self, listener: &ListenerFlags<'_>) -> Result<TlsPolicy> {
        let versions = versions(&self.tls_min_version, self.tls_max_version.as_deref())?;
        if !self.cipher_suites.is_empty() && !versions.contains(&&TLS12) {
            bail!("cipher suites cannot be configured when only TLS1.3 is enabled");
        }
        let revoked = listener.revoked.map(revocation_list).transpose()?;
        Ok(TlsPolicy { versions, suites: suites(&self.cipher_suites)?, allowed: listener.allowed()?, revoked })
    }

    /// A listener's certificate: the one from the flags, or else a generated one in the directory `dir`.
    fn identity(
        &self,
        listener: &ListenerFlags<'_>,
        dir: &Path,
        generated: &mut Vec<(PathBuf, Identity)>,
    ) -> Result<Arc<RotatingIdentity>> {
        if let Some((certificate, key)) = listener.certificate {
            return reload::identity(certificate, key);
        }
        let (certificate, key) = (dir.join(CERTIFICATE_FILE), dir.join(KEY_FILE));
        if certificate.exists() && key.exists() {
            return reload::identity(&certificate, &key)
                .with_context(|| format!("use {}; remove it to generate a new one", certificate.display()));
        }
        let fresh = generate_identity(listener.urls, YEAR * self.self_signed_cert_validity)?;
        let identity = RotatingIdentity::new(&fresh)?;
        generated.push((dir.to_owned(), fresh));
        Ok(identity)
    }
}

/// The TLS versions in a range, given by etcd's names.
fn versions(oldest: &str, newest: Option<&str>) -> Result<Vec<&'static SupportedProtocolVersion>> {
    Ok(match (oldest, newest) {
        ("TLS1.3", Some("TLS1.2")) => bail!("min version (TLS1.3) is greater than max version (TLS1.2)"),
        ("TLS1.3", _) => vec![&TLS13],
        (_, Some("TLS1.2")) => vec![&TLS12],
        _ => vec![&TLS13, &TLS12],
    })
}

/// The cipher suites that `names` selects; all if it is empty. As in Go, the suites of TLS 1.3 are always enabled.
fn suites(names: &[String]) -> Result<Vec<SupportedCipherSuite>> {
    let all = TlsPolicy::default().suites;
    // Go also accepts two suites without their `_SHA256` suffix.
    let full_name = |name: &String| if name.ends_with("_CHACHA20_POLY1305") { format!("{name}_SHA256") } else { name.clone() };
    let names: Vec<String> = names.iter().map(full_name).collect();
    let supported: Vec<String> = all.iter().map(go_name).collect();
    let unsupported: Vec<&str> = names.iter().filter(|name| !supported.contains(name)).map(String::as_str).collect();
    // Commonly copied lists include weak suites that rustls lacks. Skipping those only makes the selection stricter.
    if let Some(first) =
        unsupported.first().filter(|_| unsupported.len() == names.len() || unsupported.iter().any(|name| !name.starts_with("TLS_")))
    {
        bail!("--cipher-suites: unexpected TLS cipher suite {first:?}: the supported ones are {}", supported.join(", "));
    }
    if !unsupported.is_empty() {
        tracing::warn!(suites = unsupported.join(","), "ignoring unsupported suites in --cipher-suites");
    }
    Ok(all.into_iter().filter(|suite| names.is_empty() || suite.tls13().is_some() || names.contains(&go_name(suite))).collect())
}

fn go_name(suite: &SupportedCipherSuite) -> String {
    suite.suite().as_str().unwrap_or_default().replace("TLS13_", "TLS_")
}

/// Generates a certificate for the hosts of `urls`. The CA's key is discarded and its certificate appended, so that clients can use the
/// file as their CA.
fn generate_identity(urls: &[FlagUrl<'_>], lifetime: Duration) -> Result<Identity> {
    let now = SystemTime::now();
    let authority = Authority::create("etcd auto-tls", now, lifetime)?;
    let issued = authority.issue(&Profile::server("etcd", urls.iter().filter_map(|(_, url)| host(url)).collect(), lifetime), now)?;
    Ok(Identity { certificate_pem: issued.certificate_pem + authority.certificate_pem(), key_pem: issued.key_pem })
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use rustls::pki_types::ServerName;
    use tokio_rustls::{TlsAcceptor, TlsConnector};
    use tricorn_pki::{certificate_info, client_config};

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        tls: TlsArgs,
    }

    fn listeners(flags: &str, dir: &Path) -> Result<ListenerTls> {
        let line = TestCli::try_parse_from(std::iter::once("etcd").chain(flags.split_whitespace()))?;
        line.tls.listeners(&[("--listen-client-urls", "https://127.0.0.1:2379")], &[("--listen-peer-urls", "https://[::1]:2380")], dir)
    }

    /// A common setup gives local clients a plain http URL.
    #[tokio::test]
    async fn client_urls_may_mix_schemes_and_peer_urls_may_not() {
        let dir = tempfile::tempdir().unwrap();
        let line = TestCli::try_parse_from(["etcd", "--auto-tls", "--peer-auto-tls"]).unwrap();
        let both = [("--a", "https://127.0.0.1:1"), ("--b", "http://127.0.0.1:2")];
        assert!(line.tls.listeners(&both, &[], dir.path()).unwrap().clients.is_some());
        assert!(line.tls.listeners(&both[1..], &[], dir.path()).unwrap().clients.is_none());
        let refused = line.tls.listeners(&[], &both, dir.path()).err().unwrap().to_string();
        assert_eq!(refused, "--b http://127.0.0.1:2: all must be https, or all http");
    }

    #[test]
    fn contradictory_flags_are_refused() {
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
            let refused = listeners(flags, dir.path()).err().unwrap().to_string();
            assert!(refused.contains(expected), "{flags}: {refused}");
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn suites_and_versions_use_the_names_of_go_and_etcd() {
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
    async fn generated_certificates_are_saved_and_work_for_peers_and_clients() {
        let dir = tempfile::tempdir().unwrap();
        let flags = "--auto-tls --peer-auto-tls --self-signed-cert-validity 3";
        let first = listeners(flags, dir.path()).unwrap();
        first.save_generated().unwrap();
        let again = listeners(flags, dir.path()).unwrap();
        assert!(again.generated.is_empty(), "another certificate was made");

        let file = files::read(&dir.path().join("fixtures/client/cert.pem")).unwrap();
        let info = certificate_info(&file).unwrap();
        assert_eq!(info.names, ["127.0.0.1"]);
        assert!(info.remaining(SystemTime::now()).unwrap() > YEAR * 2);
        let trusting = Arc::new(client_config(&file, None, &[]).unwrap());
        let (here, there) = (first.peers.unwrap(), again.peers.unwrap());
        assert!(handshake_succeeds(again.clients.unwrap(), trusting, "127.0.0.1").await);
        assert!(handshake_succeeds(here.server.unwrap(), there.client, "m2.example").await);
    }

    async fn handshake_succeeds(server: Arc<rustls::ServerConfig>, client: Arc<rustls::ClientConfig>, name: &'static str) -> bool {
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        let accepted = TlsAcceptor::from(server).accept(theirs);
        let connected = TlsConnector::from(client).connect(ServerName::try_from(name).unwrap(), ours);
        matches!(tokio::join!(accepted, connected), (Ok(_), Ok(_)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_running_member_switches_to_another_ca() {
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
            let listeners = listeners(&flags.replace('M', dir.path().join(member).to_str().unwrap()), dir.path()).unwrap();
            (listeners.clients.unwrap(), listeners.peers.unwrap())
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
            tokio::time::sleep(reload::RELOAD_INTERVAL * 3 / 2).await;
            for (other, passes) in others.iter().zip(wanted) {
                assert_eq!(handshake_succeeds(clients.clone(), other.client.clone(), "m.example").await, passes);
                assert_eq!(handshake_succeeds(peers.server.clone().unwrap(), other.client.clone(), "m.example").await, passes);
                assert_eq!(handshake_succeeds(other.server.clone().unwrap(), peers.client.clone(), "m.example").await, passes);
            }
        }
    }
}
