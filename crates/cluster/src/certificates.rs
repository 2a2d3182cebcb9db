//! Issuing and renewing the certificates of one server, and its administrator's kubeconfig.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use tokio::sync::watch;
use tricorn_apiserver::{ExtensionAuthorities, FrontProxy};
use tricorn_client::{ClientIdentity, RemoteConfig, Servers, remote};
use tricorn_net::Backoff;
use tricorn_pki::files::{read, read_identity, write_identity, write_private};
use tricorn_pki::{Authorities, Authority, Credentials, Kubeconfig, Profile, RotatingIdentity, ServiceAccountKey, certificate_info};

use crate::keys::{ClusterKeys, KeySet};
use crate::protocol::{RENEW_BEFORE, Rotation};

const MAX_CHECK_INTERVAL: Duration = Duration::from_hours(1);
/// The delay of the first renewal check after startup. It doubles up to [`MAX_CHECK_INTERVAL`].
const FIRST_CHECK_DELAY: Duration = Duration::from_secs(15);
/// The lifetime of the certificates of servers, agents and the administrator.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(365 * 24);
/// The lifetime of the certificate for a request to another server. It is used at once, but clocks may differ.
const ADMIN_CLIENT_LIFETIME: Duration = Duration::from_hours(1);
/// The common name by which kubelets recognize an API server.
pub const KUBELET_CLIENT: &str = "kube-apiserver-kubelet-client";

/// The sources of the subject alternative names in a server's certificates.
#[derive(Clone, Debug)]
pub struct ServerNames {
    /// The server's name.
    pub name: String,
    /// Its advertised address.
    pub address: IpAddr,
    /// The address of the Service `kubernetes`.
    pub service: IpAddr,
    /// The cluster's DNS domain.
    pub domain: String,
    /// The values of `--tls-san`.
    pub extra_sans: Vec<String>,
}

impl ServerNames {
    /// All subject alternative names, sorted: the server's own, and those that reach any API server.
    pub fn all(&self) -> Vec<String> {
        let mut names = vec![self.name.clone(), self.address.to_string(), "localhost".into(), "127.0.0.1".into(), "::1".into()];
        names.extend(["kubernetes", "kubernetes.default", "kubernetes.default.svc"].map(str::to_owned));
        names.extend([format!("kubernetes.default.svc.{}", self.domain), self.service.to_string()]);
        // Addresses are compared with those of a certificate, which have their canonical spelling.
        names
            .extend(self.extra_sans.iter().map(|name| name.parse::<IpAddr>().map_or_else(|_| name.clone(), |address| address.to_string())));
        names.sort();
        names.dedup();
        names
    }
}

/// The certificates of one server, and the cluster's keys. Renewal and rotation replace them without closing open connections.
pub struct ServerCertificates {
    keys: watch::Sender<Arc<ClusterKeys>>,
    /// The server's data directory.
    data_dir: PathBuf,
    /// The server URL in the administrator's kubeconfig.
    api_url: String,
    names: ServerNames,
    /// Serializes renewals, so that a key file always matches its certificate file.
    write_lock: Mutex<()>,
    /// The serving certificate of the Kubernetes API and the etcd API.
    pub server: Arc<RotatingIdentity>,
    /// The certificate for connections between store members.
    pub peer: Arc<RotatingIdentity>,
    /// The client certificate for connections to kubelets.
    pub kubelet_client: Arc<RotatingIdentity>,
    /// The client certificate for connections to extension API servers.
    pub front_proxy_client: Arc<RotatingIdentity>,
    /// Verifies clients of the API, and kubelets.
    pub authorities: Arc<Authorities>,
    /// Verifies members and clients of the store.
    pub etcd_authorities: Arc<Authorities>,
    /// Signs and verifies service account tokens.
    pub service_account: Arc<ServiceAccountKey>,
    extension_authorities: watch::Sender<ExtensionAuthorities>,
}

/// The file name of each certificate.
const CERTIFICATES: [&str; 6] = ["server", "kubelet-client", "front-proxy-client", "admin", "peer", "etcd-client"];

