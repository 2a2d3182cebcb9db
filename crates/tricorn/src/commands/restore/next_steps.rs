//! What a restore cannot do for the operator.

use std::path::Path;

use tricorn_cluster::backup::{ENCRYPTION_CONFIG_FILE, Restored};

/// The numbered steps for a server that was restored into `dir` and serves the API at `api_url`. `program` is the command that
/// starts a server.
pub fn text(restored: &Restored, dir: &Path, api_url: &str, program: &str) -> String {
    let path = |name: &str| dir.join(name).display().to_string();
    let mut steps = vec![
        "Keep the old servers off until their data directories are emptied: one that runs is a second cluster with the same keys."
            .to_owned(),
        format!("Use {}. Older kubeconfigs work if their server is {api_url}.", path("kubeconfig")),
        format!(
            "Join the other servers, with empty data directories:\n     tricorn token create --role server > server-token\n     \
             {program} --join {api_url} --token-file server-token"
        ),
        format!(
            "Restart each worker with --server {api_url}, unless an address that it knows leads here.\n   \
             For each machine that is gone or was rebuilt, run `kubectl delete node NAME`."
        ),
    ];
    if let Some(vip) = restored.manifest.vip {
        steps.push(format!("The cluster had the virtual IP {vip}. Give every server --vip {vip} to keep it, if it is of this network."));
    }
    if restored.manifest.has_encryption_config() {
        steps.push(format!("Copy {} to each other server, for its --encryption-provider-config.", path(ENCRYPTION_CONFIG_FILE)));
    }
    steps.extend([
        "Volumes are not in a backup. Put the storage/ directory of each lost worker back before it joins.".to_owned(),
        "Tokens deleted and certificates revoked since the backup are valid again: check `tricorn token list`, and revoke them again.".to_owned(),
        "Flags are not in a backup. Set --backup-s3 and the others again. The backup secret is the same, and the old cluster's backups\n   \
         are kept until you delete them."
            .to_owned(),
    ]);
    steps.extend(restored.replaced.iter().map(|old| format!("Delete {}, the replaced store and keys, once all is well.", old.display())));
    let numbered = steps.iter().zip(1..).map(|(step, number)| format!("{number}. {step}\n"));
    format!("Left to do:\n{}", numbered.collect::<String>())
}
