//! The ControllerRevisions in which DaemonSets and StatefulSets keep their pod templates.
//!
//! A revision is recognised by the template it holds, never by its name or bytes. So revisions that another release or
//! another implementation wrote stay current, and their pods are not replaced.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use k8s_openapi::api::apps::v1::ControllerRevision;
use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::runtime::RawExtension;
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tricorn_client::{Change, Deletion, Index, Key, Kind, Objects, RequestError};

use crate::framework::owners::{claim_all, claim_candidates, controller_reference, orphans_by_label};
use crate::framework::pod_control::Workload;
use crate::framework::{Builder, templates};

/// Label of a pod: the hash (DaemonSet) or name (StatefulSet) of its revision. Label of a revision: its hash.
pub(super) const REVISION_HASH_LABEL: &str = "controller-revision-hash";
/// Annotation: why a revision was made, for `kubectl rollout history`.
const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";
/// Maximum length of the owner's name in a revision's name, which must also fit a hash.
const MAX_PREFIX_BYTES: usize = 242;
/// Unused revisions that are kept if the owner sets no limit.
const DEFAULT_HISTORY_LIMIT: i32 = 10;

/// The revision of an owner's current template.
pub(super) struct Latest {
    pub(super) name: String,
    pub(super) hash: String,
    /// The owner's `status.collisionCount`, raised if the name was taken by another template.
    pub(super) collisions: i32,
}

/// The UID and generation of an owner, which identify its template, and whether a revision holds that template.
type Comparison = ((Option<String>, Option<i64>), bool);

/// The revisions of all owners of one kind.
pub(super) struct RevisionCache {
    orphans: Index<ControllerRevision>,
    /// The last comparison of each revision, by its UID. A revision's data is immutable.
    compared: Arc<Mutex<HashMap<Option<String>, Comparison>>>,
}

impl RevisionCache {
    /// Makes `builder` queue the owner of each revision that changes.
    pub(super) fn watch(builder: &mut Builder, owner_kind: &'static str) -> Self {
        let revisions = builder.owns::<ControllerRevision>(owner_kind);
        let this = Self { orphans: revisions.index(orphans_by_label::<ControllerRevision>), compared: Arc::default() };
        let compared = this.compared.clone();
        builder.on_change(&revisions, move |change, _| {
            if let Change::Deleted(revision) = change {
                compared.lock().remove(&revision.metadata.uid);
            }
        });
        this
    }

    /// Whether `revision` holds the template of `owner`. `compare` is called once for each generation.
    fn holds_template(&self, revision: &ControllerRevision, owner: &impl Kind, compare: impl Fn(&ControllerRevision) -> bool) -> bool {
        let (template, mut compared) = ((owner.uid(), owner.meta().generation), self.compared.lock());
        if let Some((_, holds)) = compared.get(&revision.metadata.uid).filter(|(known, _)| *known == template) {
            return *holds;
        }
        let holds = compare(revision);
        // The entry of a revision that has left the cache would never be removed.
        if self.orphans.informer().get(&Key::of(revision)).is_some() {
            compared.insert(revision.uid(), (template, holds));
        }
        holds
    }
}

/// The revisions of one owner, oldest first.
pub(super) struct History<'a, O> {
    objects: &'a Objects,
    cache: &'a RevisionCache,
    owner: &'a O,
    pods: &'a [Arc<Pod>],
    revisions: Vec<Arc<ControllerRevision>>,
}

impl<'a, O: Workload> History<'a, O> {
    /// Claims the revisions of `owner`, whose pods are `pods`.
    pub(super) async fn claim(
        objects: &'a Objects,
        cache: &'a RevisionCache,
        owner: &'a O,
        selector: &Selector,
        pods: &'a [Arc<Pod>],
    ) -> Result<Self, RequestError> {
        let candidates = claim_candidates(&cache.orphans, owner, &owner.label_selector().unwrap_or_default());
        let mut revisions = claim_all(objects, candidates, owner, None, |one| selector.matches(one.labels())).await?;
        revisions.sort_by_key(|revision| revision.revision);
        Ok(Self { objects, cache, owner, pods, revisions })
    }

    /// The template of the revision with this name.
    pub(super) fn template(&self, name: &str) -> Option<PodTemplateSpec> {
        template_of(self.revisions.iter().find(|revision| revision.name_any() == name)?)
    }

    /// Makes sure that the owner's `template` has a revision, numbered above those of all other templates.
    pub(super) async fn record(&self, template: &PodTemplateSpec, collisions: Option<i32>) -> Result<Latest, RequestError> {
        let matches_template = matches_template(template);
        let (same, others): (Vec<_>, Vec<_>) =
            self.revisions.iter().partition(|revision| self.cache.holds_template(revision, self.owner, &matches_template));
        let (number, collisions) = (others.last().and_then(|other| other.revision).unwrap_or(0).saturating_add(1), collisions.unwrap_or(0));
        // Of duplicates, take one that pods are running, so that they are not replaced.
        let Some(found) = same.into_iter().max_by_key(|revision| self.has_pods(revision)) else {
            return self.create(template, number, collisions).await;
        };
        if found.revision < Some(number) && self.owner.meta().deletion_timestamp.is_none() {
            let patch = json!({"metadata": {"resourceVersion": found.metadata.resource_version}, "revision": number});
            self.objects.merge::<ControllerRevision>(found.metadata.namespace.as_deref(), &found.name_any(), patch).await?;
        }
        let hash = found.labels().get(REVISION_HASH_LABEL).cloned().unwrap_or_else(|| hash(template, collisions));
        Ok(Latest { name: found.name_any(), hash, collisions })
    }

