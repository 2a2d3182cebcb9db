//! Image archives: what `docker save`, `podman save`, `buildah` and `ctr images export` write.
//!
//! An archive is either an OCI layout (`oci-layout`, `index.json`, `blobs/`) or a docker archive
//! (`manifest.json`, a configuration file, layer tars). Both become the same thing here: a list of blobs and a
//! list of names that point at one of them.

use std::collections::{BTreeMap, HashMap};
use std::io::{Read, Seek, SeekFrom};

use oci_spec::image::{
    ANNOTATION_REF_NAME, Arch, Config, Descriptor, ImageConfigurationBuilder, ImageManifestBuilder, MediaType, Os, RootFsBuilder,
    SCHEMA_VERSION,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::reference::normalize;
use crate::error::{Error, Result};

/// The annotation in which containerd and Docker export an image's full name.
const ANNOTATION_IMAGE_NAME: &str = "io.containerd.image.name";
/// The largest JSON document (index, manifest, configuration) that is read from an archive.
const DOCUMENT_LIMIT_BYTES: u64 = 8 << 20;

/// The descriptors in an index or a manifest. `ImageIndex` and `ImageManifest` would reject the `null` that Go tools write for an empty list.
#[derive(Deserialize)]
struct Children {
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

/// One image in the `manifest.json` of a docker archive. `config` and `layers` are paths in the archive.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerImage {
    config: String,
    repo_tags: Option<Vec<String>>,
    layers: Option<Vec<String>>,
}

/// Where a blob's bytes are.
#[derive(Debug, Clone)]
pub enum Source {
    /// A range of the archive.
    Range {
        /// Offset of the first byte.
        offset: u64,
    },
    /// Generated during the import, such as the OCI manifest for a docker archive.
    Memory(Vec<u8>),
}

/// One blob of an image, and the labels that keep what it refers to from being collected.
#[derive(Debug, Clone)]
pub struct Blob {
    /// `sha256:` and the hash in hexadecimal.
    pub digest: String,
    /// Length in bytes.
    pub size: u64,
    /// Where the bytes are.
    pub source: Source,
    /// containerd's garbage-collection labels.
    pub labels: BTreeMap<String, String>,
}

impl Blob {
    fn descriptor(&self, media_type: MediaType) -> Result<Descriptor> {
        let digest: oci_spec::image::Digest = self.digest.parse().map_err(invalid)?;
        Ok(Descriptor::new(media_type, self.size, digest))
    }
}

/// A name and the manifest or index it stands for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImageName {
    /// The full reference, such as `docker.io/library/busybox:1.35`.
    pub name: String,
    /// Digest of the manifest or index.
    pub digest: String,
    /// Its media type.
    pub media_type: String,
    /// Its length in bytes.
    pub size: u64,
}

impl ImageName {
    fn new(name: &str, target: &Descriptor) -> Self {
        Self {
            name: normalize(name),
            digest: target.digest().to_string(),
            media_type: target.media_type().to_string(),
            size: target.size(),
        }
    }
}

/// What an archive holds.
#[derive(Debug, Default)]
pub struct Contents {
    /// Leaves first, so that what is referred to exists before what refers to it.
    pub blobs: Vec<Blob>,
    /// The images.
    pub images: Vec<ImageName>,
}

/// An opened archive: an index of the tar, not its bytes.
pub struct Archive<R> {
    reader: R,
    entries: HashMap<String, (u64, u64)>,
}

impl<R: Read + Seek> Archive<R> {
    /// Indexes the (uncompressed) tar.
    pub fn open(mut reader: R) -> Result<Self> {
        let mut entries = HashMap::new();
        let mut links = Vec::new();
        let mut tar = tar::Archive::new(&mut reader);
        for entry in tar.entries_with_seek().map_err(invalid)? {
            let entry = entry.map_err(invalid)?;
            let path = entry.path().map_err(invalid)?.to_string_lossy().into_owned();
            let path = path.trim_start_matches("./").to_owned();
            let kind = entry.header().entry_type();
            if kind.is_file() {
                entries.insert(path, (entry.raw_file_position(), entry.size()));
            } else if (kind.is_symlink() || kind.is_hard_link())
                && let Ok(Some(target)) = entry.link_name()
            {
                links.push((path, target.to_string_lossy().into_owned(), kind.is_symlink()));
            }
        }
        for (path, target, relative) in links {
            let target = if relative { join(&path, &target) } else { target };
            if let Some(found) = entries.get(&target).copied() {
                entries.insert(path, found);
            }
        }
        Ok(Self { reader, entries })
    }

