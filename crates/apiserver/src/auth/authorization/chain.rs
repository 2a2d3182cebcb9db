//! The ordered list of authorizers. The first that allows or denies a request decides it.

use super::config::{AuthorizationOptions, AuthorizerConfig, Configuration};
use super::webhook::{Review, Webhook};
use crate::auth::IN_PROCESS_EXTRA;
use crate::auth::config_file::ConfigFile;
use crate::auth::metrics::{AuthorizationMetrics, labels};
use arc_swap::ArcSwap;
use parking_lot::RwLock;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use tricorn_authz::{Attributes, Authorizer, Decision, Outcome, PolicyRule, ResolvedRules, SUPERUSERS, node_name_of};
use tricorn_meta::field::aggregate;
use tricorn_meta::{FieldPath, UserInfo};

enum Kind {
    Node,
    Rbac,
    AlwaysAllow,
    AlwaysDeny,
    Webhook(Box<Webhook>),
}

impl Kind {
    /// The `type` in the configuration.
    fn name(&self) -> &'static str {
        match self {
            Self::Node => "Node",
            Self::Rbac => "RBAC",
            Self::AlwaysAllow => "AlwaysAllow",
            Self::AlwaysDeny => "AlwaysDeny",
            Self::Webhook(_) => "Webhook",
        }
    }
}

struct Link {
    kind: Kind,
    allowed: Counter,
    denied: Counter,
}

impl Link {
    fn new(kind: Kind, name: &str, metrics: &AuthorizationMetrics) -> Self {
        let counter =
            |decision| metrics.decisions.get_or_create_owned(&labels([("type", kind.name()), ("name", name), ("decision", decision)]));
        Self { allowed: counter("allowed"), denied: counter("denied"), kind }
    }
}

/// The loaded authorization flags and files. The default is `Node,RBAC`.
pub struct Authorizers {
    links: ArcSwap<Vec<Link>>,
    file: Option<ConfigFile>,
    pub(super) metrics: Arc<AuthorizationMetrics>,
}

impl Default for Authorizers {
    fn default() -> Self {
        let metrics = Arc::<AuthorizationMetrics>::default();
        let links = vec![Link::new(Kind::Node, "node", &metrics), Link::new(Kind::Rbac, "rbac", &metrics)];
        Self { links: ArcSwap::from_pointee(links), file: None, metrics }
    }
}

impl Authorizers {
    /// Reads and validates what the options name. It connects to no webhook.
    pub async fn load(options: &AuthorizationOptions) -> Result<Self, String> {
        let metrics = Arc::default();
        let (links, file) = match &options.config_file {
            None => (
                build(&options.to_configuration()?, &metrics).await.map_err(|why| format!("invalid --authorization-* flags: {why}"))?,
                None,
            ),
            Some(path) if *options == (AuthorizationOptions { config_file: Some(path.clone()), ..AuthorizationOptions::default() }) => {
                let failed = |why| format!("failed to load the authorization configuration {}: {why}", path.display());
                let (file, text) = ConfigFile::open(path).await.map_err(failed)?;
                (build(&Configuration::parse(&text).map_err(failed)?, &metrics).await.map_err(failed)?, Some(file))
            }
            Some(_) => {
                let why =
                    "--authorization-config can not be specified when --authorization-mode or --authorization-webhook-* flags are defined";
                return Err(why.to_owned());
            }
        };
        let loaded = Self { links: ArcSwap::from_pointee(links), file, metrics };
        if loaded.allows_all() {
            tracing::warn!("AlwaysAllow is among the authorizers, so anonymous requests are refused");
        } else if !loaded.has("Node") {
            tracing::warn!("the Node authorizer is off; workers need their permissions from another authorizer");
        }
        Ok(loaded)
    }

    /// Replaces the list if `text` is valid. Only webhooks and the order can change.
    pub(super) async fn reload(&self, text: &str) -> Result<(), String> {
        let links = build(&Configuration::parse(text)?, &self.metrics).await?;
        let builtin = |links: &[Link]| links.iter().map(|link| link.kind.name()).filter(|kind| *kind != "Webhook").collect::<BTreeSet<_>>();
        if builtin(&links) != builtin(&self.links.load()) {
            return Err(
                "only webhooks can be added or removed while the server runs; restart it to change the other authorizers".to_owned()
            );
        }
        self.links.store(Arc::new(links));
        Ok(())
    }

    /// Reloads the file when it changes.
    pub(super) async fn run(self: Arc<Self>) {
        let this = &*self;
        match &this.file {
            Some(file) => file.follow(|text| async move { this.reload(&text).await }).await,
            None => std::future::pending().await,
        }
    }

    fn has(&self, kind: &str) -> bool {
        self.links.load().iter().any(|link| link.kind.name() == kind)
    }

    pub(crate) fn allows_all(&self) -> bool {
        self.has("AlwaysAllow")
    }

    /// Marks the user of an in-process client, so that no webhook is asked about it: the webhook may run in a pod that only these clients
    /// can bring back.
    pub(crate) fn in_process(&self, mut user: UserInfo) -> UserInfo {
        if self.file.is_some() || self.has("Webhook") {
            user.extra.insert(IN_PROCESS_EXTRA.to_owned(), vec!["true".to_owned()]);
        }
        user
    }

