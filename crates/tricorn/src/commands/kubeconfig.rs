//! `tricorn kubeconfig`.

use std::fs::{File, Permissions};
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use k8s_openapi::ByteString;
use serde_json::{Map, Value, json};
use tricorn_meta::Timestamp;
use tricorn_pki::{Identity, Subject, certificate_info};

use crate::admin::KubeconfigArgs;
use crate::{units, yaml};

/// The lifetimes that the cluster's signer grants.
const TTL_SECONDS: std::ops::RangeInclusive<u64> = 600..=365 * 24 * 3600;

/// Print the administrator's kubeconfig, or issue one for another user
///
/// The administrator's kubeconfig grants full access to the cluster. With --user, this generates a key and has the cluster sign a
/// certificate for it. That user has no rights until a role is bound to them or to one of their groups.
#[derive(clap::Args)]
#[command(
    after_help = "Examples:\n  tricorn kubeconfig > ~/.kube/config\n  tricorn kubeconfig --server https://api.example.org:6443\n  tricorn kubeconfig --user alice --group developers --ttl 8h --output-file alice.kubeconfig"
)]
pub struct Args {
    #[command(flatten)]
    cluster: KubeconfigArgs,
    /// Replace the server URL, for use from another machine
    #[arg(long)]
    server: Option<String>,
    /// Issue a certificate for this user
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    user: Option<String>,
    /// A group of the user; may be repeated
    #[arg(long = "group", value_name = "GROUP", requires = "user", value_parser = parse_group)]
    groups: Vec<String>,
    /// Lifetime of the user's certificate, from 10m to 365d
    #[arg(long = "ttl", value_name = "TIME", requires = "user", default_value = "24h", value_parser = units::seconds::<i32>(TTL_SECONDS))]
    user_ttl: i32,
    /// Write to this new file, with mode 0600, instead of standard output
    #[arg(long, value_name = "FILE")]
    output_file: Option<PathBuf>,
}

impl Args {
    /// Prints or writes the kubeconfig.
    pub async fn run(self) -> Result<()> {
        self.output_file.as_deref().map(check_new_file).transpose()?;
        let path = self.cluster.path()?;
        let reading = || format!("read {}", path.display());
        let text = self.cluster.text()?;
        if self.user.is_none() && self.server.is_none() {
            return self.write(&text);
        }
        let mut config = Value::from(yaml::mapping(&text).with_context(reading)?);
        if let Some(server) = &self.server {
            let clusters = config["clusters"].as_array_mut().into_iter().flatten();
            for cluster in clusters.filter_map(|named| named.get_mut("cluster")?.as_object_mut()) {
                cluster.insert("server".into(), json!(server));
            }
        }
        let Some(user) = &self.user else { return self.write(&yaml::to_string(&config)?) };

        let (name, cluster) = current_cluster(&config, &path).with_context(reading)?;
        let subject = Subject { common_name: user.clone(), organizations: self.groups.clone() };
        let identity = self.cluster.admin().await?.user_certificate(&subject, self.user_ttl).await;
        let identity = identity.with_context(|| format!("issue a certificate for {user} with the credentials in {}", path.display()))?;
        let expiry = Timestamp::from(certificate_info(&identity.certificate_pem)?.not_after);
        self.write(&yaml::to_string(&user_config(name, cluster, user, identity))?)?;
        eprintln!(
            "Issued a certificate for {user}, valid until {expiry}. `tricorn certs revoke` ends it earlier.\n\
             The user has no rights until a role is bound to them or to one of their groups, for example:\n  \
             kubectl create rolebinding NAME --namespace default --clusterrole edit --user '{}'",
            user.replace('\'', r"'\''")
        );
        Ok(())
    }

    fn write(&self, text: &str) -> Result<()> {
        if let Some(output) = &self.output_file {
            return Ok(tricorn_pki::files::write_private(output, text)?);
        }
        let mut stdout = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
        // A shell creates the file of a redirection readable for everyone. Not every file system has modes, so a failure is ignored.
        if stdout.metadata().is_ok_and(|metadata| metadata.is_file()) {
            let _ = stdout.set_permissions(Permissions::from_mode(0o600));
        }
        stdout.write_all(text.as_bytes()).context("write to standard output")
    }
}

