//! Lists and removes the images of a node, for `tricorn image`.

use std::path::Path;

use containerd_client::services::v1::{DeleteImageRequest, images_client::ImagesClient};
use tricorn_proto::cri;

use super::pause;
use super::reference::normalize;
use crate::cri::Cri;
use crate::error::{Error, Result};
use crate::pod::labels;
use crate::runtime::api::{connect, in_namespace};

/// Hexadecimal digits of an ID that are shown, and the fewest by which an image is removed.
const SHORT_ID_DIGITS: usize = 12;

/// One name of an image.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ListedImage {
    /// A tag; or, for an image without one, its digest reference or `<none>`.
    pub name: String,
    /// `sha256:` and the hash of its configuration.
    pub id: String,
    /// The size of its layers as they were pulled or imported.
    pub size_bytes: u64,
}

impl ListedImage {
    /// The start of its ID, which [`remove`] accepts.
    pub fn short_id(&self) -> &str {
        let digits = self.id.trim_start_matches("sha256:");
        digits.get(..SHORT_ID_DIGITS).unwrap_or(digits)
    }
}

/// The images of the containerd behind `socket`, sorted by name.
pub async fn list(socket: &Path) -> Result<Vec<ListedImage>> {
    let mut listed = Vec::new();
    for image in Cri::new(socket).list_images("the node", cri::ListImagesRequest::default()).await?.images {
        let names = [image.repo_tags, image.repo_digests].into_iter().find(|names| !names.is_empty());
        let names = names.unwrap_or_else(|| vec!["<none>".into()]);
        listed.extend(names.into_iter().map(|name| ListedImage { name, id: image.id.clone(), size_bytes: image.size }));
    }
    listed.sort();
    Ok(listed)
}

/// Removes an image by name or ID, and returns whether it was there. Of an image with several tags, a name removes only that tag.
///
/// # Errors
/// If a pod on the node uses the image.
pub async fn remove(socket: &Path, name: &str) -> Result<bool> {
    let runtime = Cri::new(socket);
    let Some(image) = runtime.image(name).await? else { return Ok(false) };
    let tag = normalize(name);
    let is_tag = image.repo_tags.contains(&tag);
    // containerd takes any prefix of an ID, so a mistyped short name such as `db` could match an unrelated image.
    if !is_tag && !image.repo_digests.contains(&tag) && name.trim_start_matches("sha256:").len() < SHORT_ID_DIGITS {
        return Ok(false);
    }
    if image.repo_tags.iter().any(|tag| tag == pause::IMAGE) {
        return Err(Error::Invalid("every pod needs this image".into()));
    }
    let containers = runtime.list_containers("the node", cri::ListContainersRequest::default()).await?.containers;
    if let Some(user) = containers.iter().find(|container| container.image.as_ref().is_some_and(|used| used.image == image.id)) {
        let label = |key: &str| user.labels.get(key).map_or("", String::as_str);
        return Err(Error::Invalid(format!(
            "pod {}/{} uses it; delete the pod first",
            label(labels::POD_NAMESPACE),
            label(labels::POD_NAME)
        )));
    }
    if is_tag && image.repo_tags.len() > 1 {
        // CRI would remove all of its tags.
        let request = in_namespace(DeleteImageRequest { name: tag, ..Default::default() });
        ImagesClient::new(connect(socket).await?).delete(request).await.map_err(Error::runtime("remove tag", name))?;
    } else {
        let spec = cri::ImageSpec { image: image.id, ..Default::default() };
        runtime.remove_image(name, cri::RemoveImageRequest { image: Some(spec) }).await?;
    }
    Ok(true)
}
