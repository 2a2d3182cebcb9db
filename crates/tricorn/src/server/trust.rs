//! What makes a server one of its cluster's: two authorities and a signing key, and the certificates made from them.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use tricorn_pki::files::{read, read_identity, write_identity, write_private, write_public};
use tricorn_pki::{Authority, Credentials, Identity, Kubeconfig, Profile, RotatingIdentity, ServiceAccountKey, certificate_info};

use crate::protocol::{RENEW_BEFORE, ServerKit};

const HOUR: Duration = Duration::from_hours(1);
/// So long after its start a server looks at its certificates again.
const FIRST_LOOK: Duration = Duration::from_secs(15);
/// How long an authority is good for.
const AUTHORITY_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// How long what it issues is good for.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_hours(365 * 24);

/// The secrets of a cluster; the same on every server.
pub struct Trust {
    /// Signs servers, nodes and users.
    pub ca: Authority,
    /// Signs members and clients of the store.
    pub etcd_ca: Authority,
    /// Signs service account tokens.
    pub service_account: Arc<ServiceAccountKey>,
}

impl Trust {
    /// The secrets of a new cluster.
    pub fn create() -> Result<Self> {
        let now = SystemTime::now();
        Ok(Self {
            ca: Authority::create("tricorn-ca", now, AUTHORITY_LIFETIME)?,
            etcd_ca: Authority::create("tricorn-etcd-ca", now, AUTHORITY_LIFETIME)?,
            service_account: Arc::new(ServiceAccountKey::create()?),
        })
    }

    /// The secrets in `pki`, or none when there are none yet.
    pub fn load(pki: &Path) -> Result<Option<Self>> {
        // The last one that is written: with it, all are there.
        if !pki.join("service-account.key").exists() {
            return Ok(None);
        }
        let authority = |name: &str| -> Result<Authority> {
            let pair = read_identity(pki, name)?;
            Ok(Authority::from_pem(&pair.certificate_pem, &pair.key_pem)?)
        };
        let key = ServiceAccountKey::from_pem(&read(&pki.join("service-account.key"))?)?;
        Ok(Some(Self { ca: authority("ca")?, etcd_ca: authority("etcd-ca")?, service_account: Arc::new(key) }))
    }

    /// The secrets that another server has handed over.
    pub fn from_kit(kit: &ServerKit) -> Result<Self> {
        Ok(Self {
            ca: Authority::from_pem(&kit.ca_crt, &kit.ca_key)?,
            etcd_ca: Authority::from_pem(&kit.etcd_ca_crt, &kit.etcd_ca_key)?,
            service_account: Arc::new(ServiceAccountKey::from_pem(&kit.service_account_key)?),
        })
    }

    /// Puts the secrets into `pki`, readable by their owner only.
    pub fn save(&self, pki: &Path) -> Result<()> {
        for (name, authority) in [("ca", &self.ca), ("etcd-ca", &self.etcd_ca)] {
            let pair = Identity { certificate_pem: authority.certificate_pem().to_owned(), key_pem: authority.key_pem() };
            write_identity(pki, name, &pair)?;
        }
        write_public(&pki.join("service-account.pub"), &self.service_account.public_pem())?;
        write_private(&pki.join("service-account.key"), &self.service_account.private_pem())?;
        Ok(())
    }
}

/// The names at which a server answers.
#[derive(Clone, Debug)]
pub struct Names {
    /// Its own name.
    pub name: String,
    /// Where others reach it.
    pub address: IpAddr,
    /// The address of the Service `kubernetes`.
    pub service: IpAddr,
    /// The cluster's DNS domain.
    pub domain: String,
    /// What the administrator adds.
    pub further: Vec<String>,
}

impl Names {
    /// What the server's certificate names: this, and what leads to any server.
    pub fn all(&self) -> Vec<String> {
        let mut names = vec![self.name.clone(), self.address.to_string(), "localhost".into(), "127.0.0.1".into(), "::1".into()];
        names.extend(["kubernetes", "kubernetes.default", "kubernetes.default.svc"].map(str::to_owned));
        names.extend([format!("kubernetes.default.svc.{}", self.domain), self.service.to_string()]);
        names.extend(self.further.iter().cloned());
        names.sort();
        names.dedup();
        names
    }
}

/// The certificates of one server, exchanged for new ones in time, while connections are open.
pub struct Certificates {
    trust: Arc<Trust>,
    /// The server's data directory.
    data: PathBuf,
    /// Where its administrator finds the API.
    url: String,
    names: Names,
    /// Held while files are written: no key may come to lie beside the certificate of another.
    writing: Mutex<()>,
    /// For the API and for clients of the store.
    pub server: Arc<RotatingIdentity>,
    /// Between members.
    pub peer: Arc<RotatingIdentity>,
    /// Towards kubelets.
    pub kubelet_client: Arc<RotatingIdentity>,
}

/// The file name of each certificate, and whether the store's authority issues it.
const ISSUED: [(&str, bool); 5] = [("server", false), ("kubelet-client", false), ("admin", false), ("peer", true), ("etcd-client", true)];