    pub(super) async fn decide(&self, rules: &RwLock<Authorizer>, request: &Attributes<'_>) -> Outcome {
        let (links, mut walk) = (self.links.load_full(), Walk::default());
        loop {
            match walk.advance(&links, rules, request) {
                ControlFlow::Break(outcome) => return outcome,
                ControlFlow::Continue((webhook, review)) => walk.answer = Some(Box::pin(webhook.call(review)).await),
            }
        }
    }

    /// Returns `None` instead of calling a webhook.
    pub(super) fn try_decide(&self, rules: &RwLock<Authorizer>, request: &Attributes<'_>) -> Option<Outcome> {
        Walk::default().advance(&self.links.load(), rules, request).break_value()
    }

    /// What the authorizers can list of a user's permissions. An error means that there may be more.
    pub(super) fn rules_for(&self, rules: &RwLock<Authorizer>, user: &UserInfo, namespace: &str) -> ResolvedRules {
        let mut all = ResolvedRules::default();
        let any = || vec!["*".to_owned()];
        for link in self.links.load().iter() {
            match link.kind {
                Kind::Rbac => {
                    let ResolvedRules { resources, paths, errors } = rules.read().rbac.rules_for(user, namespace);
                    all.resources.extend(resources);
                    all.paths.extend(paths);
                    all.errors.extend(errors);
                }
                Kind::AlwaysAllow => {
                    all.resources.push(PolicyRule { verbs: any(), api_groups: any(), resources: any(), ..PolicyRule::default() });
                    all.paths.push(PolicyRule { verbs: any(), non_resource_urls: any(), ..PolicyRule::default() });
                }
                Kind::Node if node_name_of(user).is_none() => {}
                Kind::AlwaysDeny => {}
                Kind::Node | Kind::Webhook(_) => {
                    all.errors.push(format!("{} authorizer does not support user rule resolution", link.kind.name().to_lowercase()));
                }
            }
        }
        all
    }

    pub(crate) fn register(&self, all: &mut Registry, server_id: &str) {
        self.metrics.register(all);
        self.file.iter().for_each(|file| file.metrics.register(all, "authorization", server_id));
    }
}

async fn build(configuration: &Configuration, metrics: &Arc<AuthorizationMetrics>) -> Result<Vec<Link>, String> {
    configuration.validate()?;
    let mut links = Vec::new();
    for (index, AuthorizerConfig { kind, name, webhook }) in configuration.authorizers.iter().enumerate() {
        let kind = match (webhook, kind.as_str()) {
            (Some(config), _) => {
                let path = FieldPath::new("authorizers").index(index).child("webhook");
                Kind::Webhook(Box::new(Webhook::open(name, config, &path, metrics.clone()).await?))
            }
            (None, "Node") => Kind::Node,
            (None, "RBAC") => Kind::Rbac,
            (None, "AlwaysAllow") => Kind::AlwaysAllow,
            (None, _) => Kind::AlwaysDeny,
        };
        links.push(Link::new(kind, name, metrics));
    }
    Ok(links)
}

/// The progress of one request through the list. It allocates only to join several reasons, and for errors.
#[derive(Default)]
struct Walk {
    next: usize,
    /// The answer of the webhook at `next`, once it has been called.
    answer: Option<Outcome>,
    /// What the authorizers without an opinion have said.
    reasons: Cow<'static, str>,
    errors: Vec<String>,
}

impl Walk {
    /// Goes on until the request is decided, or a webhook has to be called.
    fn advance<'a>(
        &mut self,
        links: &'a [Link],
        rules: &RwLock<Authorizer>,
        request: &Attributes<'_>,
    ) -> ControlFlow<Outcome, (&'a Webhook, Review)> {
        if request.user.in_group(SUPERUSERS) {
            return ControlFlow::Break(Decision::Allow("".into()).into());
        }
        while let Some(link) = links.get(self.next) {
            let outcome: Outcome = match (&link.kind, self.answer.take()) {
                (_, Some(answer)) => answer,
                (Kind::Node, _) => rules.read().nodes.authorize(request).into(),
                (Kind::Rbac, _) => rules.read().rbac.authorize(request).into(),
                (Kind::AlwaysAllow, _) => Decision::Allow("".into()).into(),
                (Kind::AlwaysDeny, _) => Decision::NoOpinion("Everything is forbidden.".into()).into(),
                (Kind::Webhook(_), _) if request.user.extra.contains_key(IN_PROCESS_EXTRA) => Decision::NoOpinion("".into()).into(),
                (Kind::Webhook(webhook), _) => match webhook.prepare(request) {
                    ControlFlow::Break(outcome) => outcome,
                    ControlFlow::Continue(review) => return ControlFlow::Continue((webhook, review)),
                },
            };
            let Decision::NoOpinion(reason) = outcome.decision else {
                let counter = if outcome.allowed() { &link.allowed } else { &link.denied };
                counter.inc();
                return ControlFlow::Break(outcome);
            };
            if self.reasons.is_empty() {
                self.reasons = reason;
            } else if !reason.is_empty() {
                self.reasons = format!("{}\n{reason}", self.reasons).into();
            }
            self.errors.extend(outcome.error);
            self.next += 1;
        }
        let error = (!self.errors.is_empty()).then(|| aggregate(&self.errors));
        ControlFlow::Break(Outcome { decision: Decision::NoOpinion(std::mem::take(&mut self.reasons)), error })
    }
}
