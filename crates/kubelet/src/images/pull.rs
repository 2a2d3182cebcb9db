//! Pulls images through CRI: tries each credential in turn, and runs one pull for all pods that ask for the same at the same time.
//!
//! containerd offers a request's credential to every mirror unless the request names a server address. Each attempt here names one, so a
//! credential reaches only the host that it is stored under.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, WeakShared};
use tricorn_proto::cri;

use super::access::PullRecords;
use super::credentials::{Credential, Keyring, SecretId};
use super::origin::{self, Origins};
use super::progress;
use super::reference::Reference;
use super::registries::{Registries, api_host, registry_name};
use crate::config::KubeletConfig;
use crate::cri::Cri;
use crate::error::{Error, Result};
use crate::pod::image::FailedPull;

/// Credentials from a pod's Secrets that are tried at one host.
const CREDENTIALS_LIMIT: usize = 16;

/// A credential for one host.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Login {
    host: String,
    credential: Credential,
    /// None if it is the node's, from `registries.yaml`.
    secret: Option<SecretId>,
}

impl Login {
    fn auth(&self) -> cri::AuthConfig {
        let Credential { username, secret } = self.credential.clone();
        let (password, identity_token) = if username.is_empty() { (String::new(), secret) } else { (secret, String::new()) };
        cri::AuthConfig { username, password, identity_token, server_address: format!("https://{}", self.host), ..Default::default() }
    }

    /// What shows that a pod has this login: the same Secret, whose password may have been rotated, or the same credential.
    fn proofs(&self) -> Vec<String> {
        let Some(secret) = &self.secret else { return Vec::new() };
        let proofs =
            [format!("{}\0{}", self.host, secret.uid), format!("{}\0{}\0{}", self.host, self.credential.username, self.credential.secret)];
        proofs.iter().map(|proof| tricorn_pki::sha256_hex(proof.as_bytes())).collect()
    }
}

/// The hosts that containerd asks for an image, in order: its mirrors, then its registry.
fn hosts<'a>(registries: &'a Registries, reference: &'a Reference) -> impl Iterator<Item = &'a str> {
    registries.endpoints(&reference.registry).iter().map(|endpoint| endpoint.host.as_str()).chain([api_host(&reference.registry)])
}

/// The credentials to try for an image, in the order of its hosts; for one host, the pod's before the node's.
fn logins(registries: &Registries, keyring: &Keyring, reference: &Reference) -> Vec<Login> {
    let mut logins: Vec<Login> = Vec::new();
    for host in hosts(registries, reference) {
        let of_pod = keyring.lookup(registry_name(host), &reference.repository).into_iter().take(CREDENTIALS_LIMIT);
        let of_node = registries.credentials.get(registry_name(host)).map(|credential| (credential, None));
        for (credential, secret) in of_pod.map(|(credential, secret)| (credential, Some(secret))).chain(of_node) {
            if !logins.iter().any(|known| known.host == host && known.credential == *credential) {
                logins.push(Login { host: host.to_owned(), credential: credential.clone(), secret: secret.cloned() });
            }
        }
    }
    logins
}