impl Certificates {
    /// Issues what is missing in `pki` of the data directory, runs out soon, or names other names than `names`.
    pub fn issue(trust: Arc<Trust>, data: &Path, url: String, names: Names) -> Result<Self> {
        let pki = data.join("pki");
        issue_certificates(&trust, &pki, &names, Which::Due)?;
        let rotating = |name: &str| -> Result<_> { Ok(RotatingIdentity::new(&read_identity(&pki, name)?)?) };
        Ok(Self {
            server: rotating("server")?,
            peer: rotating("peer")?,
            kubelet_client: rotating("kubelet-client")?,
            trust,
            data: data.to_owned(),
            url,
            names,
            writing: Mutex::default(),
        })
    }

    /// Looks whether something runs out, or has not begun, and issues it anew: once an hour, and more often at first, when clocks are set.
    pub async fn keep(self: Arc<Self>) {
        for pause in std::iter::successors(Some(FIRST_LOOK), |pause| Some(HOUR.min(*pause * 2))) {
            tokio::time::sleep(pause).await;
            if let Err(error) = self.renew(Which::Due) {
                tracing::error!(error = format!("{error:#}"), "renew certificates: another try follows within an hour");
            }
        }
    }

    /// Issues everything anew, with new keys, however long the old is good for. New connections show it. Returns until when it is good.
    pub fn rotate(&self) -> Result<SystemTime> {
        self.renew(Which::All)?;
        Ok(certificate_info(&read(&self.data.join("pki/server.crt"))?)?.not_after)
    }

    fn renew(&self, which: Which) -> Result<()> {
        let _writing = self.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let pki = self.data.join("pki");
        for name in issue_certificates(&self.trust, &pki, &self.names, which)? {
            tracing::info!(certificate = name, "renewed");
        }
        for (name, identity) in [("server", &self.server), ("peer", &self.peer), ("kubelet-client", &self.kubelet_client)] {
            identity.replace(&read_identity(&pki, name)?)?;
        }
        self.write_kubeconfig()
    }

    /// Leaves the administrator's kubeconfig in the data directory.
    pub fn write_kubeconfig(&self) -> Result<()> {
        let kubeconfig = Kubeconfig {
            cluster: "tricorn".into(),
            server: self.url.clone(),
            authority_pem: self.trust.ca.certificate_pem().to_owned(),
            user: "admin".into(),
            credentials: Credentials::Certificate(read_identity(&self.data.join("pki"), "admin")?),
            namespace: None,
        };
        Ok(write_private(&self.data.join("kubeconfig"), &kubeconfig.to_yaml())?)
    }
}

/// Which certificates are issued.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Which {
    /// Those that cannot stay as they are.
    Due,
    All,
}

fn profile(names: &Names, name: &str) -> Profile {
    match name {
        "server" => Profile::server("kube-apiserver", names.all(), CERTIFICATE_LIFETIME),
        "kubelet-client" => Profile::client("kube-apiserver-kubelet-client", &[], CERTIFICATE_LIFETIME),
        "admin" => Profile::client("system:admin", &["system:masters"], CERTIFICATE_LIFETIME),
        "peer" => Profile::peer(names.name.clone(), names.all(), CERTIFICATE_LIFETIME),
        _ => Profile::client("root", &[], CERTIFICATE_LIFETIME),
    }
}

/// Puts new certificates, each with a new key, into `pki`, and returns their names.
fn issue_certificates(trust: &Trust, pki: &Path, names: &Names, which: Which) -> Result<Vec<&'static str>> {
    let now = SystemTime::now();
    let mut issued = Vec::new();
    for (name, of_store) in ISSUED {
        let authority = if of_store { &trust.etcd_ca } else { &trust.ca };
        let profile = profile(names, name);
        if which == Which::Due && can_stay(pki, name, &profile, authority, now) {
            continue;
        }
        let identity = authority.issue(&profile, now)?;
        write_identity(pki, name, &identity).with_context(|| format!("keep the certificate {name}"))?;
        issued.push(name);
    }
    Ok(issued)
}