    /// Lists blobs and images.
    pub fn contents(&mut self) -> Result<Contents> {
        if self.entries.contains_key("index.json") {
            let contents = self.oci()?;
            if !contents.images.is_empty() {
                return Ok(contents);
            }
        }
        if self.entries.contains_key("manifest.json") {
            return self.docker();
        }
        Err(Error::Invalid("read image archive: neither an OCI layout with a named image nor a docker archive".into()))
    }

    /// Reads part of a blob: `buffer.len()` bytes at most, from `position` within the blob.
    pub fn read_at(&mut self, blob: &Blob, position: u64, buffer: &mut [u8]) -> Result<usize> {
        let wanted = (blob.size.saturating_sub(position) as usize).min(buffer.len());
        match &blob.source {
            Source::Memory(bytes) => {
                let start = position as usize;
                buffer[..wanted].copy_from_slice(&bytes[start..start + wanted]);
            }
            Source::Range { offset } => {
                self.reader.seek(SeekFrom::Start(offset + position)).map_err(invalid)?;
                self.reader.read_exact(&mut buffer[..wanted]).map_err(invalid)?;
            }
        }
        Ok(wanted)
    }

    fn document(&mut self, path: &str) -> Result<Vec<u8>> {
        let (offset, size) = *self.entries.get(path).ok_or_else(|| Error::Invalid(format!("read image archive: {path} is missing")))?;
        if size > DOCUMENT_LIMIT_BYTES {
            return Err(Error::Invalid(format!("read image archive: {path} has {size} bytes")));
        }
        let mut bytes = vec![0; size as usize];
        let blob = Blob { digest: String::new(), size, source: Source::Range { offset }, labels: BTreeMap::new() };
        self.read_at(&blob, 0, &mut bytes)?;
        Ok(bytes)
    }

    fn json<T: DeserializeOwned>(&mut self, path: &str) -> Result<T> {
        serde_json::from_slice(&self.document(path)?).map_err(|error| invalid(format!("{path}: {error}")))
    }

    fn oci(&mut self) -> Result<Contents> {
        let index: Children = self.json("index.json")?;
        let mut contents = Contents::default();
        let docker_names = self.docker_names();
        for descriptor in index.manifests.iter().flatten() {
            if !self.add_descriptor(descriptor, &mut contents)? {
                continue;
            }
            let annotation = |key: &str| descriptor.annotations().as_ref()?.get(key);
            let name =
                annotation(ANNOTATION_IMAGE_NAME).or_else(|| annotation(ANNOTATION_REF_NAME).filter(|name| name.contains(['/', ':'])));
            let names = name.map_or(&docker_names[..], std::slice::from_ref);
            contents.images.extend(names.iter().map(|name| ImageName::new(name, descriptor)));
        }
        Ok(contents)
    }

    /// The names in a docker manifest beside the OCI index, if the archive has a single image.
    fn docker_names(&mut self) -> Vec<String> {
        self.json::<[DockerImage; 1]>("manifest.json").ok().and_then(|[image]| image.repo_tags).unwrap_or_default()
    }

