//! The garbage collector of a real server deletes what has lost its owner and nothing else, also after a restart.

use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, Resource, ResourceExt};
use tricorn_e2e::{SingleServer, until};

const DEADLINE: Duration = Duration::from_secs(60);
/// Each is a race between the watches of two kinds.
const ORPHANS: usize = 20;

fn metadata(name: &str, owner: Option<OwnerReference>) -> ObjectMeta {
    ObjectMeta { name: Some(name.to_owned()), owner_references: owner.map(|owner| vec![owner]), ..ObjectMeta::default() }
}

/// Creates a ConfigMap and a Secret that it owns, both called `name`.
async fn owner_and_dependent(client: &kube::Client, name: &str) -> ConfigMap {
    let owner = ConfigMap { metadata: metadata(name, None), ..ConfigMap::default() };
    let owner: ConfigMap = Api::namespaced(client.clone(), "default").create(&PostParams::default(), &owner).await.unwrap();
    let dependent = Secret { metadata: metadata(name, owner.owner_ref(&())), ..Secret::default() };
    Api::namespaced(client.clone(), "default").create(&PostParams::default(), &dependent).await.unwrap();
    owner
}

#[tokio::test(flavor = "multi_thread")]
async fn only_objects_without_an_owner_are_collected() {
    let mut server = SingleServer::start().await;
    let client = server.client().await;
    let owner = owner_and_dependent(&client, "owner").await;
    let namespace = Namespace { metadata: metadata("kept", owner.owner_ref(&())), ..Namespace::default() };
    Api::all(client.clone()).create(&PostParams::default(), &namespace).await.unwrap();
    for name in (0..ORPHANS).map(|n| format!("orphan-{n}")) {
        owner_and_dependent(&client, &name).await;
        Api::<ConfigMap>::namespaced(client.clone(), "default").delete(&name, &DeleteParams::orphan()).await.unwrap();
    }

    server.restart(&[]).await;
    let client = server.client().await;
    let (config_maps, secrets) =
        (Api::<ConfigMap>::namespaced(client.clone(), "default"), Api::<Secret>::namespaced(client.clone(), "default"));
    config_maps.delete("owner", &DeleteParams::foreground()).await.unwrap();
    until("the owners are gone", DEADLINE, async || {
        let left = config_maps.list(&ListParams::default().fields("metadata.name!=kube-root-ca.crt")).await.unwrap().items.len();
        if left == 0 { Ok(()) } else { Err(format!("{left} are left")) }
    })
    .await;

    let secrets = secrets.list(&ListParams::default()).await.unwrap().items;
    assert_eq!(Vec::from_iter(secrets.iter().map(|secret| secret.owner_references().len())), [0; ORPHANS]);
    assert_eq!(Api::<Namespace>::all(client).get("kept").await.unwrap().metadata.deletion_timestamp, None);
}
