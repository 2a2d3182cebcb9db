//! Keeps the StorageClass `local-path`. It is created when it is missing and never updated, so a user's changes stay.

use std::sync::Arc;

use k8s_openapi::api::storage::v1::StorageClass;
use kube::ResourceExt;
use kube::api::{ListParams, ObjectMeta};
use tricorn_client::{Deletion, Key, Next, Objects, RequestError};

use super::PROVISIONER;
use crate::framework::{Builder, Context, ControllerError};

pub(super) const NAME: &str = "local-path";
pub(super) const IS_DEFAULT: &str = "storageclass.kubernetes.io/is-default-class";
const BETA_IS_DEFAULT: &str = "storageclass.beta.kubernetes.io/is-default-class";

struct Controller {
    objects: Objects,
    enabled: bool,
}

pub(super) async fn run(context: &Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(context, "local-path-class").workers(1);
    let classes = builder.reads::<StorageClass>();
    builder.on_change(&classes, |_, queue| queue.add(Key::new("", NAME)));
    builder.queue().add(Key::new("", NAME));
    let this = Arc::new(Controller { objects: context.objects(), enabled: context.config.local_storage });
    builder.reconcile(this, Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, _: Key) -> Result<Next, RequestError> {
        // Not from the cache: of two default classes the newer wins, so overlooking one would take its place.
        let classes = self.objects.list::<StorageClass>(None, &ListParams::default()).await?.items;
        match classes.iter().find(|class| class.name_any() == NAME) {
            None if self.enabled => drop(self.objects.create(&class(!classes.iter().any(is_default))).await?),
            // Without its provisioner, it would leave new claims pending.
            Some(class) if !self.enabled && class.provisioner == PROVISIONER => {
                self.objects.delete::<StorageClass>(None, NAME, &Deletion::of_uid(class.uid().unwrap_or_default())).await?;
            }
            _ => {}
        }
        Ok(Next::Done)
    }
}

fn is_default(class: &StorageClass) -> bool {
    [IS_DEFAULT, BETA_IS_DEFAULT].iter().any(|key| class.annotations().get(*key).is_some_and(|value| value == "true"))
}

fn class(is_default: bool) -> StorageClass {
    let annotations = Some([(IS_DEFAULT.to_owned(), is_default.to_string())].into());
    StorageClass {
        metadata: ObjectMeta { name: Some(NAME.into()), annotations, ..Default::default() },
        provisioner: PROVISIONER.into(),
        allow_volume_expansion: Some(true),
        reclaim_policy: Some("Delete".into()),
        volume_binding_mode: Some("WaitForFirstConsumer".into()),
        ..Default::default()
    }
}
