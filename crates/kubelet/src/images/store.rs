//! Imports an archive's blobs into containerd's content store, and its names into the image store. The CRI plugin notices a new image by
//! itself, and unpacks it when a container first needs it.

use std::collections::HashMap;
use std::io::{Cursor, Read, Seek, SeekFrom};
use std::path::Path;

use containerd_client::services::v1 as api;
use containerd_client::tonic::{Code, Request, Status, transport::Channel};
use containerd_client::types::Descriptor;

use super::archive::{self, Archive, Blob};
use super::origin::IMPORTED;
use super::pause;
use crate::error::{Error, Result};
use crate::runtime::api::{connect, in_namespace};

const CHUNK_BYTES: usize = 1 << 20;
const LEASE_SECONDS: u64 = 3600;
/// The label with which containerd's CRI reports an image as pinned.
const PINNED: &str = "io.cri-containerd.pinned";

/// Imports an image archive (OCI layout or docker archive, gzip-compressed or not) through containerd's socket.
/// Returns the names of the images. `source` names the archive in errors.
pub async fn import<R: Read + Seek + Send>(socket: &Path, source: &str, mut reader: R) -> Result<Vec<String>> {
    let invalid = |error: std::io::Error| Error::Invalid(format!("read image archive {source}: {error}"));
    let mut magic = [0; 2];
    let read = reader.read(&mut magic).map_err(invalid)?;
    reader.seek(SeekFrom::Start(0)).map_err(invalid)?;
    if read == 2 && magic == [0x1f, 0x8b] {
        let mut plain = tempfile_unlinked().map_err(invalid)?;
        std::io::copy(&mut flate2::read::MultiGzDecoder::new(reader), &mut plain).map_err(invalid)?;
        plain.seek(SeekFrom::Start(0)).map_err(invalid)?;
        return import_plain(socket, source, plain).await;
    }
    import_plain(socket, source, reader).await
}

/// Imports the built-in pause image, in place of any other image of its name.
pub async fn import_pause(socket: &Path) -> Result<()> {
    import_plain(socket, pause::IMAGE, Cursor::new(pause::archive()?)).await.map(drop)
}

/// Adds labels to a blob, and keeps its others.
pub(super) async fn label_blob(channel: Channel, digest: &str, labels: HashMap<String, String>) -> Result<(), Status> {
    let request = api::UpdateRequest {
        update_mask: Some(prost_types::FieldMask { paths: labels.keys().map(|key| format!("labels.{key}")).collect() }),
        info: Some(api::Info { digest: digest.to_owned(), labels, ..Default::default() }),
    };
    api::content_client::ContentClient::new(channel).update(in_namespace(request)).await.map(drop)
}

/// A temporary file without a name, so that a crash leaves nothing behind.
fn tempfile_unlinked() -> std::io::Result<std::fs::File> {
    use std::os::unix::fs::OpenOptionsExt;
    std::fs::OpenOptions::new().read(true).write(true).custom_flags(libc::O_TMPFILE).mode(0o600).open(std::env::temp_dir())
}

async fn import_plain<R: Read + Seek + Send>(socket: &Path, source: &str, reader: R) -> Result<Vec<String>> {
    let channel = connect(socket).await?;
    let mut archive = Archive::open(reader)?;
    let contents = archive.contents()?;
    let mut writer = Writer::open(channel, source).await?;
    for blob in &contents.blobs {
        writer.blob(&mut archive, blob).await?;
    }
    for image in &contents.images {
        writer.image(image).await?;
    }
    writer.close().await;
    Ok(contents.images.into_iter().map(|image| image.name).collect())
}

/// Writes under a lease, so that containerd's garbage collector leaves the blobs alone until a name holds them.
struct Writer {
    channel: Channel,
    lease: String,
    source: String,
}

