//! SeaweedFS on loopback, with TLS and a bucket.

use std::process::Stdio;
use std::time::{Duration, SystemTime};

use tempfile::TempDir;
use tokio::process::{Child, Command};
use tricorn_e2e::{CommandOutput, free_ports, run, seaweedfs, until};
use tricorn_pki::{Authority, Profile};

const IDENTITIES: &str = r#"{"identities": [{"name": "test", "credentials": [{"accessKey": "key", "secretKey": "swordfish"}],
    "actions": ["Admin", "Read", "Write", "List"]}]}"#;
const PORT_FLAGS: [&str; 8] =
    ["s3.port", "s3.port.grpc", "master.port", "master.port.grpc", "volume.port", "volume.port.grpc", "filer.port", "filer.port.grpc"];

/// An S3 service with the bucket `backups`, which is killed when dropped.
pub struct S3 {
    _process: Child,
    dir: TempDir,
    ports: [String; 8],
}

impl S3 {
    /// `None` if SeaweedFS cannot be installed here.
    pub async fn start() -> Option<Self> {
        let (weed, dir, ports) = (seaweedfs().await?, tempfile::tempdir().unwrap(), free_ports::<8>());
        let (now, day) = (SystemTime::now(), Duration::from_hours(24));
        let ca = Authority::create("s3-ca", now, day).unwrap();
        let identity = ca.issue(&Profile::server("s3", vec!["127.0.0.1".into()], day), now).unwrap();
        for (name, text) in [
            ("ca.crt", ca.certificate_pem()),
            ("s3.crt", &identity.certificate_pem),
            ("s3.key", &identity.key_pem),
            ("s3.json", IDENTITIES),
            ("credentials", "[default]\naws_access_key_id = key\naws_secret_access_key = swordfish\n"),
        ] {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        let mut command = Command::new(weed);
        command.args(["server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-master.peers=none"]);
        command.args(["-s3", "-s3.config=s3.json", "-s3.cert.file=s3.crt", "-s3.key.file=s3.key", "-s3.port.iceberg=0"]);
        command.args(["-volume.max=100", "-volume.minFreeSpace=0", "-master.volumeSizeLimitMB=1024"]);
        command.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        command.args(PORT_FLAGS.iter().zip(&ports).map(|(flag, port)| format!("-{flag}={port}")));
        let process = command.current_dir(&dir).stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        let s3 = Self { _process: process, dir, ports };
        until("the bucket is created", Duration::from_secs(120), async || s3.curl("PUT", "").await.result()).await;
        Some(s3)
    }

    /// The flags that reach it: the endpoint, the CA and the credentials.
    pub fn flags(&self) -> [String; 3] {
        [
            format!("--backup-s3-endpoint=https://127.0.0.1:{}", self.ports[0]),
            format!("--backup-s3-ca-file={}", self.dir.path().join("ca.crt").display()),
            format!("--backup-s3-credentials-file={}", self.dir.path().join("credentials").display()),
        ]
    }

    /// A request for `path` in the bucket, by a client other than Tricorn's.
    pub async fn curl(&self, method: &str, path: &str) -> CommandOutput {
        let (url, ca) = (format!("https://127.0.0.1:{}/backups{path}", self.ports[0]), self.dir.path().join("ca.crt"));
        let signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", "key:swordfish", "--cacert", ca.to_str().unwrap()];
        run("curl", &[&["--fail", "--silent", "--show-error", "--noproxy", "*", "--request", method, &url], &signed[..]].concat(), &[])
            .await
    }
}

impl Drop for S3 {
    fn drop(&mut self) {
        // No flag moves these.
        for (flag, port) in PORT_FLAGS.iter().zip(&self.ports) {
            if let Some(service) = flag.strip_suffix(".port.grpc") {
                let _ = std::fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{port}.sock"));
            }
        }
    }
}