impl ServerCertificates {
    /// Loads the certificates in `pki/`, first issuing those that are missing, expire soon or do not match `names`.
    pub fn issue(keys: Arc<ClusterKeys>, data_dir: &Path, api_url: String, names: ServerNames) -> Result<Self> {
        let pki = data_dir.join("pki");
        issue_certificates(&keys, &pki, &names, Renewal::Due)?;
        // A server whose disk is full must still start.
        if let Err(error) = keys.update_files(&pki) {
            tracing::warn!(error = format!("{error:#}"), "failed to write a file of the cluster's keys");
        }
        let rotating = |name: &str| -> Result<_> { Ok(RotatingIdentity::new(&read_identity(&pki, name)?)?) };
        let certificates = Self {
            server: rotating("server")?,
            peer: rotating("peer")?,
            kubelet_client: rotating("kubelet-client")?,
            front_proxy_client: rotating("front-proxy-client")?,
            authorities: Authorities::new(&keys.trusted_ca_pem())?,
            etcd_authorities: Authorities::new(keys.etcd_ca.certificate_pem())?,
            // A copy, because it is replaced in place.
            service_account: Arc::new(ServiceAccountKey::from_pem(&keys.service_account.private_pem())?),
            extension_authorities: watch::Sender::default(),
            keys: watch::Sender::new(keys.clone()),
            data_dir: data_dir.to_owned(),
            api_url,
            names,
            write_lock: Mutex::default(),
        };
        certificates.trust(&keys)?;
        Ok(certificates)
    }

    /// The cluster's current keys. A rotation replaces them, so do not keep the result.
    pub fn keys(&self) -> Arc<ClusterKeys> {
        self.keys.borrow().clone()
    }

    /// Tells of each phase of a rotation, once this server is in it.
    pub fn watch_keys(&self) -> watch::Receiver<Arc<ClusterKeys>> {
        self.keys.subscribe()
    }

    /// Saves and uses the keys of `rotation`, which may need the `received` ones. Does nothing if this server is already that far.
    pub(crate) fn follow(&self, rotation: &Rotation, received: Option<&KeySet>) -> Result<()> {
        let _guard = self.write_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let current = self.keys();
        if current.rotation.as_ref().is_some_and(|own| own == rotation || own.position() > rotation.position()) {
            return Ok(());
        }
        let keys = current.at(rotation, received).context("this server lacks the keys of the rotation")?;
        keys.update_files(&self.data_dir.join("pki"))?;
        self.trust(&keys)?;
        self.renew_with(&keys, Renewal::Due)?;
        self.keys.send_replace(Arc::new(keys));
        tracing::info!(phase = ?rotation.phase, "entered a phase of the rotation of the cluster's keys");
        Ok(())
    }

    /// Makes all verifiers accept `keys`, and no others.
    fn trust(&self, keys: &ClusterKeys) -> Result<()> {
        self.authorities.replace(&keys.trusted_ca_pem())?;
        self.etcd_authorities.replace(&keys.trusted_pem(|keys| &keys.etcd_ca))?;
        self.service_account.replace(&keys.service_account, keys.other.as_ref().map(|other| &*other.service_account));
        let (ca_pem, client_ca_pem) = (keys.trusted_pem(|keys| &keys.front_proxy_ca), keys.trusted_ca_pem());
        self.extension_authorities.send_replace(ExtensionAuthorities { ca_pem, client_ca_pem });
        Ok(())
    }

    /// A client of the API at `url` that authenticates as an administrator for the next hour. It is for requests to other servers.
    pub fn admin_client(&self, url: &str) -> Result<kube::Client> {
        let keys = self.keys();
        let identity = keys.ca.issue(&Profile::client("tricorn:server", &["system:masters"], ADMIN_CLIENT_LIFETIME), SystemTime::now())?;
        Ok(remote(&RemoteConfig {
            servers: Servers::new(&[url.parse()?])?,
            ca_pem: keys.trusted_ca_pem(),
            identity: Some(Arc::new(ClientIdentity::new(&identity.certificate_pem, &identity.key_pem)?)),
            bearer_token: None,
            default_namespace: "default".into(),
        })?)
    }

