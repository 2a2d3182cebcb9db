//! Executes the actions of a plan.

use super::{Next, Worker};
use crate::error::Result;
use crate::pod::execute;
use crate::pod::observed::Observed;
use crate::pod::plan::{self, Action, Plan};
use crate::pod::spec::{self, PodContainer, Role};

impl Worker {
    pub(super) async fn execute(&mut self, pod_containers: &[PodContainer], observed: &Observed, plan: &Plan) -> Result<Next> {
        self.cancel_needless_tasks(pod_containers, plan);
        let find = |name: &str| pod_containers.iter().find(|pod_container| pod_container.container.name == name);
        let (mut next, mut is_blocked, mut failed_removal) = (Next::Wait, false, None);
        // A leftover that cannot be removed must not hold up the pod's other containers.
        let mut after_removal = |removed: Result<()>| match removed {
            Ok(()) => Next::Again,
            Err(error) => {
                failed_removal = Some(error);
                Next::Wait
            }
        };
        for action in &plan.actions {
            tracing::debug!(pod = spec::display(&self.pod), %action, "executing an action");
            let after = match action {
                Action::CreateSandbox { attempt } => self.create_sandbox(*attempt).await,
                Action::Start { name, attempt } => {
                    let Some(pod_container) = find(name) else { continue };
                    // Containers first start in the order of the spec. A restart, or a start that has begun, does not wait for the others.
                    let is_ordered = *attempt == 0 && pod_container.role != Role::Ephemeral;
                    if is_blocked && is_ordered && !self.preparations.contains_key(name) {
                        continue;
                    }
                    let after = self.start(pod_container, *attempt).await;
                    is_blocked |= is_ordered && after == Next::Wait;
                    after
                }
                Action::Kill { id, name, grace, message, .. } => {
                    self.begin_stop(id, name, find(name).filter(|_| !plan.restarting_all), *grace, message);
                    self.kill(id, *grace);
                    Next::Wait
                }
                Action::PreStop { id, name, grace } => {
                    self.begin_stop(id, name, find(name), *grace, &plan::stopping(name));
                    Next::Wait
                }
                Action::StartOver => {
                    let restarted = observed.containers.iter().filter(|one| find(&one.name).is_some_and(|it| it.role != Role::Ephemeral));
                    self.sync_state.superseded.extend(restarted.map(|instance| instance.id.clone()));
                    Next::Again
                }
                Action::StopSandbox { id } => self.stop_sandbox(id).await?,
                Action::RemoveContainer { id } => match self.observed.containers.iter().find(|instance| instance.id == *id) {
                    Some(instance) => after_removal(execute::remove_container(&self.context, &self.pod, instance).await),
                    None => Next::Again,
                },
                Action::RemoveSandbox { id } => after_removal(execute::remove_sandbox(&self.context, id).await),
                Action::Finish { deleted } => return self.finish(*deleted).await,
            };
            if after == Next::Again {
                next = after;
            }
        }
        failed_removal.filter(|_| next == Next::Wait).map_or(Ok(next), Err)
    }
}
