//! `tricorn certs revoke`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, DeleteParams};
use serde_json::Value;
use tricorn_cluster::revocation::{Enforcement, Revocation, RevokeRequest, RevokeResponse, ServerEnforcement, Target};
use tricorn_meta::Timestamp;
use tricorn_pki::Identity;

use crate::admin::{AdminClient, KubeconfigArgs};
use crate::commands::kubeconfig::{check_new_file, parse_name, with_identity};
use crate::commands::table::columns;
use crate::yaml;

const PEM_BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const PEM_END: &str = "-----END CERTIFICATE-----";

/// Shut out a worker, a user or a kubeconfig
///
/// Every server refuses the certificates from then on, and closes their open connections. This cannot be undone: issue new certificates
/// instead. A server whose own kubeconfig is revoked replaces it.
#[derive(clap::Args)]
#[command(
    group = clap::ArgGroup::new("what").required(true),
    after_help = "Examples:\n  tricorn certs revoke --node w1\n  tricorn certs revoke --user alice\n  tricorn certs revoke --file stolen.kubeconfig\n  tricorn certs revoke --user system:admin --output-file new.kubeconfig    all copies of the servers' kubeconfigs\n  tricorn certs revoke --list"
)]
pub struct Args {
    /// Revoke the keys of this worker, and delete its Node
    #[arg(long, value_name = "NAME", group = "what", value_parser = parse_name)]
    node: Option<String>,
    /// Revoke all certificates that this user has so far
    #[arg(long, value_name = "NAME", group = "what", value_parser = parse_name)]
    user: Option<String>,
    /// Revoke this cluster's client certificates in a kubeconfig, or the one in a PEM file
    #[arg(long, value_name = "FILE", group = "what")]
    file: Option<PathBuf>,
    /// List the revocations
    #[arg(long, group = "what")]
    list: bool,
    /// First write a new administrator's kubeconfig to this file, for when the one in use is revoked too
    #[arg(long, value_name = "FILE", conflicts_with_all = ["node", "list"])]
    output_file: Option<PathBuf>,
    /// Print the list as JSON
    #[arg(short, long, value_name = "FORMAT", value_parser = ["json"], conflicts_with_all = ["node", "user", "file"])]
    output: Option<String>,
    #[command(flatten)]
    cluster: KubeconfigArgs,
}

impl Args {
    /// Revokes or lists.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        self.output_file.as_deref().map(check_new_file).transpose()?;
        let target = match (&self.node, &self.user, &self.file) {
            (Some(node), ..) => Some(Target::Node(node.to_ascii_lowercase())),
            (_, Some(user), _) => Some(Target::User(user.clone())),
            (.., Some(file)) => Some(Target::Certificates(certificates_in(file).with_context(|| format!("read {}", file.display()))?)),
            _ => None,
        };
        let admin = self.cluster.admin().await?;
        let Some(target) = target else {
            let all: Vec<Revocation> = admin.get("/revocations").await.map_err(explain_old_server)?;
            print!("{}", if self.output.is_some() { serde_json::to_string(&all)? + "\n" } else { table(&all) });
            return Ok(());
        };
        let (revocation, servers) = self.revoke(&admin, target).await.map_err(explain_old_server)?;
        let Revocation { kind, name, .. } = &revocation;
        match kind.as_str() {
            "node" => println!("revoked the certificates of the worker {name}"),
            "user" => println!("revoked all certificates that were issued to {name} until now"),
            _ => println!("revoked the certificate of {name}"),
        }
        if self.node.is_some() {
            delete_node(&admin, name, servers.iter().any(|server| server.name == *name)).await?;
        } else if name.split(',').any(|user| user == "system:admin") {
            eprintln!(
                "warning: an administrator can fetch the cluster's keys and create other credentials. If a thief may have used this one, \
                 also rotate the certificate authorities, and check the join tokens, role bindings and Secrets"
            );
        }
        report(&servers)
    }

    /// Sends the request. If that would revoke the certificate in use, sends it with a new one.
    async fn revoke(&self, admin: &AdminClient, target: Target) -> Result<(Revocation, Vec<ServerEnforcement>)> {
        let send = async |through: &AdminClient, keep_caller| -> Result<RevokeResponse> {
            through.post("/revocations", &RevokeRequest { target: target.clone(), keep_caller }).await
        };
        let path = self.cluster.path()?;
        if self.output_file.is_none() {
            if let RevokeResponse::Revoked { revocation, servers } = send(admin, false).await? {
                return Ok((revocation, servers));
            }
            // A server replaces its own kubeconfig.
            if !path.canonicalize().is_ok_and(|path| path.ends_with("kubeconfig") && path.with_file_name("server.json").exists()) {
                bail!(
                    "this would revoke the certificate in {}, which you are using: add --output-file FILE to get a new kubeconfig",
                    path.display()
                );
            }
        }
        let (key_pem, public_key) = tricorn_pki::new_key()?;
        let certificate_pem = admin.post("/admin-certificate", &public_key).await?;
        let kubeconfig = with_identity(&self.cluster, "admin", Identity { certificate_pem, key_pem })?;
        if let Some(output) = &self.output_file {
            tricorn_pki::files::write_private(output, &kubeconfig)?;
            eprintln!("wrote a new administrator's kubeconfig to {}", output.display());
        }
        match send(&AdminClient { client: tricorn_client::from_kubeconfig(&kubeconfig).await? }, true).await? {
            RevokeResponse::Revoked { revocation, servers } => Ok((revocation, servers)),
            RevokeResponse::CoversCaller => bail!("the server refused to revoke: the new certificate would be revoked too"),
        }
    }
}