    /// Renews certificates that expire soon or are not valid yet. Checks hourly, and more often after startup, when NTP may step the clock.
    pub async fn renew_periodically(self: Arc<Self>) {
        for delay in Backoff::new(FIRST_CHECK_DELAY, MAX_CHECK_INTERVAL).delays() {
            tokio::time::sleep(delay).await;
            if let Err(error) = self.renew(Renewal::Due) {
                tracing::error!(error = format!("{error:#}"), "failed to renew certificates; retrying within an hour");
            }
        }
    }

    /// Replaces all keys and certificates, whatever their remaining lifetime, and returns the new expiry time.
    pub fn rotate(&self) -> Result<SystemTime> {
        self.renew(Renewal::All)?;
        Ok(certificate_info(&read(&self.data_dir.join("pki/server.crt"))?)?.not_after)
    }

    fn renew(&self, which: Renewal) -> Result<()> {
        let _guard = self.write_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.renew_with(&self.keys(), which)
    }

    /// The caller holds `write_lock`.
    fn renew_with(&self, keys: &ClusterKeys, which: Renewal) -> Result<()> {
        let pki = self.data_dir.join("pki");
        for name in issue_certificates(keys, &pki, &self.names, which)? {
            tracing::info!(certificate = name, "renewed a certificate");
        }
        for (name, identity) in self.in_use() {
            identity.replace(&read_identity(&pki, name)?)?;
        }
        self.write_kubeconfig_with(keys)
    }

    /// The certificates that are held in memory, by file name.
    fn in_use(&self) -> [(&str, &RotatingIdentity); 4] {
        [
            ("server", &self.server),
            ("peer", &self.peer),
            ("kubelet-client", &self.kubelet_client),
            ("front-proxy-client", &self.front_proxy_client),
        ]
    }

    /// What the API server needs to proxy requests to extension API servers.
    pub fn front_proxy(&self) -> FrontProxy {
        FrontProxy { authorities: self.extension_authorities.subscribe(), identity: self.front_proxy_client.clone() }
    }

    /// Writes the administrator's kubeconfig to the data directory.
    pub fn write_kubeconfig(&self) -> Result<()> {
        let _guard = self.write_lock.lock().unwrap_or_else(PoisonError::into_inner);
        self.write_kubeconfig_with(&self.keys())
    }

    fn write_kubeconfig_with(&self, keys: &ClusterKeys) -> Result<()> {
        let kubeconfig = Kubeconfig {
            cluster: "tricorn".into(),
            server: self.api_url.clone(),
            authority_pem: keys.trusted_ca_pem(),
            user: "admin".into(),
            credentials: Credentials::Certificate(read_identity(&self.data_dir.join("pki"), "admin")?),
            namespace: None,
        };
        Ok(write_private(&self.data_dir.join("kubeconfig"), &kubeconfig.to_yaml())?)
    }
}

/// Which certificates are issued.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Renewal {
    /// Those that fail [`is_still_valid`].
    Due,
    All,
}

/// The issuer and the content of the certificate with the file name `name`.
fn profile<'a>(keys: &'a ClusterKeys, names: &ServerNames, name: &str) -> (&'a Authority, Profile) {
    match name {
        "server" => (&keys.ca, Profile::server("kube-apiserver", names.all(), CERTIFICATE_LIFETIME)),
        "kubelet-client" => (&keys.ca, Profile::client(KUBELET_CLIENT, &[], CERTIFICATE_LIFETIME)),
        "front-proxy-client" => (&keys.front_proxy_ca, Profile::client(FrontProxy::CLIENT_NAME, &[], CERTIFICATE_LIFETIME)),
        "admin" => (&keys.ca, Profile::client("system:admin", &["system:masters"], CERTIFICATE_LIFETIME)),
        "peer" => (&keys.etcd_ca, Profile::peer(names.name.clone(), names.all(), CERTIFICATE_LIFETIME)),
        _ => (&keys.etcd_ca, Profile::client("root", &[], CERTIFICATE_LIFETIME)),
    }
}

