//! Reports in the status of each FlowSchema whether its priority level exists.

use std::sync::Arc;

use k8s_openapi::api::flowcontrol::v1::{FlowSchema, FlowSchemaCondition, PriorityLevelConfiguration};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use serde_json::json;
use tricorn_client::{Clock, Informer, Key, Next, Objects, RequestError};

use crate::framework::{Builder, Context, ControllerError};

const CONDITION: &str = "Dangling";
/// Upstream's field manager for this condition.
const FIELD_MANAGER: &str = "api-priority-and-fairness-config-consumer-v1";

struct Controller {
    schemas: Informer<FlowSchema>,
    levels: Informer<PriorityLevelConfiguration>,
    objects: Objects,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "flow_schema");
    let objects = Objects::new(context.client.clone(), FIELD_MANAGER);
    let this = Controller { schemas: builder.watches(), levels: builder.reads(), objects, clock: context.clock.clone() };
    let by_level = builder.index(|schema: &FlowSchema| vec![level(schema).to_owned()]);
    builder.on_change(&this.levels, move |change, queue| {
        by_level.get(&change.latest().name_any()).iter().for_each(|schema| queue.add(Key::of(schema.as_ref())));
    });
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

fn level(schema: &FlowSchema) -> &str {
    &schema.spec.priority_level_configuration.name
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        let Some(schema) = self.schemas.get(&key) else { return Ok(Next::Done) };
        let level = level(&schema);
        let Some(condition) = plan(&schema, level, self.levels.named(level).is_some()) else { return Ok(Next::Done) };
        let condition = FlowSchemaCondition { last_transition_time: Some(Time(self.clock.now())), ..condition };
        match self.objects.strategic_status::<FlowSchema>(None, &key.name, json!({"status": {"conditions": [condition]}})).await {
            Err(error) if !error.is_not_found() => Err(error),
            _ => Ok(Next::Done),
        }
    }
}

/// The condition to write, without its time; `None` if the schema has it already.
fn plan(schema: &FlowSchema, level: &str, exists: bool) -> Option<FlowSchemaCondition> {
    let (status, reason, ending) =
        if exists { ("False", "Found", "and it exists") } else { ("True", "NotFound", "but there is no such object") };
    let message = format!("This FlowSchema references the PriorityLevelConfiguration object named {level:?} {ending}");
    let mut conditions = schema.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let current = conditions.find(|condition| condition.type_ == CONDITION);
    let is_current = current.is_some_and(|current| current.status.as_deref() == Some(status) && current.message.as_ref() == Some(&message));
    (!is_current).then(|| FlowSchemaCondition {
        type_: CONDITION.to_owned(),
        status: Some(status.to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_transition_time: None,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use k8s_openapi::api::flowcontrol::v1::FlowSchemaStatus;

    #[test]
    fn the_condition_is_written_only_when_it_changes() {
        let mut schema = FlowSchema::default();
        let found = plan(&schema, "exempt", true).unwrap();
        assert_eq!(
            (found.status.as_deref(), found.message.as_deref()),
            (Some("False"), Some("This FlowSchema references the PriorityLevelConfiguration object named \"exempt\" and it exists"))
        );
        schema.status = Some(FlowSchemaStatus { conditions: Some(vec![found]) });
        assert_eq!(plan(&schema, "exempt", true), None);
        assert_eq!(plan(&schema, "exempt", false).unwrap().reason.as_deref(), Some("NotFound"));
    }
}
