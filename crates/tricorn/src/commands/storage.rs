//! `tricorn storage`.

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use futures::{StreamExt, stream};
use indicatif::ProgressBar;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams};
use kube::{Client, Discovery, ResourceExt};
use serde::Serialize;
use serde_json::json;
use tricorn_meta::json::{flag, list};

use crate::admin::Cluster;

/// Objects are listed so many at a time, and so many of them are written at once.
const PAGE: u32 = 500;
const AT_ONCE: usize = 16;

/// The form in which objects are stored.
#[derive(clap::Args)]
#[command(
    arg_required_else_help = true,
    after_help = "Examples:\n  tricorn storage migrate secrets              after a new key has become the first\n  tricorn storage migrate crowns.sea.example   after a custom kind has got another storage version\n  tricorn storage migrate                      everything"
)]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Subcommand)]
enum Verb {
    /// Write again the objects that are stored under an older key or in an older version
    ///
    /// Others are left as they are, so that it can be run again after it has failed. When all objects of a custom kind have been looked at, its
    /// definition's status.storedVersions is set to the storage version alone.
    Migrate {
        /// Resources, such as secrets or deployments.apps; without any, all
        resources: Vec<String>,
        /// Print as JSON
        #[arg(short, long, value_parser = ["json"])]
        output: Option<String>,
        #[command(flatten)]
        cluster: Cluster,
    },
}

/// What became of the objects of one resource.
#[derive(Default, Serialize)]
struct Migrated {
    resource: String,
    objects: u64,
    /// Those whose resourceVersion has changed meanwhile.
    rewritten: u64,
    failed: u64,
}

impl Args {
    /// Does what the verb says.
    #[allow(clippy::print_stdout)]
    pub async fn run(self) -> Result<()> {
        let Verb::Migrate { resources, output, cluster } = self.verb;
        let client = cluster.admin().await?.client;
        let mut all = Vec::new();
        for resource in chosen(&client, &resources).await? {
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
            let defined = definitions(&client).list_metadata(&ListParams::default()).await?;
            if let Some(missed) = defined.iter().map(ResourceExt::name_any).find(|name| all.iter().all(|done| done.resource != *name)) {
                bail!("{missed} is served in no version, so that its objects may still need their old key: serve one, and run this again");
            }
        }
        match all.iter().map(|done| done.failed).sum::<u64>() {
            0 => Ok(()),
            failed => {
                bail!("{failed} objects could not be written, and may still need their old key or version: see to them, and run this again")
            }
        }
    }
}

fn name(resource: &ApiResource) -> String {
    format!("{}.{}", resource.plural, resource.group).trim_end_matches('.').to_owned()
}

/// The stored resources of these names; all, if there is none.
async fn chosen(client: &Client, names: &[String]) -> Result<Vec<ApiResource>> {
    // The events of that group are those of the core group.
    let discovery = Discovery::new(client.clone()).exclude(&["events.k8s.io"]).run().await.context("ask which resources there are")?;
    let served = discovery.groups().flat_map(|group| group.resources_by_stability());
    let mut stored: Vec<_> = served.filter(|(_, can)| can.supports_operation("patch")).map(|(resource, _)| resource).collect();
    if let Some(unknown) = names.iter().find(|wanted| !stored.iter().any(|resource| name(resource) == **wanted)) {
        bail!("there is no stored resource {unknown}: `kubectl api-resources -o name` lists what there is");
    }
    stored.retain(|resource| names.is_empty() || names.contains(&name(resource)));
    stored.sort_by_key(name);
    Ok(stored)
}

fn definitions(client: &Client) -> Api<DynamicObject> {
    Api::all_with(client.clone(), &ApiResource::from_gvk(&GroupVersionKind::gvk("apiextensions.k8s.io", "v1", "CustomResourceDefinition")))
}

async fn migrate(client: &Client, resource: &ApiResource) -> Result<Migrated> {
    let definitions = definitions(client);
    let mut done = Migrated { resource: name(resource), ..Migrated::default() };
    let definition = definitions.get_opt(&done.resource).await?;
    let (progress, mut page) = (ProgressBar::new_spinner(), ListParams::default().limit(PAGE));
    loop {
        let listed = Api::<DynamicObject>::all_with(client.clone(), resource).list_metadata(&page).await?;
        let mut touching = stream::iter(&listed.items).map(|object| touch(client, resource, &object.metadata)).buffer_unordered(AT_ONCE);
        while let Some(touched) = touching.next().await {
            done.objects += 1;
            done.rewritten += u64::from(matches!(touched, Ok(true)));
            if let Err(error) = touched {
                done.failed += 1;
                progress.suspend(|| eprintln!("{}: {error:#}", done.resource));
            }
            progress.set_message(format!("{}: {} objects", done.resource, done.objects));
        }
        page.continue_token = listed.metadata.continue_.clone().filter(|token| !token.is_empty());
        if page.continue_token.is_none() {
            break;
        }
    }
    progress.finish_and_clear();
    if let Some(definition) = definition.filter(|_| done.failed == 0) {
        let storage =
            list(&definition.data, "spec.versions").iter().filter(|version| flag(version, "storage")).map(|version| &version["name"]);
        // This is refused if the definition has changed meanwhile.
        let patch =
            json!({"metadata": {"resourceVersion": definition.resource_version()}, "status": {"storedVersions": Vec::from_iter(storage)}});
        definitions.patch_status(&done.resource, &PatchParams::default(), &Patch::Merge(patch)).await.context("set storedVersions")?;
    }
    Ok(done)
}

/// A patch that changes nothing has the server store an object anew if its form is out of date. Answers whether it was written.
async fn touch(client: &Client, resource: &ApiResource, listed: &kube::api::ObjectMeta) -> Result<bool> {
    let (api, name): (Api<DynamicObject>, _) = match (&listed.namespace, listed.name.as_deref().unwrap_or_default()) {
        (Some(namespace), name) => (Api::namespaced_with(client.clone(), namespace, resource), name),
        (None, name) => (Api::all_with(client.clone(), resource), name),
    };
    match api.patch_metadata(name, &PatchParams::default(), &Patch::Merge(json!({}))).await {
        Ok(now) => Ok(now.metadata.resource_version != listed.resource_version),
        Err(kube::Error::Api(status)) if tricorn_client::is_gone(&status) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("write {}/{name}", listed.namespace.as_deref().unwrap_or_default())),
    }
}
