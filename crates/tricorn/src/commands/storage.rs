//! `tricorn storage`.

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use indicatif::ProgressBar;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Api, ApiResource, ListParams};
use kube::{Client, Discovery, ResourceExt};
use serde::Serialize;
use tricorn_controllers::Rewriter;
use tricorn_meta::gvk::qualify;

use crate::admin::KubeconfigArgs;

/// Manage how objects are stored
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn storage migrate secrets              after changing the encryption key\n  tricorn storage migrate widgets.example.com  after changing the storage version of a CRD\n  tricorn storage migrate                      all resources"
)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Rewrite objects that are stored with an old encryption key or in an old version
    ///
    /// Other objects are not changed, so it is safe to run again after a failure. When all objects of a custom resource are done, the
    /// status.storedVersions of its definition is set to the storage version alone.
    Migrate {
        /// Resources, such as secrets or deployments.apps [default: all]
        resources: Vec<String>,
        /// Print as JSON
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
        #[command(flatten)]
        cluster: KubeconfigArgs,
    },
}

/// The result for one resource.
#[derive(Default, Serialize)]
struct Migrated {
    resource: String,
    objects: u64,
    /// The objects whose resourceVersion changed.
    rewritten: u64,
    failed: u64,
}

impl Args {
    /// Runs the migration.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        let Action::Migrate { resources, output, cluster } = self.action;
        let client = cluster.admin().await?.client;
        let mut all = Vec::new();
        for resource in select_resources(&client, &resources).await? {
            let done = migrate(&client, &resource).await.with_context(|| format!("migrate {}", name(&resource)))?;
            if output.is_none() && (done.objects > 0 || !resources.is_empty()) {
                println!("{}: {} of {} objects rewritten", done.resource, done.rewritten, done.objects);
            }
            all.push(done);
        }
        if output.is_some() {
            println!("{}", serde_json::to_string(&all)?);
        }
        if resources.is_empty() {
            let defined = Api::<CustomResourceDefinition>::all(client.clone()).list_metadata(&ListParams::default()).await?;
            if let Some(missed) = defined.iter().map(ResourceExt::name_any).find(|name| all.iter().all(|done| done.resource != *name)) {
                bail!("{missed} has no served version, so its objects may still need their old key: serve a version, and run this again");
            }
        }
        match all.iter().map(|done| done.failed).sum::<u64>() {
            0 => Ok(()),
            failed => {
                bail!(
                    "{failed} objects could not be rewritten and may still need their old key or version: fix the errors above, and run \
                     this again"
                )
            }
        }
    }
}

fn name(resource: &ApiResource) -> String {
    qualify(&resource.plural, &resource.group)
}

/// The stored resources with these names, or all if `names` is empty.
async fn select_resources(client: &Client, names: &[String]) -> Result<Vec<ApiResource>> {
    // That group serves the same objects as the core group's events.
    let discovery = Discovery::new(client.clone()).exclude(&["events.k8s.io"]).run().await.context("discover the API resources")?;
    let served = discovery.groups().flat_map(|group| group.resources_by_stability());
    let mut stored: Vec<_> =
        served.filter(|(_, capabilities)| capabilities.supports_operation("patch")).map(|(resource, _)| resource).collect();
    if let Some(unknown) = names.iter().find(|wanted| !stored.iter().any(|resource| name(resource) == **wanted)) {
        bail!("unknown stored resource {unknown}: `kubectl api-resources -o name` lists the resources");
    }
    stored.retain(|resource| names.is_empty() || names.contains(&name(resource)));
    stored.sort_by_key(name);
    Ok(stored)
}

async fn migrate(client: &Client, resource: &ApiResource) -> Result<Migrated> {
    let mut done = Migrated { resource: name(resource), ..Migrated::default() };
    let (mut rewriter, progress) = (Rewriter::start(client, resource).await?, ProgressBar::new_spinner());
    while !rewriter.is_done() {
        for result in rewriter.next_page().await? {
            done.objects += 1;
            done.rewritten += u64::from(matches!(result, Ok(true)));
            if let Err(error) = result {
                done.failed += 1;
                progress.suspend(|| eprintln!("{}: {error}", done.resource));
            }
        }
        progress.set_message(format!("{}: {} objects", done.resource, done.objects));
    }
    progress.finish_and_clear();
    if done.failed == 0 && !rewriter.finish().await? {
        bail!("its CustomResourceDefinition changed meanwhile, so storedVersions was not set: run this again");
    }
    Ok(done)
}
