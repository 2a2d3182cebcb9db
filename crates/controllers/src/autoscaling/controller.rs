//! Evaluates each autoscaler periodically, scales its target, and writes its conditions and events.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::autoscaling::v2::{HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition, HorizontalPodAutoscalerStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use parking_lot::Mutex;
use tracing::info;
use tricorn_client::{Change, Clock, EventKind, Index, Key, Next, Objects, Recorder, RequestError};
use tricorn_meta::LabelSelector;
use tricorn_meta::label_selector::Requirement;

use super::api::{self, Api, Target};
use super::behavior::{self, History};
use super::calculator::Workload;
use super::metrics::{Reader, Reading};
use crate::framework::{Builder, Context, ControllerError, pods};

/// How often each autoscaler is evaluated.
pub(super) const PERIOD: Duration = Duration::from_secs(15);

const ABLE_TO_SCALE: &str = "AbleToScale";
const SCALING_ACTIVE: &str = "ScalingActive";
const SCALING_LIMITED: &str = "ScalingLimited";
/// Tells a target that the autoscaler has scaled to zero from one that a user has paused in that way.
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// The UIDs of an autoscaler and its target. If either is replaced, the history starts again.
type Uids = [Option<String>; 2];
/// The reason and the message of a false condition.
type Obstacle = (&'static str, String);

struct Controller {
    pods_by_label: Index<Pod>,
    histories: Mutex<HashMap<Key, (Uids, History)>>,
    /// The pod selector of each autoscaler's target.
    selectors: Mutex<BTreeMap<Key, LabelSelector>>,
    api: Api,
    objects: Objects,
    recorder: Recorder,
    clock: Clock,
}

/// Runs the controller until shutdown.
pub(super) async fn run(context: Context) -> Result<(), ControllerError> {
    let mut builder = Builder::new(&context, "horizontalpodautoscaler").workers(16);
    let this = Controller {
        pods_by_label: builder.index(pods::by_label),
        histories: Mutex::default(),
        selectors: Mutex::default(),
        api: Api::new(context.client.clone()),
        objects: context.objects(),
        recorder: context.recorder.clone(),
        clock: context.clock.clone(),
    };
    let autoscalers = builder.reads::<HorizontalPodAutoscaler>();
    builder.on_change(&autoscalers, |change, queue| {
        // A write of the status must not cause another evaluation, which could scale again on the same metrics.
        if !matches!(change, Change::Updated { old, new } if old.spec == new.spec) {
            queue.add(Key::of(&**change.latest()));
        }
    });
    builder.reconcile(Arc::new(this), Controller::reconcile).await
}

impl Controller {
    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, RequestError> {
        // Not from the cache: a status that lacks the last write of `ScaledToZero` would leave the target at zero for good.
        let Some(autoscaler) = self.objects.get::<HorizontalPodAutoscaler>(key.namespace(), &key.name).await? else {
            self.histories.lock().remove(&key);
            self.selectors.lock().remove(&key);
            return Ok(Next::Done);
        };
        let mut status = autoscaler.status.clone().unwrap_or_default();
        status.observed_generation = autoscaler.metadata.generation;
        let mut evaluation = Evaluation { controller: &self, key: &key, autoscaler: &autoscaler, status };
        evaluation.run().await;
        // For the same reason, a failure is not retried before the next period.
        if let Err(error) = self.write_status(&autoscaler, evaluation.status).await {
            self.recorder.event(&autoscaler, EventKind::Warning, "FailedUpdateStatus", error.message());
        }
        Ok(Next::After(PERIOD))
    }

    async fn write_status(&self, read: &HorizontalPodAutoscaler, status: HorizontalPodAutoscalerStatus) -> Result<(), RequestError> {
        if read.status.as_ref() == Some(&status) {
            return Ok(());
        }
        // A conflict with a change of the spec would lose `lastScaleTime`.
        let current = self.objects.get::<HorizontalPodAutoscaler>(read.metadata.namespace.as_deref(), &read.name_any()).await?;
        let Some(current) = current.filter(|current| current.metadata.uid == read.metadata.uid) else { return Ok(()) };
        self.objects.update_status(&HorizontalPodAutoscaler { status: Some(status), ..current }).await.map(drop)
    }

    fn selected_pods(&self, namespace: &str, selector: &LabelSelector) -> Vec<Arc<Pod>> {
        let equalities = selector.requirements().iter().filter_map(|requirement| match requirement {
            Requirement::In(key, values) if values.len() == 1 => Some((key.clone(), values.first()?.clone())),
            _ => None,
        });
        let mut pods = pods::selected(&self.pods_by_label, namespace, &equalities.collect());
        pods.retain(|pod| selector.matches(pod.labels()));
        pods
    }

    /// The autoscalers of a namespace whose targets select one of `pods`.
    fn autoscalers_of(&self, namespace: &str, pods: &[Arc<Pod>]) -> Vec<String> {
        let selectors = self.selectors.lock();
        let in_namespace = selectors.range(Key::new(namespace, "")..).take_while(|(key, _)| key.namespace == namespace);
        in_namespace.filter(|(_, selector)| pods.iter().any(|pod| selector.matches(pod.labels()))).map(|(key, _)| key.to_string()).collect()
    }
}

/// One evaluation of one autoscaler, with the status that it results in.
struct Evaluation<'a> {
    controller: &'a Controller,
    key: &'a Key,
    autoscaler: &'a HorizontalPodAutoscaler,
    status: HorizontalPodAutoscalerStatus,
}

