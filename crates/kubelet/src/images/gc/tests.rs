use futures::FutureExt;
use serde_json::json;

use super::*;
use crate::config::KubeletConfig;
use crate::cri::fake::FakeRuntime;
use crate::images::credentials::Keyring;
use crate::testing;

/// A node that has pulled `r.test/NAME:1` for each name, in order.
async fn node(root: &Path, names: &[&str]) -> (Context, FakeRuntime) {
    let image_gc = ImageGcConfig { minimum_age: Duration::ZERO, ..Default::default() };
    let config = KubeletConfig { runtime_endpoint: Some(root.join("cri.sock")), image_gc, ..testing::config(root) };
    let runtime = FakeRuntime::serve(&config.runtime_socket());
    let context = testing::context(config, testing::unreachable_api());
    for name in names {
        context.image_gc.record_use(&context.images.pull(&reference(name), &Keyring::default()).await.unwrap());
    }
    (context, runtime)
}

fn reference(name: &str) -> Reference {
    Reference::parse(&format!("r.test/{name}:1")).unwrap()
}

fn remaining(runtime: &FakeRuntime) -> Vec<String> {
    runtime.state().images.iter().map(|image| Reference::parse(&image.repo_tags[0]).unwrap().repository).collect()
}

#[tokio::test]
async fn the_least_recently_used_images_go_until_there_is_enough_space() {
    let root = tempfile::tempdir().unwrap();
    let (context, runtime) = node(root.path(), &["a", "b", "c", "d"]).await;
    context.image_gc.record_use(&runtime.state().images[0]);
    assert_eq!(collect(&context, 0).await.unwrap(), 0);
    assert_eq!(collect(&context, 1500).await.unwrap(), 2000);
    assert_eq!(remaining(&runtime), ["a", "d"]);
}

#[tokio::test]
async fn reclaiming_spares_what_is_used_pinned_or_not_pulled() {
    let root = tempfile::tempdir().unwrap();
    let (context, runtime) = node(root.path(), &["pinned", "also-imported", "container", "volume", "unused"]).await;
    runtime.add_image("r.test/imported:1");
    runtime.update(|state| {
        state.images[0].pinned = true;
        state.images[1].repo_tags.push("r.test/also-imported:local".into());
    });
    let [image, volume] =
        [2, 3].map(|index| Some(cri::ImageSpec { image: runtime.state().images[index].id.clone(), ..Default::default() }));
    let pod_sandbox_id = context.cri.run_pod_sandbox("pod", Default::default()).await.unwrap().pod_sandbox_id;
    let config =
        Some(cri::ContainerConfig { image, mounts: vec![cri::Mount { image: volume, ..Default::default() }], ..Default::default() });
    context.cri.create_container("c", cri::CreateContainerRequest { pod_sandbox_id, config, sandbox_config: None }).await.unwrap();

    assert_eq!(reclaim(&context).await.unwrap(), 1000);
    assert_eq!(remaining(&runtime), ["pinned", "also-imported", "container", "volume", "imported"]);
}

#[tokio::test]
async fn a_start_waits_for_the_removal_of_its_image_and_prevents_a_later_one() {
    let root = tempfile::tempdir().unwrap();
    let (context, runtime) = node(root.path(), &["a", "b"]).await;
    runtime.update(|state| state.blocked.insert("RemoveImage".into()));
    let is_waiting = |name| context.image_gc.wait_for_removal(&reference(name)).now_or_never().is_none();
    let start = async {
        runtime.wait_for("a removal", |state| state.calls.iter().any(|call| call.starts_with("RemoveImage"))).await;
        assert!(is_waiting("a") && !is_waiting("b"));
        context.image_gc.record_use(&runtime.state().images[1]);
        runtime.update(|state| state.blocked.clear());
    };
    assert_eq!(tokio::join!(reclaim(&context), start).0.unwrap(), 1000);
    assert!(!is_waiting("a"));
    assert_eq!(remaining(&runtime), ["b"]);
}

#[test]
fn every_image_in_a_pods_spec_is_in_use() {
    let pod = json!({"spec": {
        "initContainers": [{"name": "i", "image": "init"}],
        "containers": [{"name": "c", "image": "r.test/main:1"}],
        "ephemeralContainers": [{"name": "e", "image": "r.test/debug"}],
        "volumes": [{"name": "v", "image": {"reference": "r.test/data:2"}}],
    }});
    let used: Vec<String> = usage::names_in_spec(&serde_json::from_value(pod).unwrap()).collect();
    for name in ["docker.io/library/init:latest", "r.test/main:1", "r.test/debug:latest", "r.test/data:2"] {
        assert!(used.iter().any(|used| used == name), "{name}");
    }
}

#[test]
fn space_is_freed_from_the_high_threshold_to_the_low_one() {
    let disk = |available_bytes| Disk { capacity_bytes: 1000, available_bytes };
    let config = ImageGcConfig::default();
    assert_eq!([2000, 160, 150, 0].map(|available| config.bytes_to_free(disk(available))), [0, 0, 50, 200]);
    assert_eq!(ImageGcConfig { high_threshold_percent: 100, ..config }.bytes_to_free(disk(0)), 0);
}

#[test]
fn only_new_images_are_young_and_unused_ones_expire() {
    let config = ImageGcConfig { maximum_age: Some(Duration::from_hours(1)), ..Default::default() };
    let (mut records, start) = (UsageRecords::default(), Instant::now());
    let mut due = |ids: &[&str], used: &str, needs_space, minutes| {
        let images = ids.iter().map(|id| cri::Image { id: (*id).into(), ..Default::default() }).collect();
        let now = start + Duration::from_mins(minutes);
        let unused = records.update(images, &[used.to_owned()].into(), now);
        unused.into_iter().filter(|(_, usage)| config.is_due(*usage, needs_space, now)).map(|(image, _)| image.id).collect::<Vec<_>>()
    };
    assert_eq!(due(&["old"], "", true, 0), ["old"]);
    assert_eq!(due(&["old", "new"], "", true, 1), ["old"]);
    assert_eq!(due(&["old", "new"], "old", true, 30), ["new"]);
    assert_eq!(due(&["old", "new"], "", false, 70), ["new"]);
}
