//! `tricorn storage`.

use anyhow::{Context, Result, bail};
use clap::Subcommand;
use futures::{StreamExt, stream};
use indicatif::ProgressBar;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ListParams, Patch, PatchParams};
use kube::{Client, Discovery, ResourceExt};
use serde::Serialize;
use serde_json::json;
use tricorn_meta::gvk::qualify;
use tricorn_meta::json::{flag, list};

use crate::admin::KubeconfigArgs;

const PAGE_SIZE: u32 = 500;
const CONCURRENT_WRITES: usize = 16;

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
            let defined = definitions(&client).list_metadata(&ListParams::default()).await?;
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

fn definitions(client: &Client) -> Api<DynamicObject> {
    Api::all_with(client.clone(), &ApiResource::from_gvk(&GroupVersionKind::gvk("apiextensions.k8s.io", "v1", "CustomResourceDefinition")))
}

async fn migrate(client: &Client, resource: &ApiResource) -> Result<Migrated> {
    let definitions = definitions(client);
    let mut done = Migrated { resource: name(resource), ..Migrated::default() };
    let definition = definitions.get_opt(&done.resource).await?;
    let (progress, mut page) = (ProgressBar::new_spinner(), ListParams::default().limit(PAGE_SIZE));
    loop {
        let listed = match Api::<DynamicObject>::all_with(client.clone(), resource).list_metadata(&page).await {
            Ok(listed) => listed,
            Err(error) => {
                page.continue_token =
                    Some(continue_after_expiry(&error).filter(|token| page.continue_token.as_ref() != Some(token)).ok_or(error)?);
                continue;
            }
        };
        let mut touching =
            stream::iter(&listed.items).map(|object| touch(client, resource, &object.metadata)).buffer_unordered(CONCURRENT_WRITES);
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
        // The resourceVersion makes this fail if the definition has changed in the meantime.
        let patch =
            json!({"metadata": {"resourceVersion": definition.resource_version()}, "status": {"storedVersions": Vec::from_iter(storage)}});
        definitions.patch_status(&done.resource, &PatchParams::default(), &Patch::Merge(patch)).await.context("set storedVersions")?;
    }
    Ok(done)
}

/// A long migration can outlast the store's history. The 410 response then has a token that continues at the current revision.
fn continue_after_expiry(error: &kube::Error) -> Option<String> {
    let kube::Error::Api(status) = error else { return None };
    status.metadata.as_ref()?.continue_.clone().filter(|token| status.code == 410 && !token.is_empty())
}

/// Sends an empty patch, which makes the server rewrite the object if its stored form is outdated. Returns whether it was rewritten.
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

#[cfg(test)]
mod tests {
    use super::*;
    use http::{Method, StatusCode, Uri};

    #[tokio::test]
    async fn paging_continues_after_a_compaction() {
        let server = async |method: Method, uri: Uri| {
            let object = |name: &str, version: &str| json!({"metadata": {"name": name, "resourceVersion": version}});
            let page = |name: &str, token: &str| json!({"metadata": {"continue": token}, "items": [object(name, "1")]});
            let token = uri.query().and_then(|query| query.split('&').find_map(|pair| pair.strip_prefix("continue=")));
            let (code, answer) = match (method, uri.path(), token) {
                (Method::GET, "/api/v1/secrets", None) => (200, page("a", "second")),
                (Method::GET, "/api/v1/secrets", Some("second")) => (200, page("b", "expired")),
                (Method::GET, "/api/v1/secrets", Some("expired")) => (410, json!({"code": 410, "metadata": {"continue": "third"}})),
                (Method::GET, "/api/v1/secrets", Some("third")) => (200, page("c", "")),
                (Method::PATCH, path, _) => (200, object("", if path.ends_with("/b") { "1" } else { "2" })),
                _ => (404, json!({"code": 404, "reason": "NotFound"})),
            };
            (StatusCode::from_u16(code).unwrap(), axum::Json(answer))
        };
        let client = Client::new(axum::Router::new().fallback(server), "default");
        let done = migrate(&client, &ApiResource::from_gvk(&GroupVersionKind::gvk("", "v1", "Secret"))).await.unwrap();
        assert_eq!((done.objects, done.rewritten, done.failed), (3, 2, 0));
    }
}