    /// Adds a blob and all blobs that it references. Returns false if the archive omits it, as it may for another platform's manifest.
    fn add_descriptor(&mut self, descriptor: &Descriptor, contents: &mut Contents) -> Result<bool> {
        let digest = descriptor.digest().to_string();
        let path = format!("blobs/{}", digest.replacen(':', "/", 1));
        let Some((offset, size)) = self.entries.get(&path).copied() else { return Ok(false) };
        if contents.blobs.iter().any(|blob| blob.digest == digest) {
            return Ok(true);
        }
        // By substring, to cover Docker's media types too.
        let media_type: &str = descriptor.media_type().as_ref();
        let mut labels = BTreeMap::new();
        if media_type.contains("manifest") || media_type.contains("image.index") {
            let children: Children = self.json(&path)?;
            let manifests = children.manifests.iter().flatten().enumerate().map(|(position, child)| (format!("m.{position}"), child));
            let config = children.config.iter().map(|child| ("config".to_owned(), child));
            let layers = children.layers.iter().flatten().enumerate().map(|(position, child)| (format!("l.{position}"), child));
            for (name, child) in manifests.chain(config).chain(layers) {
                labels.insert(format!("containerd.io/gc.ref.content.{name}"), child.digest().to_string());
                self.add_descriptor(child, contents)?;
            }
        }
        contents.blobs.push(Blob { digest, size, source: Source::Range { offset }, labels });
        Ok(true)
    }

    fn docker(&mut self) -> Result<Contents> {
        let mut contents = Contents::default();
        for image in self.json::<Vec<DockerImage>>("manifest.json")? {
            let config = memory_blob(self.document(&image.config)?);
            let mut labels = BTreeMap::from([("containerd.io/gc.ref.content.config".to_owned(), config.digest.clone())]);
            let mut layers = Vec::new();
            for (position, path) in image.layers.iter().flatten().enumerate() {
                let (layer, media_type) = self.layer(path)?;
                labels.insert(format!("containerd.io/gc.ref.content.l.{position}"), layer.digest.clone());
                layers.push(layer.descriptor(media_type)?);
                if !contents.blobs.iter().any(|blob| blob.digest == layer.digest) {
                    contents.blobs.push(layer);
                }
            }
            let manifest = ImageManifestBuilder::default()
                .schema_version(SCHEMA_VERSION)
                .media_type(MediaType::ImageManifest)
                .config(config.descriptor(MediaType::ImageConfig)?)
                .layers(layers)
                .build()
                .map_err(invalid)?;
            let manifest = Blob { labels, ..memory_blob(serde_json::to_vec(&manifest).map_err(invalid)?) };
            let target = manifest.descriptor(MediaType::ImageManifest)?;
            contents.images.extend(image.repo_tags.iter().flatten().map(|name| ImageName::new(name, &target)));
            contents.blobs.extend([config, manifest]);
        }
        if contents.images.is_empty() {
            return Err(invalid("no image in it has a name"));
        }
        Ok(contents)
    }

    /// A layer file, hashed in place.
    fn layer(&mut self, path: &str) -> Result<(Blob, MediaType)> {
        let (offset, size) =
            *self.entries.get(path).ok_or_else(|| Error::Invalid(format!("read image archive: layer {path} is missing")))?;
        let mut blob = Blob { digest: String::new(), size, source: Source::Range { offset }, labels: BTreeMap::new() };
        let mut hash = Sha256::new();
        let mut buffer = vec![0; 1 << 20];
        let mut position = 0;
        let mut media_type = MediaType::ImageLayer;
        while position < size {
            let read = self.read_at(&blob, position, &mut buffer)?;
            if position == 0 && buffer.starts_with(&[0x1f, 0x8b]) {
                media_type = MediaType::ImageLayerGzip;
            }
            hash.update(&buffer[..read]);
            position += read as u64;
        }
        blob.digest = format!("sha256:{}", hex(&hash.finalize()));
        Ok((blob, media_type))
    }
}

fn memory_blob(bytes: Vec<u8>) -> Blob {
    Blob {
        digest: format!("sha256:{}", hex(&Sha256::digest(&bytes))),
        size: bytes.len() as u64,
        source: Source::Memory(bytes),
        labels: BTreeMap::new(),
    }
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    use std::fmt::Write;
    bytes.iter().fold(String::with_capacity(bytes.len() * 2), |mut text, byte| {
        let _ = write!(text, "{byte:02x}");
        text
    })
}

fn invalid(cause: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("read image archive: {cause}"))
}