/// Issues certificates with new keys into `pki`, and returns their names.
fn issue_certificates(keys: &ClusterKeys, pki: &Path, names: &ServerNames, which: Renewal) -> Result<Vec<&'static str>> {
    let now = SystemTime::now();
    let mut issued = Vec::new();
    for name in CERTIFICATES {
        let (authority, profile) = profile(keys, names, name);
        if which == Renewal::Due && is_still_valid(pki, name, &profile, authority, now) {
            continue;
        }
        let identity = authority.issue(&profile, now)?;
        write_identity(pki, name, &identity).with_context(|| format!("save the certificate {name}"))?;
        issued.push(name);
    }
    Ok(issued)
}

fn is_still_valid(pki: &Path, name: &str, profile: &Profile, authority: &Authority, now: SystemTime) -> bool {
    let Ok(existing) = read_identity(pki, name) else { return false };
    let (Ok(info), Ok(ca)) = (certificate_info(&existing.certificate_pem), certificate_info(authority.certificate_pem())) else {
        return false;
    };
    let mut sans = info.names.clone();
    sans.sort();
    // Issued while the clock was ahead. A time before the CA's creation means that the clock is behind now, as on a machine without an RTC
    // battery.
    let is_early = (ca.not_before..info.not_before).contains(&now);
    // A crash during a write can leave a new key with the old certificate.
    RotatingIdentity::new(&existing).is_ok()
        && !is_early
        && sans == profile.names
        && authority.has_issued(&existing.certificate_pem)
        && info.remaining(now).is_some_and(|left| left > RENEW_BEFORE)
}

#[cfg(test)]
mod tests {
    use rustls::client::ResolvesClientCert;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    use super::*;

    fn names(extra_sans: &[&str]) -> ServerNames {
        ServerNames {
            name: "s1".into(),
            address: IpAddr::from([172, 30, 0, 11]),
            service: IpAddr::from([10, 43, 0, 1]),
            domain: "cluster.local".into(),
            extra_sans: extra_sans.iter().map(ToString::to_string).collect(),
        }
    }

    fn issued(keys: &Arc<ClusterKeys>, data_dir: &Path, extra_sans: &[&str]) -> ServerCertificates {
        ServerCertificates::issue(keys.clone(), data_dir, "https://172.30.0.11:6443".into(), names(extra_sans)).unwrap()
    }

    #[test]
    fn keys_are_reloaded_and_certificates_are_reissued_when_names_change() {
        let dir = tempfile::tempdir().unwrap();
        let pki = dir.path().join("pki");
        assert!(ClusterKeys::load(&pki).unwrap().is_none());
        let keys = Arc::new(ClusterKeys::create().unwrap());
        keys.save(&pki).unwrap();
        assert_eq!(ClusterKeys::load(&pki).unwrap().unwrap().ca.hash(), keys.ca.hash());
        issued(&keys, dir.path(), &[]);
        let first = read_identity(&pki, "server").unwrap().certificate_pem;
        issued(&keys, dir.path(), &[]);
        assert_eq!(read_identity(&pki, "server").unwrap().certificate_pem, first, "nothing has changed");
        issued(&keys, dir.path(), &["api.example.org"]);
        let second = read_identity(&pki, "server").unwrap().certificate_pem;
        assert!(certificate_info(&second).unwrap().names.contains(&"api.example.org".to_owned()));
        let admin = certificate_info(&read_identity(&pki, "admin").unwrap().certificate_pem).unwrap();
        assert_eq!(admin.subject.organizations, ["system:masters"]);
    }