/// Refuses an `--output-file` that exists.
pub(super) fn check_new_file(output: &Path) -> Result<()> {
    if output.symlink_metadata().is_ok() {
        bail!("{} exists: delete it, or give another --output-file", output.display());
    }
    Ok(())
}

/// A kubeconfig for the current cluster of `source`, with other credentials.
pub(super) fn with_identity(source: &KubeconfigArgs, user: &str, identity: Identity) -> Result<String> {
    let path = &source.path()?;
    let reading = || format!("read {}", path.display());
    let config = Value::from(yaml::mapping(&source.text()?).with_context(reading)?);
    let (name, cluster) = current_cluster(&config, path).with_context(reading)?;
    yaml::to_string(&user_config(name, cluster, user, identity))
}

/// The name and the connection settings of the current context's cluster. A CA file is inlined, since the result is for another machine.
fn current_cluster<'a>(config: &'a Value, path: &Path) -> Result<(&'a str, Map<String, Value>)> {
    let named = |list: &str, name: &Value| config[list].as_array()?.iter().find(|entry| name.is_string() && entry["name"] == *name);
    let context = named("contexts", &config["current-context"]).context("it has no current context")?;
    let entry = named("clusters", &context["context"]["cluster"]).context("the cluster of its current context is missing")?;
    let mut cluster = entry["cluster"].as_object().cloned().unwrap_or_default();
    // Extensions may hold the administrator's settings for a credential plugin.
    cluster.shift_remove("extensions");
    if let Some(Value::String(file)) = cluster.shift_remove("certificate-authority").filter(|file| file != "") {
        let file = path.with_file_name("").join(file);
        let pem = std::fs::read(&file).with_context(|| format!("read {}", file.display()))?;
        cluster.insert("certificate-authority-data".into(), json!(ByteString(pem)));
    }
    Ok((entry["name"].as_str().unwrap_or_default(), cluster))
}

/// The context is named after the user too, so that the result can be merged with other kubeconfigs of the cluster.
fn user_config(cluster_name: &str, cluster: Map<String, Value>, user: &str, identity: Identity) -> Value {
    let context = format!("{user}@{cluster_name}");
    let [certificate, key] = [identity.certificate_pem, identity.key_pem].map(|pem| ByteString(pem.into_bytes()));
    json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": cluster_name, "cluster": cluster}],
        "contexts": [{"name": context, "context": {"cluster": cluster_name, "user": context}}],
        "current-context": context,
        "users": [{"name": context, "user": {"client-certificate-data": certificate, "client-key-data": key}}],
    })
}

pub(super) fn parse_name(text: &str) -> Result<String, String> {
    if text.is_empty() || text.trim() != text || text.contains(char::is_control) {
        return Err("must not be empty, contain control characters, or begin or end with a space".to_owned());
    }
    Ok(text.to_owned())
}

fn parse_group(text: &str) -> Result<String, String> {
    if text == "system:masters" {
        return Err("no binding limits the rights of this group: bind the ClusterRole cluster-admin to the user instead".to_owned());
    }
    parse_name(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_current_cluster_is_copied_with_its_ca_inlined() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("ca.crt"), "CA").unwrap();
        let mut config = json!({
            "current-context": "work",
            "contexts": [{"name": "home", "context": {"cluster": "a"}}, {"name": "work", "context": {"cluster": "b"}}],
            "clusters": [
                {"name": "a", "cluster": {"server": "https://a"}},
                {"name": "b", "cluster": {"server": "https://b", "tls-server-name": "c", "certificate-authority": "ca.crt", "extensions": []}},
            ],
        });
        let path = dir.path().join("config");
        let (name, cluster) = current_cluster(&config, &path).unwrap();
        assert_eq!(
            json!([name, cluster]),
            json!(["b", {"server": "https://b", "tls-server-name": "c", "certificate-authority-data": "Q0E="}])
        );
        config["current-context"] = Value::Null;
        assert_eq!(current_cluster(&config, &path).unwrap_err().to_string(), "it has no current context");
    }
}