impl Evaluation<'_> {
    async fn run(&mut self) {
        let Self { controller, key, autoscaler, .. } = *self;
        let target = match controller.api.target(&key.namespace, &autoscaler.spec.scale_target_ref).await {
            Ok(target) => target,
            Err(cause) => {
                controller.selectors.lock().remove(key);
                let message = format!("the HPA controller was unable to get the target's current scale: {cause}");
                self.set_condition(ABLE_TO_SCALE, false, "FailedGetScale", &message);
                return self.warn("FailedGetScale", cause);
            }
        };
        self.set_condition(ABLE_TO_SCALE, true, "SucceededGetScale", "the HPA controller was able to get the target's current scale");
        let (current, uids) = (api::replicas(&target.scale), [autoscaler.uid(), target.scale.uid()]);
        (self.status.current_replicas, self.status.current_metrics) = (Some(current).filter(|replicas| *replicas != 0), None);
        let known = controller.histories.lock().remove(key).filter(|(of, _)| *of == uids);
        let mut history = known.map_or_else(|| self.new_history(current), |(_, history)| history);
        if let Some((desired, reason)) = self.decide(&target, &mut history).await {
            if desired == current {
                self.status.desired_replicas = desired;
            } else if self.rescale(&target, desired, &reason).await {
                history.record_change(desired - current, controller.clock.instant());
            }
        }
        controller.histories.lock().insert(key.clone(), (uids, history));
    }

    fn new_history(&self, replicas: i32) -> History {
        let clock = &self.controller.clock;
        let age =
            self.status.last_scale_time.as_ref().map(|time| Duration::try_from(clock.now().duration_since(time.0)).unwrap_or_default());
        History::new(replicas, age.and_then(|age| clock.instant().checked_sub(age)), clock.instant())
    }

    /// The replicas that the target should have, and why. `None` if the metrics do not tell.
    async fn decide(&mut self, target: &Target, history: &mut History) -> Option<(i32, String)> {
        let (autoscaler, current) = (self.autoscaler, api::replicas(&target.scale));
        let (min, max) = (autoscaler.spec.min_replicas.unwrap_or(1), autoscaler.spec.max_replicas);
        let mut conditions = self.status.conditions.iter().flatten();
        let was_scaled_to_zero = conditions.any(|condition| condition.type_ == SCALED_TO_ZERO && condition.status == "True");
        if current > 0 && was_scaled_to_zero {
            self.set_scaled_to_zero(false);
        }
        if current == 0 && !was_scaled_to_zero {
            self.set_condition(
                SCALING_ACTIVE,
                false,
                "ScalingDisabled",
                "scaling is disabled since the replica count of the target is zero",
            );
            return Some((0, String::new()));
        }
        if current > max {
            return Some((max, "Current number of replicas above Spec.MaxReplicas".to_owned()));
        }
        if current < min {
            return Some((min, "Current number of replicas below Spec.MinReplicas".to_owned()));
        }
        let reading = self.recommend(target).await.map_err(|cause| self.warn("FailedComputeMetricsReplicas", cause)).ok()?;
        let decision = history.decide(&autoscaler.spec, current, reading.replicas, self.controller.clock.instant());
        self.set_condition(ABLE_TO_SCALE, true, decision.stabilization.0, decision.stabilization.1);
        let (reason, message) = decision.limit.unwrap_or(behavior::WITHIN_RANGE);
        self.set_condition(SCALING_LIMITED, decision.limit.is_some(), reason, message);
        let reason = if decision.replicas > current {
            format!("{} above target", reading.description)
        } else {
            "All metrics below target".to_owned()
        };
        Some((decision.replicas, reason))
    }

    /// The target's selector and pods, if they are this autoscaler's alone.
    fn select(&self, target: &Target) -> Result<(LabelSelector, Vec<Arc<Pod>>), Obstacle> {
        let Self { controller, key, .. } = *self;
        let text = target.scale.status.as_ref().and_then(|status| status.selector.as_deref()).filter(|text| !text.is_empty());
        let text = text.ok_or_else(|| ("InvalidSelector", "the HPA target's scale is missing a selector".to_owned()))?;
        let selector =
            LabelSelector::parse(text).map_err(|cause| ("InvalidSelector", format!("the HPA target's selector is invalid: {cause}")))?;
        controller.selectors.lock().insert(key.clone(), selector.clone());
        let pods = controller.selected_pods(&key.namespace, &selector);
        match &controller.autoscalers_of(&key.namespace, &pods)[..] {
            [] | [_] => Ok((selector, pods)),
            all => Err(("AmbiguousSelector", format!("pods by selector {text} are controlled by multiple HPAs: [{}]", all.join(" ")))),
        }
    }

    /// The metric that calls for the most replicas. While another metric is unavailable, it may only scale up.
    async fn recommend(&mut self, target: &Target) -> Result<Reading, String> {
        let Self { controller, key, autoscaler, .. } = *self;
        let (selector, pods) = self.select(target).map_err(|(reason, message)| {
            self.set_condition(SCALING_ACTIVE, false, reason, &message);
            self.warn(reason, message.clone());
            message
        })?;
        let workload = Workload {
            pods: &pods,
            replicas: api::replicas(&target.scale),
            existing_replicas: target.scale.status.as_ref().map_or(0, |status| status.replicas),
            tolerance: behavior::tolerance(&autoscaler.spec),
            now: controller.clock.now(),
        };
        let reader = Reader { api: &controller.api, namespace: &key.namespace, selector: &selector, workload };
        let specs = autoscaler.spec.metrics.as_deref().unwrap_or_default();
        let reads: Vec<_> = specs.iter().map(|spec| reader.read(spec)).collect();
        let (mut readings, mut failures, mut statuses) = (Vec::new(), Vec::new(), Vec::new());
        for (result, spec) in join_all(reads).await.into_iter().zip(specs) {
            // kubectl pairs the statuses with the specs by position, so a metric that failed has an empty one.
            statuses.push(result.as_ref().map(|reading| reading.status.clone()).unwrap_or_default());
            match result {
                Ok(reading) => readings.push(reading),
                Err(cause) => failures.push((format!("FailedGet{}Metric", spec.type_), cause)),
            }
        }
        self.status.current_metrics = Some(statuses);
        failures.iter().for_each(|(reason, cause)| self.warn(reason, cause.clone()));
        let highest = readings.into_iter().max_by_key(|reading| reading.replicas);
        if let Some(reading) = highest.filter(|reading| failures.is_empty() || reading.replicas >= reader.workload.replicas) {
            let message = format!("the HPA was able to successfully calculate a replica count from {}", reading.description);
            self.set_condition(SCALING_ACTIVE, true, "ValidMetricFound", &message);
            return Ok(reading);
        }
        let (reason, cause) = failures.first().ok_or("the autoscaler has no metrics")?;
        self.set_condition(SCALING_ACTIVE, false, reason, &format!("the HPA was unable to compute the replica count: {cause}"));
        Err(format!("invalid metrics ({} invalid out of {}), first error is: {cause}", failures.len(), specs.len()))
    }

    /// Returns whether the target was scaled.
    async fn rescale(&mut self, target: &Target, desired: i32, reason: &str) -> bool {
        let Self { controller, key, autoscaler, .. } = *self;
        let event = format!("New size: {desired}; reason: {reason}");
        // The condition is written first, so that a change of leader cannot leave the target at zero without it.
        let mut scaled = Ok(());
        if desired == 0 {
            self.set_scaled_to_zero(true);
            scaled = controller.write_status(autoscaler, self.status.clone()).await.map_err(|error| error.message());
        }
        if scaled.is_ok() {
            scaled = controller.api.rescale(target, desired).await;
        }
        if let Err(cause) = scaled {
            let message = format!("the HPA controller was unable to update the target scale: {cause}");
            self.set_condition(ABLE_TO_SCALE, false, "FailedUpdateScale", &message);
            self.warn("FailedRescale", format!("{event}; error: {cause}"));
            return false;
        }
        info!(autoscaler = %key, from = api::replicas(&target.scale), to = desired, reason, "scaled the target of an autoscaler");
        let message = format!("the HPA controller was able to update the target scale to {desired}");
        self.set_condition(ABLE_TO_SCALE, true, "SucceededRescale", &message);
        self.set_scaled_to_zero(desired == 0);
        controller.recorder.event(autoscaler, EventKind::Normal, "SuccessfulRescale", event);
        (self.status.desired_replicas, self.status.last_scale_time) = (desired, Some(Time(controller.clock.now())));
        true
    }

    fn set_scaled_to_zero(&mut self, holds: bool) {
        match holds {
            true => self.set_condition(SCALED_TO_ZERO, true, "ScaledToZero", "the HPA controller scaled the workload to zero"),
            false => self.set_condition(SCALED_TO_ZERO, false, "NotScaledToZero", "the HPA controller did not scale the workload to zero"),
        }
    }

    fn warn(&self, reason: &str, message: String) {
        self.controller.recorder.event(self.autoscaler, EventKind::Warning, reason, message);
    }

    fn set_condition(&mut self, kind: &str, holds: bool, reason: &str, message: &str) {
        let status = if holds { "True" } else { "False" };
        let mut before = self.autoscaler.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let since = before.find(|old| old.type_ == kind && old.status == status).and_then(|old| old.last_transition_time.clone());
        let new = HorizontalPodAutoscalerCondition {
            observed_generation: None,
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_transition_time: since.or_else(|| Some(Time(self.controller.clock.now()))),
        };
        let conditions = self.status.conditions.get_or_insert_default();
        match conditions.iter_mut().find(|condition| condition.type_ == kind) {
            Some(condition) => *condition = new,
            None => conditions.push(new),
        }
    }
}