fn explain_old_server(error: anyhow::Error) -> anyhow::Error {
    if error.to_string().contains("could not find the requested resource") {
        return error.context("this server's release cannot revoke certificates: upgrade all servers first");
    }
    error
}

/// Deleting the Node ends its pods, and with them their tokens.
#[allow(clippy::print_stdout)]
async fn delete_node(admin: &AdminClient, name: &str, is_server: bool) -> Result<()> {
    match Api::<Node>::all(admin.client.clone()).delete(name, &DeleteParams::default()).await {
        Ok(_) => println!("deleted the Node {name}; if the machine was stolen, change the Secrets that its pods used"),
        Err(kube::Error::Api(status)) if status.code == 404 => {}
        Err(error) => return Err(error).with_context(|| format!("delete the Node: run `kubectl delete node {name}`")),
    }
    if is_server {
        eprintln!(
            "warning: {name} is also a server, and has the cluster's keys. To shut that out, run `tricorn member remove {name}` and rotate \
             the certificate authorities"
        );
    }
    Ok(())
}

/// Prints which servers enforce the revocation. Fails if one is known not to.
#[allow(clippy::print_stdout)]
fn report(servers: &[ServerEnforcement]) -> Result<()> {
    let names = |wanted: Enforcement| {
        servers.iter().filter(|server| server.state == wanted).map(|server| server.name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let (enforcing, too_old) = (names(Enforcement::Enforced), names(Enforcement::Unsupported));
    if !enforcing.is_empty() {
        println!("enforced by {enforcing}");
    }
    for ServerEnforcement { name, state } in servers {
        if let Enforcement::Unknown(why) = state {
            eprintln!("warning: {name} did not confirm ({why}); it enforces the revocation once it has caught up with the other servers");
        }
    }
    if !too_old.is_empty() {
        bail!("the revocation is stored, but an older release still accepts the certificates on {too_old}: upgrade or stop that server");
    }
    Ok(())
}

/// The client certificates in a kubeconfig, or the first certificate in a PEM file. Private keys are left out.
fn certificates_in(path: &Path) -> Result<Vec<String>> {
    let text = tricorn_cluster::text_file::read(path)?;
    if let Some(certificate) = first_certificate(&text) {
        return Ok(vec![certificate]);
    }
    // The parser's message could quote a key.
    let config = Value::from(yaml::mapping(&text).ok().context("expected a kubeconfig or a PEM certificate")?);
    let mut certificates = Vec::new();
    for user in config["users"].as_array().into_iter().flatten().map(|named| &named["user"]) {
        let pem = match (&user["client-certificate-data"], user["client-certificate"].as_str()) {
            (data @ Value::String(_), _) => serde_json::from_value::<ByteString>(data.clone()).context("client-certificate-data")?.0,
            (_, Some(file)) if !file.is_empty() => std::fs::read(path.with_file_name("").join(file)).with_context(|| file.to_owned())?,
            _ => continue,
        };
        certificates.extend(first_certificate(&String::from_utf8_lossy(&pem)));
    }
    if certificates.is_empty() {
        bail!("it has no client certificate. To end a service account's token, delete its Secret or the ServiceAccount");
    }
    Ok(certificates)
}

fn first_certificate(text: &str) -> Option<String> {
    let (body, _) = text.split_once(PEM_BEGIN)?.1.split_once(PEM_END)?;
    Some(format!("{PEM_BEGIN}{body}{PEM_END}\n"))
}

fn table(revocations: &[Revocation]) -> String {
    let mut rows = vec![["REVOKED", "KIND", "NAME"].map(str::to_owned)];
    rows.extend(revocations.iter().map(|one| [Timestamp::from_seconds(one.revoked).to_string(), one.kind.clone(), one.name.clone()]));
    columns(&rows)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn all_certificates_of_a_file_are_found_and_no_key_is_sent() {
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str, text: String| {
            std::fs::write(dir.path().join(name), text).unwrap();
            certificates_in(&dir.path().join(name)).map_err(|error| error.to_string())
        };
        let pem = |body: &str| format!("{PEM_BEGIN}\n{body}\n{PEM_END}\n");
        assert_eq!(read("b.pem", format!("\u{feff}-----BEGIN PRIVATE KEY-----\nkey\n{}{}", pem("b"), pem("ca"))), Ok(vec![pem("b")]));
        let users = [json!({"client-certificate-data": ByteString(pem("a").into())}), json!({"client-certificate": "b.pem"}), json!({})];
        assert_eq!(read("config", json!({"users": users.map(|user| json!({"user": user}))}).to_string()), Ok(vec![pem("a"), pem("b")]));
        assert!(read("token", "users: [{user: {token: t}}]".into()).unwrap_err().contains("no client certificate"));
        assert_eq!(read("other", "[secret".into()).unwrap_err(), "expected a kubeconfig or a PEM certificate");
    }

    #[test]
    fn a_server_that_is_too_old_is_a_failure_and_a_silent_one_is_not() {
        let report = |state| report(&[ServerEnforcement { name: "s3".into(), state }]).map_err(|error| error.to_string());
        assert_eq!(report(Enforcement::Unknown("connection refused".into())), Ok(()));
        assert!(report(Enforcement::Unsupported).unwrap_err().contains("still accepts the certificates on s3"));
    }
}