fn can_stay(pki: &Path, name: &str, profile: &Profile, authority: &Authority, now: SystemTime) -> bool {
    let Ok(known) = read_identity(pki, name) else { return false };
    let (Ok(info), Ok(ca)) = (certificate_info(&known.certificate_pem), certificate_info(authority.certificate_pem())) else {
        return false;
    };
    let mut said = info.names.clone();
    said.sort();
    // It was issued while the clock was ahead; unless that is behind now, as at the start of a machine without a battery.
    let is_early = (ca.not_before..info.not_before).contains(&now);
    // A server that ended while it wrote has left a new key beside the old certificate.
    RotatingIdentity::new(&known).is_ok()
        && !is_early
        && said == profile.names
        && authority.has_issued(&known.certificate_pem)
        && info.remaining(now).is_some_and(|left| left > RENEW_BEFORE)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rustls::client::ResolvesClientCert;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    use super::*;

    fn names(further: &[&str]) -> Names {
        Names {
            name: "s1".into(),
            address: IpAddr::from([172, 30, 0, 11]),
            service: IpAddr::from([10, 43, 0, 1]),
            domain: "cluster.local".into(),
            further: further.iter().map(ToString::to_string).collect(),
        }
    }

    fn issued(trust: &Arc<Trust>, data: &Path, further: &[&str]) -> Certificates {
        Certificates::issue(trust.clone(), data, "https://172.30.0.11:6443".into(), names(further)).unwrap()
    }

    #[test]
    fn secrets_come_back_and_certificates_follow_the_names() {
        let dir = tempfile::tempdir().unwrap();
        let pki = dir.path().join("pki");
        assert!(Trust::load(&pki).unwrap().is_none());
        let trust = Arc::new(Trust::create().unwrap());
        trust.save(&pki).unwrap();
        assert_eq!(Trust::load(&pki).unwrap().unwrap().ca.hash(), trust.ca.hash());
        issued(&trust, dir.path(), &[]);
        let first = read_identity(&pki, "server").unwrap().certificate_pem;
        issued(&trust, dir.path(), &[]);
        assert_eq!(read_identity(&pki, "server").unwrap().certificate_pem, first, "nothing has changed");
        issued(&trust, dir.path(), &["api.example.org"]);
        let second = read_identity(&pki, "server").unwrap().certificate_pem;
        assert!(certificate_info(&second).unwrap().names.contains(&"api.example.org".to_owned()));
        let admin = certificate_info(&read_identity(&pki, "admin").unwrap().certificate_pem).unwrap();
        assert_eq!(admin.subject.organizations, ["system:masters"]);
    }

    /// As in the directory of a server that failed to begin a cluster of its own, and then joins one.
    #[test]
    fn certificates_of_another_cluster_do_not_stay() {
        let dir = tempfile::tempdir().unwrap();
        let [first, second] = [(); 2].map(|()| {
            issued(&Arc::new(Trust::create().unwrap()), dir.path(), &[]);
            ISSUED.map(|(name, _)| read_identity(&dir.path().join("pki"), name).unwrap().certificate_pem)
        });
        assert!(first.iter().all(|certificate| !second.contains(certificate)));
    }

    #[test]
    fn a_certificate_from_the_future_does_not_stay() {
        let (dir, trust, now) = (tempfile::tempdir().unwrap(), Trust::create().unwrap(), SystemTime::now());
        let profile = profile(&names(&[]), "server");
        let stays = |made: SystemTime, now: SystemTime| {
            write_identity(dir.path(), "server", &trust.ca.issue(&profile, made).unwrap()).unwrap();
            can_stay(dir.path(), "server", &profile, &trust.ca, now)
        };
        assert_eq!([stays(now, now), stays(now + HOUR * 48, now), stays(now, SystemTime::UNIX_EPOCH)], [true, false, true]);
    }

    #[test]
    fn what_is_rotated_is_new_on_disk_and_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let pki = dir.path().join("pki");
        let certificates = issued(&Arc::new(Trust::create().unwrap()), dir.path(), &[]);
        let keys = || ISSUED.map(|(name, _)| read_identity(&pki, name).unwrap().key_pem);
        let old = keys();
        certificates.renew(Which::Due).unwrap();
        assert_eq!(keys(), old, "nothing is due");

        let end = certificates.rotate().unwrap();
        for ((name, _), (old, new)) in ISSUED.iter().zip(old.iter().zip(&keys())) {
            assert_ne!(old, new, "{name}");
            assert_eq!(certificate_info(&read_identity(&pki, name).unwrap().certificate_pem).unwrap().not_after, end, "{name}");
        }
        let in_use = [("server", &certificates.server), ("peer", &certificates.peer), ("kubelet-client", &certificates.kubelet_client)];
        for (name, identity) in in_use {
            let written = CertificateDer::from_pem_slice(read_identity(&pki, name).unwrap().certificate_pem.as_bytes()).unwrap();
            assert_eq!(identity.resolve(&[], &[]).unwrap().cert, [written], "{name}");
        }
        let kubeconfig = read(&dir.path().join("kubeconfig")).unwrap();
        certificates.write_kubeconfig().unwrap();
        assert_eq!(read(&dir.path().join("kubeconfig")).unwrap(), kubeconfig, "it holds the administrator's new certificate");
    }

    #[test]
    fn a_key_that_is_newer_than_its_certificate_stops_nobody() {
        let dir = tempfile::tempdir().unwrap();
        let (pki, trust) = (dir.path().join("pki"), Arc::new(Trust::create().unwrap()));
        for (name, _) in ISSUED {
            issued(&trust, dir.path(), &[]);
            write_private(&pki.join(format!("{name}.key")), &tricorn_pki::new_key().unwrap().0).unwrap();
            issued(&trust, dir.path(), &[]);
            RotatingIdentity::new(&read_identity(&pki, name).unwrap()).unwrap();
        }
    }
}
