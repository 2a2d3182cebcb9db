//! Uploads an object of unknown length: with one request if it is small, and otherwise in parts.

use std::io::{self, Write};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use http::header;
use rusty_s3::actions::CreateMultipartUpload;

use super::transport::explain;
use super::{Bucket, io_error};

/// One part is held in memory. S3 takes 10,000 parts of at least 5 MiB.
const PART_BYTES: usize = 8 << 20;

/// The object exists only after [`Self::finish`]. Dropped before that, the upload deletes its parts.
pub(super) struct Upload<'a> {
    bucket: &'a Bucket,
    key: &'a str,
    part: Vec<u8>,
    bytes: u64,
    /// The id of an unfinished multipart upload.
    id: Option<String>,
    etags: Vec<String>,
    /// A part is missing, so nothing more may be sent.
    has_failed: bool,
}

impl<'a> Upload<'a> {
    pub(super) fn new(bucket: &'a Bucket, key: &'a str) -> Self {
        Self { bucket, key, part: Vec::new(), bytes: 0, id: None, etags: Vec::new(), has_failed: false }
    }

    /// Creates the object, and returns its size.
    pub(super) fn finish(mut self) -> Result<u64> {
        let Bucket { address, credentials, transport } = self.bucket;
        let Some(id) = self.id.clone() else {
            transport.send(&address.put_object(Some(credentials), self.key), std::mem::take(&mut self.part).into())?;
            return Ok(self.bytes);
        };
        self.send_part()?;
        let action = address.complete_multipart_upload(Some(credentials), self.key, &id, self.etags.iter().map(String::as_str));
        let response = transport.send(&action, action.clone().body()?.into())?;
        let (status, text) = (response.status, response.text()?);
        // This request can fail after its status has been sent.
        if text.contains("<Error>") {
            bail!("complete the upload: {}", explain(status, &text));
        }
        self.id = None;
        Ok(self.bytes)
    }

    fn send_part(&mut self) -> Result<()> {
        let Bucket { address, credentials, transport } = self.bucket;
        if self.id.is_none() {
            let text = transport.send(&address.create_multipart_upload(Some(credentials), self.key), Bytes::new())?.text()?;
            self.id = Some(CreateMultipartUpload::parse_response(&text).context("begin the upload")?.upload_id().to_owned());
        }
        let (id, number) = (self.id.as_deref().unwrap_or_default(), u16::try_from(self.etags.len() + 1)?);
        let response =
            transport.send(&address.upload_part(Some(credentials), self.key, number, id), std::mem::take(&mut self.part).into())?;
        self.etags.push(response.headers.get(header::ETAG).context("the response to a part has no ETag")?.to_str()?.to_owned());
        Ok(())
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.has_failed {
            return Err(io::Error::other("the upload has failed"));
        }
        // A full part waits for more data, so that the last part is never empty.
        if self.part.len() == PART_BYTES && !bytes.is_empty() {
            self.send_part().inspect_err(|_| self.has_failed = true).map_err(|error| io_error(&error))?;
            self.part.reserve_exact(PART_BYTES);
        }
        let taken = bytes.len().min(PART_BYTES - self.part.len());
        self.part.extend_from_slice(&bytes[..taken]);
        self.bytes += taken as u64;
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        let Bucket { address, credentials, transport } = self.bucket;
        if let Some(id) = &self.id
            && let Err(error) = transport.uncancelled().send(&address.abort_multipart_upload(Some(credentials), self.key, id), Bytes::new())
        {
            tracing::warn!(error = format!("{error:#}"), key = self.key, "failed to delete the parts of an unfinished upload");
        }
    }
}
