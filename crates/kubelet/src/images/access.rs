//! Which pods may use an image that is already on the node (upstream's KubeletEnsureSecretPulledImages).
//!
//! An image that was pulled with a pod's Secret is restricted to pods that have the same Secret or the same credentials. Any other pod
//! has to pull it again, which proves its access to the registry and downloads nothing. All other images are open to every pod.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::{Deserialize, Serialize};
use tricorn_proto::cri::Image;

/// Proofs kept for one image. A pod whose proof was dropped pulls again.
const PROOFS_LIMIT: usize = 200;
/// Unfinished pulls that are remembered.
const UNFINISHED_LIMIT: usize = 1000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Access {
    Open,
    /// Hashes of the Secrets and credentials that have pulled the image, oldest first.
    Restricted(Vec<String>),
}

/// The node's record of pulls. It is kept on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PullRecords {
    /// By image ID.
    images: BTreeMap<String, Access>,
    /// References whose pull with a Secret has begun and not succeeded. containerd may have stored the image all the same, for
    /// example if the kubelet was stopped just then.
    unfinished: Vec<String>,
    /// By image ID, the references whose pull has yielded it.
    #[serde(default)]
    pulled_as: BTreeMap<String, BTreeSet<String>>,
}

impl PullRecords {
    /// Whether a pod with these proofs may use the image without pulling it.
    pub fn allows(&self, image: &Image, proofs: &[String]) -> bool {
        match self.images.get(&image.id) {
            Some(Access::Open) => true,
            Some(Access::Restricted(known)) => proofs.iter().any(|proof| known.contains(proof)),
            None => !names(image).any(|name| self.unfinished.contains(name)),
        }
    }

    /// The references under which an image has been pulled.
    pub fn pulled_as(&self, id: &str) -> BTreeSet<String> {
        self.pulled_as.get(id).cloned().unwrap_or_default()
    }

    /// Forgets the images that are not `present`.
    pub fn retain(&mut self, present: &[Image]) {
        let ids: HashSet<&String> = present.iter().map(|image| &image.id).collect();
        self.images.retain(|id, _| ids.contains(id));
        self.pulled_as.retain(|id, _| ids.contains(id));
    }

    /// To be called before a pull with a Secret. The images that are `present` and open now stay open, even if the pull yields one of them.
    pub fn begin(&mut self, reference: &str, present: &[Image]) {
        self.retain(present);
        // containerd lists a new image for a moment before it has a name.
        for image in present.iter().filter(|image| names(image).next().is_some()) {
            let access = if self.allows(image, &[]) { Access::Open } else { Access::Restricted(Vec::new()) };
            self.images.entry(image.id.clone()).or_insert(access);
        }
        push_newest(&mut self.unfinished, reference, UNFINISHED_LIMIT);
    }

    /// To be called after a successful pull, with no `proofs` if it needed no Secret.
    pub fn pulled(&mut self, reference: &str, id: &str, proofs: &[String]) {
        self.unfinished.retain(|unfinished| unfinished != reference);
        self.pulled_as.entry(id.to_owned()).or_default().insert(reference.to_owned());
        match self.images.entry(id.to_owned()).or_insert(Access::Restricted(Vec::new())) {
            Access::Restricted(known) if !proofs.is_empty() => proofs.iter().for_each(|proof| push_newest(known, proof, PROOFS_LIMIT)),
            access => *access = Access::Open,
        }
    }
}

fn names(image: &Image) -> impl Iterator<Item = &String> {
    image.repo_tags.iter().chain(&image.repo_digests)
}

fn push_newest(list: &mut Vec<String>, item: &str, limit: usize) {
    if !list.iter().any(|known| known == item) {
        list.push(item.to_owned());
        list.drain(..list.len().saturating_sub(limit));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(id: &str, name: &str) -> Image {
        Image { id: id.into(), repo_tags: vec![name.into()], ..Image::default() }
    }

    #[test]
    fn an_image_pulled_with_a_secret_needs_one_until_it_is_pulled_without() {
        let (mut records, private, proof) = (PullRecords::default(), image("1", "r.test/a:1"), ["proof".to_owned()]);
        records.begin("r.test/a:1", &[]);
        records.pulled("r.test/a:1", "1", &proof);
        assert!(records.allows(&private, &proof));
        assert!(!records.allows(&private, &[]) && !records.allows(&private, &["other".into()]));
        records.pulled("r.test/a:1", "1", &[]);
        assert!(records.allows(&private, &[]));
    }

    #[test]
    fn an_image_that_was_open_stays_open() {
        let (mut records, imported) = (PullRecords::default(), image("1", "local.test/a:1"));
        assert!(records.allows(&imported, &[]));
        records.begin("r.test/a:1", std::slice::from_ref(&imported));
        records.pulled("r.test/a:1", "1", &["proof".into()]);
        assert!(records.allows(&imported, &[]));
    }

    #[test]
    fn the_image_of_an_interrupted_pull_is_restricted() {
        let (mut records, private) = (PullRecords::default(), image("1", "r.test/a:1"));
        records.begin("r.test/a:1", &[]);
        assert!(!records.allows(&private, &[]));
        records.begin("r.test/b:1", std::slice::from_ref(&private));
        // The tag has moved on to another image.
        records.pulled("r.test/a:1", "2", &[]);
        assert!(!records.allows(&private, &[]));
    }
}