/// containerd's error for the attempt with `login`, and what to do about it.
fn explain(error: &str, hosts: &[&str], logins: &[Login], login: Option<&Login>) -> String {
    let says = |phrases: &[&str]| phrases.iter().any(|phrase| error.contains(phrase));
    if says(&["401 Unauthorized", "403 Forbidden", "authorization failed", "access denied"]) {
        // containerd reports the first host that refused, which need not be the one that this login is for, and does not always name it.
        let is_named = |host: &&str| hosts.iter().all(|other| other == host) || says(&[&format!("host {host} "), &format!("//{host}/")]);
        let refuser = hosts.iter().copied().find(is_named);
        let lacks_login = refuser.is_some_and(|refuser| logins.iter().all(|login| login.host != refuser));
        let Some(Login { host, secret, .. }) = login.filter(|_| !lacks_login) else {
            let host = registry_name(refuser.unwrap_or("the registry"));
            return format!("no credentials for {host} in imagePullSecrets or registries.yaml, or no such repository: {error}");
        };
        let source = secret.as_ref().map_or_else(|| "registries.yaml".to_owned(), |secret| format!("Secret {:?}", secret.name));
        return if refuser == Some(host) {
            format!("wrong username or password for {host} in {source}, or no access to this repository: {error}")
        } else {
            format!("{host} does not have the image, or does not accept the credentials in {source}: {error}")
        };
    }
    let remedy = if says(&["HTTP response to HTTPS client"]) {
        "for a registry without TLS, give it an http:// endpoint in registries.yaml"
    } else if says(&["x509:"]) {
        "for a registry with a private CA, set its tls.ca_file in registries.yaml"
    } else if says(&["dial tcp"]) {
        "without a registry, bring the image with `tricorn image import`"
    } else {
        return error.to_owned();
    };
    format!("{error}; {remedy}")
}

type Pull = BoxFuture<'static, Result<cri::Image, String>>;

/// Pods share a pull only if they name the same image and have the same credentials.
type PullKey = (Reference, Vec<Login>);

/// Pulls the node's images, and knows which pods may use them.
pub struct ImagePuller {
    cri: Cri,
    /// The socket of the agent's own containerd. None for another runtime.
    socket: Option<PathBuf>,
    registries: Registries,
    records_file: PathBuf,
    records: tokio::sync::Mutex<PullRecords>,
    /// Weak, so that a pull is cancelled when the last pod stops waiting for it.
    running: parking_lot::Mutex<HashMap<PullKey, WeakShared<Pull>>>,
    /// The back-offs of image volumes, by pod UID and image.
    pub failed_volumes: parking_lot::Mutex<HashMap<(String, String), FailedPull>>,
}