/// Resolves a symbolic link's target against the directory of the link.
fn join(link: &str, target: &str) -> String {
    let mut parts: Vec<&str> = link.split('/').collect();
    parts.pop();
    for part in target.split('/') {
        match part {
            ".." => {
                parts.pop();
            }
            "." | "" => {}
            part => parts.push(part),
        }
    }
    parts.join("/")
}

/// Builds a docker archive of an image for this architecture whose only file is the executable `program` at `path`.
pub(super) fn build(name: &str, path: &str, program: &[u8], config: Config) -> Result<Vec<u8>, Box<dyn std::error::Error>> {
    let layer = tar_of(&[(path, 0o755, program)])?;
    let rootfs = RootFsBuilder::default().diff_ids([format!("sha256:{}", hex(&Sha256::digest(&layer)))]).build()?;
    let config = ImageConfigurationBuilder::default().architecture(Arch::default()).os(Os::Linux).config(config).rootfs(rootfs).build()?;
    let image = DockerImage { config: "config.json".into(), repo_tags: Some(vec![name.into()]), layers: Some(vec!["layer.tar".into()]) };
    let (config, manifest) = (serde_json::to_vec(&config)?, serde_json::to_vec(&[image])?);
    Ok(tar_of(&[("config.json", 0o644, &config), ("layer.tar", 0o644, &layer), ("manifest.json", 0o644, &manifest)])?)
}

/// A tar of regular files, each given as path, mode and content.
fn tar_of(files: &[(&str, u32, &[u8])]) -> std::io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for &(path, mode, content) in files {
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        header.set_mode(mode);
        archive.append_data(&mut header, path, content)?;
    }
    archive.into_inner()
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use serde_json::json;

    use super::*;

    #[test]
    fn an_oci_layout_yields_its_named_image_and_skips_missing_platforms() {
        let path = |content: &str| format!("blobs/sha256/{}", hex(&Sha256::digest(content)));
        let descriptor = |kind: &str, content: &str| {
            let digest = memory_blob(content.into()).digest;
            json!({"mediaType": format!("application/vnd.{kind}+json"), "digest": digest, "size": content.len()})
        };
        let manifest = json!({"config": descriptor("oci.image.config.v1", "{}"), "layers": null}).to_string();
        let platforms = [descriptor("docker.distribution.manifest.v2", &manifest), descriptor("oci.image.manifest.v1", "missing")];
        let list = json!({"manifests": platforms}).to_string();
        let mut target = descriptor("oci.image.index.v1", &list);
        target["annotations"] = json!({ANNOTATION_REF_NAME: "demo:1"});
        let index = json!({"manifests": [target]}).to_string();
        let files = [(path("{}"), "{}"), (path(&manifest), &manifest), (path(&list), &list), ("index.json".into(), &index)];
        let bytes = tar_of(&files.each_ref().map(|(path, content)| (path.as_str(), 0o644, content.as_bytes()))).unwrap();
        let contents = Archive::open(Cursor::new(bytes)).unwrap().contents().unwrap();
        assert_eq!(contents.blobs.iter().map(|blob| blob.labels.len()).collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!((contents.images[0].name.as_str(), &contents.images[0].digest), ("docker.io/library/demo:1", &contents.blobs[2].digest));
    }

    #[test]
    fn a_docker_archive_becomes_layer_config_and_manifest_in_that_order() {
        let bytes = build("demo:1", "hello", b"hello", Config::default()).unwrap();
        let mut archive = Archive::open(Cursor::new(bytes)).unwrap();
        let contents = archive.contents().unwrap();
        assert_eq!(contents.blobs.len(), 3);
        assert_eq!(contents.images.len(), 1);
        assert_eq!(contents.images[0].name, "docker.io/library/demo:1");
        assert_eq!(contents.images[0].digest, contents.blobs[2].digest);
        assert_eq!(contents.blobs[2].labels["containerd.io/gc.ref.content.l.0"], contents.blobs[0].digest);
        let mut layer = vec![0; contents.blobs[0].size as usize];
        archive.read_at(&contents.blobs[0], 0, &mut layer).unwrap();
        assert_eq!(contents.blobs[0].digest, format!("sha256:{}", hex(&Sha256::digest(&layer))));
    }
}
