//! Tells images that can be pulled again from those that were imported, and may exist nowhere else.
//!
//! The absence of a mark proves nothing, since `ctr` and earlier releases import without one. An image counts as pulled only if there is
//! evidence for each of its names: the kubelet's record of its pulls, and in its own containerd the label that a pull leaves on a manifest.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;
use std::time::Duration;

use containerd_client::services::v1 as api;
use tonic::transport::Channel;
use tricorn_proto::cri::Image;

use super::reference::Reference;
use crate::cri::call;
use crate::error::{Error, Result};
use crate::runtime::api::{connect, in_namespace};

/// Marks the names and blobs that the node's administrator has imported. A pull replaces the labels of a name, but not those of a blob.
pub const IMPORTED: &str = "tricorn.dev/imported";
/// With a registry's host name appended, the label of the repositories from which containerd has fetched a blob.
const SOURCE_PREFIX: &str = "containerd.io/distribution.source.";
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

type Labels = HashMap<String, String>;

/// Whether the kubelet has pulled the image under each of its names. A pull by tag adds a name with the digest.
pub fn is_recorded(image: &Image, pulled_as: &BTreeSet<String>) -> bool {
    !pulled_as.is_empty()
        && image.repo_tags.iter().all(|tag| pulled_as.contains(tag))
        && image.repo_digests.iter().all(|digest| pulled_as.iter().any(|pulled| is_same_repository(pulled, digest)))
}

/// Whether the image has no other names than a pull from each of its repositories leaves: a digest, and at most one tag.
fn has_names_of_a_pull(image: &Image) -> bool {
    let count = |names: &[String], tag: &str| names.iter().filter(|name| is_same_repository(name, tag)).count();
    !image.repo_digests.is_empty()
        && image.repo_tags.iter().all(|tag| count(&image.repo_tags, tag) == 1 && count(&image.repo_digests, tag) > 0)
}

fn is_same_repository(first: &str, second: &str) -> bool {
    let repository = |name| Reference::parse(name).ok().map(|reference| (reference.registry, reference.repository));
    repository(first).is_some_and(|first| Some(first) == repository(second))
}

/// Whether a manifest with these labels was fetched from the repository of `name`.
fn has_source(manifest: &Labels, name: &str) -> bool {
    let Ok(Reference { registry, repository, .. }) = Reference::parse(name) else { return false };
    let host = registry.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(registry.as_str(), |(host, _)| host);
    let sources = manifest.get(&format!("{SOURCE_PREFIX}{}", host.trim_matches(['[', ']'])));
    sources.is_some_and(|sources| sources.split(',').any(|source| source == repository))
}

/// What the agent's own containerd knows of where its images came from.
pub struct Origins(Channel);

impl Origins {
    pub async fn connect(socket: &Path) -> Result<Self> {
        connect(socket).await.map(Self)
    }

    /// Whether all names of the image came from registries. `pulled_as` is empty for one that was pulled before the kubelet kept a record.
    pub async fn is_pulled(&self, image: &Image, pulled_as: &BTreeSet<String>) -> Result<bool> {
        let has_pulled_names = if pulled_as.is_empty() { has_names_of_a_pull(image) } else { is_recorded(image, pulled_as) };
        // An image's ID is the digest of its configuration.
        if !has_pulled_names || self.blob_labels(&image.id).await?.contains_key(IMPORTED) {
            return Ok(false);
        }
        for name in image.repo_tags.iter().chain(&image.repo_digests) {
            if !self.is_from_registry(name).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the image of this complete name was imported. Every pod may use it then, also if it was pulled with a Secret before.
    pub async fn is_imported(&self, name: &str) -> Result<bool> {
        Ok(self.record(name).await?.labels.contains_key(IMPORTED))
    }

    /// Marks the image as imported unless `name` came from a registry. Call this before a pull of that name, which erases the difference.
    pub async fn preserve_import(&self, name: &str, image: &Image) -> Result<()> {
        if self.is_from_registry(name).await? {
            return Ok(());
        }
        super::store::label_blob(self.0.clone(), &image.id, [(IMPORTED.to_owned(), "true".to_owned())].into())
            .await
            .map_err(Error::runtime("label image", name))
    }

    async fn is_from_registry(&self, name: &str) -> Result<bool> {
        let api::Image { labels, target, .. } = self.record(name).await?;
        Ok(!labels.contains_key(IMPORTED) && has_source(&self.blob_labels(&target.unwrap_or_default().digest).await?, name))
    }

    async fn record(&self, name: &str) -> Result<api::Image> {
        let mut images = api::images_client::ImagesClient::new(self.0.clone());
        let request = in_namespace(api::GetImageRequest { name: name.to_owned() });
        Ok(call("get image", name, CALL_TIMEOUT, images.get(request)).await?.image.unwrap_or_default())
    }

    async fn blob_labels(&self, digest: &str) -> Result<Labels> {
        let mut content = api::content_client::ContentClient::new(self.0.clone());
        let request = in_namespace(api::InfoRequest { digest: digest.to_owned() });
        Ok(call("get blob", digest, CALL_TIMEOUT, content.info(request)).await?.info.unwrap_or_default().labels)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A name that ends in `@` gets a digest.
    fn image(names: &str) -> Image {
        let (digests, tags): (Vec<_>, Vec<_>) =
            names.split_whitespace().map(|name| format!("r.test/{name}")).partition(|name| name.ends_with('@'));
        let repo_digests = digests.iter().map(|name| format!("{name}sha256:{}", "0".repeat(64))).collect();
        Image { repo_tags: tags, repo_digests, ..Image::default() }
    }

    #[test]
    fn one_name_that_no_pull_explains_keeps_an_image() {
        let pulled_as = ["r.test/a:1".to_owned()].into();
        for (names, recorded, like_a_pull) in [
            ("a:1 a@", true, true),
            // The tag has moved on.
            ("a@", true, true),
            ("a:1", true, false),
            ("", true, false),
            ("a:1 a:local a@", false, false),
            ("a:1 a@ b:1", false, false),
            ("a:1 a@ b@", false, true),
        ] {
            assert_eq!((is_recorded(&image(names), &pulled_as), has_names_of_a_pull(&image(names))), (recorded, like_a_pull), "{names}");
            assert!(!is_recorded(&image(names), &BTreeSet::new()), "{names}");
        }
    }

    #[test]
    fn a_source_label_counts_only_for_its_own_repositories() {
        let labels =
            [("r.test", "team/a,b"), ("fd00::1", "c")].map(|(host, sources)| (format!("{SOURCE_PREFIX}{host}"), sources.to_owned()));
        let has_source = |name| has_source(&labels.clone().into(), name);
        assert!(["r.test/team/a:1", "r.test:5000/b:1", "[fd00::1]/c", "[fd00::1]:5000/c"].into_iter().all(has_source));
        assert!(!["r.test/a:1", "other.test/b:1"].into_iter().any(has_source));
    }
}