    async fn create(&self, template: &PodTemplateSpec, number: i64, mut collisions: i32) -> Result<Latest, RequestError> {
        loop {
            let hash = hash(template, collisions);
            let latest = Latest { name: format!("{:.MAX_PREFIX_BYTES$}-{hash}", self.owner.name_any()), hash, collisions };
            if self.owner.meta().deletion_timestamp.is_some() {
                return Ok(latest);
            }
            let error = match self.objects.create(&self.new_revision(template, &latest, number)).await {
                Err(error) if error.is_already_exists() => error,
                Err(error) if !error.is_namespace_terminating() => return Err(error),
                _ => return Ok(latest),
            };
            // Usually it is our own revision, which is not cached yet.
            match self.objects.get::<ControllerRevision>(self.owner.meta().namespace.as_deref(), &latest.name).await? {
                Some(existing) if matches_template(template)(&existing) => return Ok(latest),
                Some(_) if collisions < i32::MAX => collisions += 1,
                _ => return Err(error),
            }
        }
    }

    fn new_revision(&self, template: &PodTemplateSpec, latest: &Latest, number: i64) -> ControllerRevision {
        let mut revision = ControllerRevision { data: RawExtension(data(template)), revision: Some(number), ..Default::default() };
        revision.metadata.name = Some(latest.name.clone());
        revision.metadata.namespace = self.owner.namespace();
        revision.metadata.owner_references = Some(vec![controller_reference(self.owner)]);
        revision.metadata.labels = template.metadata.as_ref().and_then(|meta| meta.labels.clone());
        revision.labels_mut().insert(REVISION_HASH_LABEL.to_owned(), latest.hash.clone());
        revision.metadata.annotations =
            self.owner.annotations().get(CHANGE_CAUSE).map(|cause| [(CHANGE_CAUSE.to_owned(), cause.clone())].into());
        revision
    }

    fn has_pods(&self, revision: &ControllerRevision) -> bool {
        let names = [revision.labels().get(REVISION_HASH_LABEL), revision.metadata.name.as_ref()];
        self.pods.iter().filter_map(|pod| pod.labels().get(REVISION_HASH_LABEL)).any(|label| names.contains(&Some(label)))
    }

    /// Deletes the oldest revisions beyond `limit` that have no pods and are not named in `keep`. A negative limit keeps all.
    pub(super) async fn truncate(&self, keep: &[&str], limit: Option<i32>) -> Result<(), RequestError> {
        let limit = usize::try_from(limit.unwrap_or(DEFAULT_HISTORY_LIMIT)).unwrap_or(usize::MAX);
        let is_unused = |revision: &ControllerRevision| !keep.contains(&revision.name_any().as_str()) && !self.has_pods(revision);
        let unused: Vec<_> = self.revisions.iter().filter(|revision| is_unused(revision)).collect();
        for revision in &unused[..unused.len().saturating_sub(limit)] {
            let deletion = Deletion::of_uid(revision.uid().unwrap_or_default());
            self.objects.delete::<ControllerRevision>(revision.metadata.namespace.as_deref(), &revision.name_any(), &deletion).await?;
        }
        Ok(())
    }
}

fn hash(template: &PodTemplateSpec, collisions: i32) -> String {
    templates::hash(template, Some(collisions).filter(|count| *count != 0))
}

/// The patch that restores `template`, written as Go writes it: with sorted keys and Go's rules for empty fields.
/// `kubectl rollout undo` and the conformance tests compare it byte by byte with a patch that they compute.
fn data(template: &PodTemplateSpec) -> Value {
    let mut template = json!(template);
    if let Some(schema) = tricorn_schema::definitions().node("io.k8s.api.core.v1.PodTemplateSpec") {
        tricorn_schema::normalize(schema, &mut template);
    }
    template["$patch"] = json!("replace");
    template.sort_all_objects();
    json!({"spec": {"template": template}})
}

/// Returns a test for whether a revision holds `template`, as it is or as [`data`] writes it.
fn matches_template(template: &PodTemplateSpec) -> impl Fn(&ControllerRevision) -> bool {
    let written = LazyLock::new(move || PodTemplateSpec::deserialize(&data(template)["spec"]["template"]).ok());
    move |revision| template_of(revision).is_some_and(|stored| stored == *template || Some(&stored) == written.as_ref())
}

/// The template that a revision holds.
fn template_of(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    PodTemplateSpec::deserialize(revision.data.0.pointer("/spec/template")?).ok()
}