impl ImagePuller {
    /// Reads `registries.yaml` and the record of earlier pulls, and writes containerd's registry configuration.
    pub fn new(config: &KubeletConfig, cri: Cri) -> Result<Arc<Self>> {
        let registries = Registries::load(config.private_registry.as_deref())?;
        let socket = config.runtime_endpoint.is_none().then(|| config.containerd_socket());
        if socket.is_none() && !(registries.mirrors.is_empty() && registries.tls.is_empty()) {
            let remedy = "move them to the runtime's own configuration, and keep only `auth`";
            return Err(Error::Invalid(format!(
                "`mirrors` and `tls` in registries.yaml do not work with --container-runtime-endpoint: {remedy}"
            )));
        }
        std::fs::create_dir_all(config.containerd_dir()).map_err(Error::io("create", &config.containerd_dir()))?;
        registries.write_hosts(&config.registry_hosts_dir())?;
        let records_file = config.containerd_dir().join("image-pulls.json");
        let records = match std::fs::read(&records_file) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => PullRecords::default(),
            read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).map_err(Error::io("read", &records_file))?,
        };
        let (records, running) = (records.into(), Default::default());
        Ok(Arc::new(Self { cri, socket, registries, records_file, records, running, failed_volumes: Default::default() }))
    }

    /// Whether a pod with this keyring may use an image that is on the node without pulling it.
    pub async fn allows(&self, reference: &Reference, image: &cri::Image, keyring: &Keyring) -> bool {
        let proofs: Vec<String> = logins(&self.registries, keyring, reference).iter().flat_map(Login::proofs).collect();
        let is_allowed = self.records.lock().await.allows(image, &proofs);
        let Some(socket) = self.socket.as_ref().filter(|_| !is_allowed) else { return is_allowed };
        async { Origins::connect(socket).await?.is_imported(&reference.to_string()).await }.await.unwrap_or(false)
    }

    /// Lists the node's images, and forgets the pulls of those that are gone.
    pub async fn list(&self) -> Result<Vec<cri::Image>> {
        let mut records = self.records.lock().await;
        let present = self.cri.list_images("the node", cri::ListImagesRequest::default()).await?.images;
        // Images have to be collected also when the disk is full.
        if let Err(error) = self.update(&mut records, |records| records.retain(&present)) {
            tracing::warn!(%error, "failed to forget the pulls of removed images");
        }
        Ok(present)
    }

    /// Whether the image came from registries under all of its names, and was never imported.
    pub async fn can_pull_again(&self, image: &cri::Image) -> Result<bool> {
        let pulled_as = self.records.lock().await.pulled_as(&image.id);
        match &self.socket {
            Some(socket) => Origins::connect(socket).await?.is_pulled(image, &pulled_as).await,
            None => Ok(origin::is_recorded(image, &pulled_as)),
        }
    }

    /// Pulls an image. There is no deadline while it makes progress; dropping the future cancels the pull unless another pod waits for it.
    pub async fn pull(self: &Arc<Self>, reference: &Reference, keyring: &Keyring) -> Result<cri::Image, String> {
        let key = (reference.clone(), logins(&self.registries, keyring, reference));
        let pull = {
            let mut running = self.running.lock();
            running.retain(|_, pull| pull.upgrade().is_some_and(|pull| pull.peek().is_none()));
            running.get(&key).and_then(WeakShared::upgrade).unwrap_or_else(|| {
                let (puller, (reference, logins)) = (self.clone(), key.clone());
                let pull = async move { puller.try_logins(&reference, &logins).await }.boxed().shared();
                running.extend(pull.downgrade().map(|weak| (key, weak)));
                pull
            })
        };
        pull.await
    }

    async fn try_logins(&self, reference: &Reference, logins: &[Login]) -> Result<cri::Image, String> {
        let hosts: Vec<&str> = hosts(&self.registries, reference).collect();
        if let Err(error) = self.preserve_import(&reference.to_string()).await {
            tracing::warn!(%error, "failed to check whether an image was imported before it is pulled");
        }
        let mut errors = Vec::new();
        for login in logins.iter().map(Some).chain(logins.is_empty().then_some(None)) {
            let error = match self.attempt(reference, login).await {
                Ok(image) => return Ok(image),
                Err(Error::Runtime { status, .. }) => {
                    // containerd starts by repeating the reference, more than once.
                    let cause = status.message().rsplit(&format!("\"{reference}\": ")).next().unwrap_or_default();
                    explain(cause, &hosts, logins, login)
                }
                // Another credential does not help with a stalled registry or a full disk.
                Err(error) => return Err(error.to_string()),
            };
            if !errors.contains(&error) {
                errors.push(error);
            }
        }
        Err(errors.join("; "))
    }

    async fn preserve_import(&self, name: &str) -> Result<()> {
        let Some(socket) = &self.socket else { return Ok(()) };
        let Some(image) = self.cri.image(name).await? else { return Ok(()) };
        if self.records.lock().await.pulled_as(&image.id).contains(name) {
            return Ok(());
        }
        Origins::connect(socket).await?.preserve_import(name, &image).await
    }

    async fn attempt(&self, reference: &Reference, login: Option<&Login>) -> Result<cri::Image> {
        let name = reference.to_string();
        let proofs = login.map(Login::proofs).unwrap_or_default();
        if !proofs.is_empty() {
            // Listed under the lock, or the record of a pull that ends meanwhile would be taken for that of a removed image.
            let mut records = self.records.lock().await;
            let present = self.cri.list_images("the node", cri::ListImagesRequest::default()).await?.images;
            self.update(&mut records, |records| records.begin(&name, &present))?;
        }
        let id = tokio::select! {
            pulled = self.cri.pull_image(&name, login.map(Login::auth)) => pulled?,
            cause = progress::stalled(self.socket.as_deref()) => return Err(Error::Invalid(cause)),
        };
        let image = self.cri.image(&id).await?.ok_or_else(|| Error::Invalid("the image was removed right after its pull".into()))?;
        self.update(&mut *self.records.lock().await, |records| records.pulled(&name, &image.id, &proofs))?;
        Ok(image)
    }

    /// Changes the records, on disk first. It does not yield, so that a cancelled pull cannot leave the two different.
    fn update(&self, records: &mut PullRecords, change: impl FnOnce(&mut PullRecords)) -> Result<()> {
        let mut changed = records.clone();
        change(&mut changed);
        if changed != *records {
            let failed = |error: &dyn std::fmt::Display| Error::Invalid(format!("record the image pull: {error}"));
            let json = serde_json::to_string(&changed).map_err(|error| failed(&error))?;
            tricorn_pki::files::write_private(&self.records_file, &json).map_err(|error| failed(&error))?;
            *records = changed;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::credentials::tests::keyring;
    use super::super::registries::tests::parse;
    use super::*;

    const YAML: &str = "
mirrors: {'*': {endpoint: ['http://m.test:5000']}}
configs:
  m.test:5000: {auth: {username: mirror, password: p}}
  r.test: {auth: {username: node, password: p}}
";

    fn attempts(image: &str, secrets: &[(&str, &str)]) -> Vec<String> {
        let logins = logins(&parse(YAML).unwrap(), &keyring(secrets), &Reference::parse(image).unwrap());
        logins.iter().map(Login::auth).map(|auth| format!("{} {}", auth.username, auth.server_address)).collect()
    }

    #[test]
    fn each_credential_is_bound_to_its_own_host() {
        let mirror = "mirror https://m.test:5000";
        let secrets = [("r.test", "pod"), ("r.test", "pod"), ("https://index.docker.io/v1/", "hub")];
        assert_eq!(attempts("r.test/a", &secrets), [mirror, "pod https://r.test", "node https://r.test"]);
        assert_eq!(attempts("busybox", &secrets), [mirror, "hub https://registry-1.docker.io"]);
        assert_eq!(attempts("other.test/a", &secrets), [mirror]);
        assert_eq!(attempts("m.test:5000/a", &[]), [mirror]);
    }

    #[tokio::test]
    async fn another_runtime_takes_credentials_but_no_mirrors() {
        let root = tempfile::tempdir().unwrap();
        let (file, socket) = (root.path().join("registries.yaml"), root.path().join("cri.sock"));
        let config = KubeletConfig {
            private_registry: Some(file.clone()),
            runtime_endpoint: Some(socket.clone()),
            ..crate::testing::config(root.path())
        };
        let refusal = |yaml| {
            std::fs::write(&file, yaml).unwrap();
            ImagePuller::new(&config, Cri::new(&socket)).err().map(|error| error.to_string())
        };
        assert!(refusal(YAML).unwrap().contains("do not work with --container-runtime-endpoint"));
        assert_eq!(refusal("configs: {r.test: {auth: {username: node, password: p}}}"), None);
    }

    #[test]
    fn a_refusal_is_blamed_on_the_credential_of_the_host_that_refused() {
        let logins = logins(&parse(YAML).unwrap(), &keyring(&[("r.test", "pod")]), &Reference::parse("r.test/a").unwrap());
        for (refuser, login, explanation) in [
            ("r.test", 1, "wrong username or password for r.test in Secret \"pod\""),
            ("m.test:5000", 0, "wrong username or password for m.test:5000 in registries.yaml"),
            ("r.test", 0, "m.test:5000 does not have the image, or"),
            ("other.test", 0, "no credentials for other.test"),
        ] {
            let error = format!("pulling from host {refuser} failed with status code [manifests 1]: 401 Unauthorized");
            let text = explain(&error, &["m.test:5000", "r.test", "other.test"], &logins, logins.get(login));
            assert!(text.starts_with(explanation), "{text}");
        }
    }
}