    #[test]
    fn servers_agree_on_a_separate_front_proxy_ca_without_storing_it() {
        let (dir, keys) = (tempfile::tempdir().unwrap(), Arc::new(ClusterKeys::create().unwrap()));
        let pki = dir.path().join("pki");
        keys.save(&pki).unwrap();
        let front_proxy = issued(&keys, dir.path(), &[]).front_proxy();
        let loaded = ClusterKeys::load(&pki).unwrap().unwrap();
        assert_eq!(loaded.front_proxy_ca.certificate_pem(), front_proxy.authorities.borrow().ca_pem);
        for name in CERTIFICATES {
            let certificate = read_identity(&pki, name).unwrap().certificate_pem;
            let issuers = [&loaded.ca, &loaded.etcd_ca, &loaded.front_proxy_ca].map(|authority| authority.has_issued(&certificate));
            assert_eq!(issuers == [false, false, true], name == "front-proxy-client", "{name}");
        }
        let client = certificate_info(&read_identity(&pki, "front-proxy-client").unwrap().certificate_pem).unwrap();
        assert_eq!(client.subject.common_name, "system:auth-proxy");
    }

    /// This happens when a server fails to create its own cluster and then joins another.
    #[test]
    fn certificates_of_another_cluster_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second] = [(); 2].map(|()| {
            issued(&Arc::new(ClusterKeys::create().unwrap()), dir.path(), &[]);
            CERTIFICATES.map(|name| read_identity(&dir.path().join("pki"), name).unwrap().certificate_pem)
        });
        assert!(first.iter().all(|certificate| !second.contains(certificate)));
    }

    #[test]
    fn a_certificate_from_the_future_is_replaced() {
        let (dir, keys, now) = (tempfile::tempdir().unwrap(), ClusterKeys::create().unwrap(), SystemTime::now());
        let (_, profile) = profile(&keys, &names(&[]), "server");
        let stays = |made: SystemTime, now: SystemTime| {
            write_identity(dir.path(), "server", &keys.ca.issue(&profile, made).unwrap()).unwrap();
            is_still_valid(dir.path(), "server", &profile, &keys.ca, now)
        };
        assert_eq!([stays(now, now), stays(now + Duration::from_hours(48), now), stays(now, SystemTime::UNIX_EPOCH)], [true, false, true]);
    }

    #[test]
    fn rotation_replaces_certificates_on_disk_and_in_memory() {
        let dir = tempfile::tempdir().unwrap();
        let pki = dir.path().join("pki");
        let certificates = issued(&Arc::new(ClusterKeys::create().unwrap()), dir.path(), &[]);
        let keys = || CERTIFICATES.map(|name| read_identity(&pki, name).unwrap().key_pem);
        let old = keys();
        certificates.renew(Renewal::Due).unwrap();
        assert_eq!(keys(), old, "nothing is due");

        let end = certificates.rotate().unwrap();
        for (name, (old, new)) in CERTIFICATES.iter().zip(old.iter().zip(&keys())) {
            assert_ne!(old, new, "{name}");
            assert_eq!(certificate_info(&read_identity(&pki, name).unwrap().certificate_pem).unwrap().not_after, end, "{name}");
        }
        for (name, identity) in certificates.in_use() {
            let written = CertificateDer::from_pem_slice(read_identity(&pki, name).unwrap().certificate_pem.as_bytes()).unwrap();
            assert_eq!(identity.resolve(&[], &[]).unwrap().cert, [written], "{name}");
        }
        let kubeconfig = read(&dir.path().join("kubeconfig")).unwrap();
        certificates.write_kubeconfig().unwrap();
        assert_eq!(read(&dir.path().join("kubeconfig")).unwrap(), kubeconfig, "it holds the administrator's new certificate");
    }

    #[test]
    fn a_key_that_does_not_match_its_certificate_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let (pki, keys) = (dir.path().join("pki"), Arc::new(ClusterKeys::create().unwrap()));
        for name in CERTIFICATES {
            issued(&keys, dir.path(), &[]);
            write_private(&pki.join(format!("{name}.key")), &tricorn_pki::new_key().unwrap().0).unwrap();
            issued(&keys, dir.path(), &[]);
            RotatingIdentity::new(&read_identity(&pki, name).unwrap()).unwrap();
        }
    }
}
