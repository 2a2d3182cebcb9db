//! One item of `extenders`.

use std::time::Duration;

use serde::Deserialize;
use tricorn_client::pod_resources::is_extended;

use super::endpoint::{Endpoint, TlsFile};
use super::{Extender, Extenders};
use crate::cache::PodInfo;
use crate::framework::args::{check_each, check_name, duration, ensure};

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct ExtenderFile {
    pub(super) url_prefix: String,
    pub(super) filter_verb: String,
    pub(super) preempt_verb: String,
    pub(super) prioritize_verb: String,
    pub(super) bind_verb: String,
    pub(super) weight: u32,
    #[serde(rename = "enableHTTPS")]
    pub(super) enable_https: bool,
    pub(super) tls_config: Option<TlsFile>,
    #[serde(deserialize_with = "duration")]
    pub(super) http_timeout: Duration,
    /// The extender watches nodes and pods itself, so it is sent only names and UIDs.
    pub(super) node_cache_capable: bool,
    pub(super) managed_resources: Vec<ManagedResource>,
    pub(super) ignorable: bool,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct ManagedResource {
    pub(super) name: String,
    pub(super) ignored_by_scheduler: bool,
}

impl Extenders {
    pub(crate) fn new(files: &[ExtenderFile]) -> Result<Self, String> {
        let mut all: Vec<Extender> = Vec::new();
        check_each(files, "extenders", |at, file| {
            file.check(&files[..at])?;
            all.push(Extender { file: file.clone(), endpoint: Endpoint::new(file)? });
            Ok(())
        })?;
        all.sort_by_key(|extender| extender.file.ignorable);
        Ok(Self(all))
    }
}

impl ExtenderFile {
    fn check(&self, earlier: &[Self]) -> Result<(), String> {
        for (field, verb) in [
            ("filterVerb", &self.filter_verb),
            ("preemptVerb", &self.preempt_verb),
            ("prioritizeVerb", &self.prioritize_verb),
            ("bindVerb", &self.bind_verb),
        ] {
            ensure(format!("/{verb}").parse::<http::Uri>().is_ok(), field, "must be a path below urlPrefix")?;
        }
        ensure(self.prioritize_verb.is_empty() || self.weight > 0, "weight", "must be greater than 0, since prioritizeVerb is set")?;
        let is_only_binder = self.bind_verb.is_empty() || earlier.iter().all(|other| other.bind_verb.is_empty());
        ensure(is_only_binder, "bindVerb", "only one extender can bind pods")?;
        check_each(&self.managed_resources, "managedResources", |at, ManagedResource { name, .. }| {
            check_name(name, "name")?;
            ensure(is_extended(name), "name", "must be an extended resource, such as example.com/gpu")?;
            let mut before = earlier.iter().flat_map(|other| &other.managed_resources).chain(&self.managed_resources[..at]);
            ensure(before.all(|other| other.name != *name), "name", format!("{name} is listed twice"))
        })
    }

    /// An extender with `managedResources` is called only for pods that have one of them.
    pub(super) fn is_interested(&self, pod: &PodInfo) -> bool {
        let containers = pod.pod.spec.iter().flat_map(|spec| spec.containers.iter().chain(spec.init_containers.iter().flatten()));
        let resources = containers.flat_map(|container| &container.resources);
        let mut lists = resources.flat_map(|resources| resources.requests.iter().chain(&resources.limits));
        self.managed_resources.is_empty() || lists.any(|list| self.managed_resources.iter().any(|managed| list.contains_key(&managed.name)))
    }
}