impl Writer {
    async fn open(channel: Channel, source: &str) -> Result<Self> {
        let lease = format!("tricorn-import-{:016x}", rand::random::<u64>());
        let expires = k8s_openapi::jiff::Timestamp::now()
            .checked_add(std::time::Duration::from_secs(LEASE_SECONDS))
            .map_err(|error| Error::Invalid(error.to_string()))?;
        let request =
            api::CreateRequest { id: lease.clone(), labels: HashMap::from([("containerd.io/gc.expire".to_owned(), expires.to_string())]) };
        let writer = Self { channel, lease, source: source.to_owned() };
        api::leases_client::LeasesClient::new(writer.channel.clone())
            .create(writer.request(request))
            .await
            .map_err(Error::runtime("create containerd lease for", source))?;
        Ok(writer)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = in_namespace(message);
        if let Ok(lease) = self.lease.parse() {
            request.metadata_mut().insert("containerd-lease", lease);
        }
        request
    }

    async fn blob<R: Read + Seek>(&mut self, archive: &mut Archive<R>, blob: &Blob) -> Result<()> {
        let mut content = api::content_client::ContentClient::new(self.channel.clone());
        let info = api::InfoRequest { digest: blob.digest.clone() };
        let labels: HashMap<_, _> = blob.labels.clone().into_iter().chain([(IMPORTED.to_owned(), "true".to_owned())]).collect();
        if content.info(self.request(info)).await.is_ok() {
            // It may have been pulled, or have come from an image without these references.
            let labelled = label_blob(self.channel.clone(), &blob.digest, labels).await;
            return labelled.map_err(Error::runtime("label blob of image archive", &self.source));
        }
        let reference = format!("tricorn-{}-{}", self.lease, blob.digest);
        let (send, receive) = tokio::sync::mpsc::channel(4);
        let request = self.request(tokio_stream::wrappers::ReceiverStream::new(receive));
        let answers = tokio::spawn(async move {
            let mut answers = content.write(request).await?.into_inner();
            while answers.message().await?.is_some() {}
            Ok::<_, Status>(())
        });
        let mut position = 0;
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            let read = archive.read_at(blob, position, &mut buffer)?;
            let last = position + read as u64 == blob.size;
            let message = api::WriteContentRequest {
                action: if last { api::WriteAction::Commit } else { api::WriteAction::Write } as i32,
                r#ref: reference.clone(),
                total: blob.size as i64,
                expected: blob.digest.clone(),
                offset: position as i64,
                data: buffer[..read].to_vec(),
                labels: labels.clone(),
            };
            position += read as u64;
            if send.send(message).await.is_err() || last {
                break;
            }
        }
        drop(send);
        let result = answers.await.map_err(|error| Error::Invalid(format!("import {}: {error}", self.source)))?;
        match result {
            Err(status) if status.code() != Code::AlreadyExists => Err(Error::runtime("write blob of image archive", &self.source)(status)),
            _ => Ok(()),
        }
    }

    async fn image(&self, named: &archive::ImageName) -> Result<()> {
        let mut images = api::images_client::ImagesClient::new(self.channel.clone());
        let pinned = (named.name == pause::IMAGE).then_some((PINNED, "pinned"));
        let image = api::Image {
            name: named.name.clone(),
            target: Some(Descriptor {
                media_type: named.media_type.clone(),
                digest: named.digest.clone(),
                size: named.size as i64,
                ..Default::default()
            }),
            labels: pinned.into_iter().chain([(IMPORTED, "true")]).map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            ..Default::default()
        };
        let create = api::CreateImageRequest { image: Some(image.clone()), ..Default::default() };
        match images.create(self.request(create)).await {
            Ok(_) => Ok(()),
            Err(status) if status.code() == Code::AlreadyExists => {
                let update = api::UpdateImageRequest { image: Some(image), ..Default::default() };
                images.update(self.request(update)).await.map(drop).map_err(Error::runtime("update image", &named.name))
            }
            Err(status) => Err(Error::runtime("create image", &named.name)(status)),
        }
    }

    /// Deletes the lease. If that fails, the lease expires.
    async fn close(self) {
        let request = api::DeleteRequest { id: self.lease.clone(), sync: false };
        let result = api::leases_client::LeasesClient::new(self.channel.clone()).delete(self.request(request)).await;
        if let Err(status) = result {
            tracing::debug!(lease = self.lease, error = status.message(), "failed to delete a containerd lease");
        }
    }
}
