use serde_json::{Value, json};

use super::*;
use crate::framework::Stage;
use crate::testing::{Driver, config, node, on, plugin_args, pod, with};

const HEAD: &str = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";

fn plugins(sets: Value) -> Value {
    json!({"profiles": [{"plugins": sets}]})
}

/// The plugins of a stage, with their weights for Score.
fn stage(sets: Value, stage: Stage) -> String {
    let config = config(plugins(sets)).unwrap();
    let describe = |name: &str, weight: i64| if stage == Stage::Score { format!("{name}={weight}") } else { name.to_owned() };
    config.profiles[0].weighted(stage).iter().map(|(plugin, weight)| describe(plugin.name(), *weight)).collect::<Vec<_>>().join(" ")
}

#[test]
fn files_are_read_as_editors_save_them() {
    let clean = format!("{HEAD}leaderElection:\n  leaderElect: true\nextenders:\nprofiles:\n- schedulerName: mine\n  pluginConfig:\n");
    for text in [format!("\u{feff}# ours\n---\n{clean}").replace('\n', "\r\n"), clean] {
        assert_eq!(Config::parse(&text).unwrap().profiles[0].name, "mine", "{text:?}");
    }
    assert_eq!(Config::parse(HEAD).unwrap().digest(), Config::parse(&format!("# ours\r\n{HEAD}")).unwrap().digest());
    assert_ne!(Config::parse(HEAD).unwrap().digest(), config(json!({"parallelism": 2})).unwrap().digest());
    assert_eq!(Config::parse(HEAD).unwrap().profiles[0].name, SCHEDULER_NAME);
    for (text, expected) in [
        (String::new(), "apiVersion: must be kubescheduler.config.k8s.io/v1"),
        (HEAD.replace("/v1", "/v1beta3"), "apiVersion: must be"),
        (HEAD.replace("KubeScheduler", "Kubelet"), "kind: must be"),
        (format!("{HEAD}parallelism: 1\nparallelism: 2\n"), "line 4"),
        (format!("{HEAD}---\n{HEAD}"), "invalid YAML"),
    ] {
        let error = Config::parse(&text).unwrap_err();
        assert!(error.contains(expected), "{text:?}: {error}");
    }
}

#[test]
fn plugin_sets_are_merged_as_upstream_merges_them() {
    let all = json!([{"name": "*"}]);
    let scores = stage(json!({}), Stage::Score);
    assert!(scores.starts_with("TaintToleration=3 NodeAffinity=2 NodeResourcesFit=1 VolumeBinding=1 PodTopologySpread=2"), "{scores}");

    let multi_point = json!({"enabled": [{"name": "NodeAffinity", "weight": 7}, {"name": "TaintToleration"}], "disabled": [{"name": "NodeResourcesFit"}]});
    let scores = stage(json!({"multiPoint": multi_point, "score": {"enabled": [{"name": "ImageLocality", "weight": 9}]}}), Stage::Score);
    assert!(scores.starts_with("ImageLocality=9 TaintToleration=1 NodeAffinity=7 VolumeBinding=1"), "{scores}");

    let only = json!({"score": {"disabled": all, "enabled": [{"name": "NodeResourcesFit", "weight": 5}]}});
    assert_eq!(stage(only, Stage::Score), "NodeResourcesFit=5");

    let few = json!([{"name": "PrioritySort"}, {"name": "DefaultBinder"}, {"name": "NodePorts"}, {"name": "NodeAffinity"}]);
    let filter = json!({"enabled": [{"name": "NodeUnschedulable"}, {"name": "NodeAffinity"}]});
    let sets =
        json!({"multiPoint": {"disabled": all, "enabled": few}, "filter": filter, "permit": {"disabled": [{"name": "GangScheduling"}]}});
    assert_eq!(stage(sets, Stage::Filter), "NodeAffinity NodePorts NodeUnschedulable");
}

#[test]
fn what_cannot_be_honoured_is_refused_with_its_path() {
    let entry = |stage: &str, list: &str, entry: Value| plugins(json!({stage: {list: [entry]}}));
    let disable = |stage: &str, name: &str| entry(stage, "disabled", json!({"name": name}));
    for (fields, expected) in [
        (json!({"profile": []}), "profile: unknown field `profile`"),
        (json!({"clientConnection": {"kubeconfig": "/k"}}), "clientConnection.kubeconfig: remove it"),
        (json!({"leaderElection": {"leaderElect": false}}), "leaderElection.leaderElect: remove it"),
        (json!({"enableProfiling": true}), "enableProfiling: remove it"),
        (json!({"percentageOfNodesToScore": 101}), "percentageOfNodesToScore: must be from 0 to 100"),
        (json!({"percentageOfNodesToScore": -1}), "percentageOfNodesToScore: invalid value"),
        (json!({"podInitialBackoffSeconds": 0}), "podInitialBackoffSeconds: must be greater"),
        (json!({"podInitialBackoffSeconds": 11}), "podMaxBackoffSeconds: is 10"),
        (json!({"profiles": [{"schedulerName": "a"}, {}]}), "profiles[1].schedulerName: is required"),
        (json!({"profiles": [{"schedulerName": "a"}, {"schedulerName": "a"}]}), "profiles[1].schedulerName: is the name of an earlier"),
        (plugins(json!({"scor": {}})), "unknown variant `scor`"),
        (disable("score", "ImageLocalty"), "profiles[0].plugins.score.disabled[0].name: unknown plugin \"ImageLocalty\""),
        (entry("multiPoint", "enabled", json!({"name": "GangScheduling"})), "multiPoint.enabled[0].name: unknown plugin"),
        (entry("permit", "enabled", json!({"name": "NodePorts"})), "permit.enabled[0].name: NodePorts has no permit stage"),
        (entry("filter", "enabled", json!({"name": "NodeAffinity", "weight": 2})), "filter.enabled[0].weight: remove it"),
        (disable("multiPoint", "*"), "profiles[0].plugins.queueSort: PrioritySort must be enabled"),
        (disable("bind", "*"), "profiles[0].plugins.bind: DefaultBinder must be enabled"),
        (disable("preFilter", "NodePorts"), "plugins.preFilter: NodePorts must be enabled here, since it is enabled in filter"),
        (disable("preBind", "VolumeBinding"), "plugins.preBind: VolumeBinding must be enabled here"),
        (plugin_args("Coscheduling", json!({})), "profiles[0].pluginConfig[0].name: unknown plugin"),
    ] {
        let error = config(fields).unwrap_err();
        assert!(error.contains(expected), "{expected}: {error}");
    }
}

#[test]
fn invalid_arguments_are_refused_with_their_path() {
    let strategy = |strategy: Value| json!({"scoringStrategy": strategy});
    let required =
        |term: Value| json!({"addedAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}});
    let constraint = json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"});
    let listed =
        |field: &str, value: Value| json!({"defaultingType": "List", "defaultConstraints": [with(constraint.clone(), field, value)]});
    for (plugin, args, expected) in [
        ("NodePorts", json!({"a": 1}), "a: NodePorts has no arguments"),
        ("NodeResourcesFit", json!({"kind": "NodeAffinityArgs"}), "kind: must be NodeResourcesFitArgs"),
        ("NodeResourcesFit", json!({"ignoredResources": ["cpu"]}), "ignoredResources[0]: only an extended resource"),
        ("NodeResourcesFit", json!({"ignoredResourceGroups": ["a.b/c"]}), "ignoredResourceGroups[0]: must be the part"),
        ("NodeResourcesFit", strategy(json!({"type": "Most"})), "scoringStrategy.type: unknown variant `Most`"),
        (
            "NodeResourcesFit",
            strategy(json!({"type": "RequestedToCapacityRatio"})),
            "scoringStrategy.requestedToCapacityRatio: must be set",
        ),
        (
            "NodeResourcesFit",
            strategy(json!({"type": "MostAllocated", "resources": [{"name": "cpus"}]})),
            "scoringStrategy.resources[0].name",
        ),
        ("NodeResourcesBalancedAllocation", json!({"resources": [{"name": "cpu", "weight": 2}]}), "resources[0].weight: must be"),
        ("VolumeBinding", json!({"shape": [{"utilization": 5}, {"utilization": 5}]}), "shape[1].utilization: must be greater"),
        ("DynamicResources", json!({"filterTimeout": "0s", "bindingTimeout": "5ms"}), "bindingTimeout: must be at least"),
        ("InterPodAffinity", json!({"hardPodAffinityWeight": 101}), "hardPodAffinityWeight: must be"),
        (
            "DefaultPreemption",
            json!({"minCandidateNodesPercentage": 0, "minCandidateNodesAbsolute": 0}),
            "minCandidateNodesAbsolute: cannot",
        ),
        ("NodeAffinity", required(json!({"matchExpresions": []})), "addedAffinity: unknown field `requiredDuringSchedulingIgnored"),
        ("NodeAffinity", required(json!({"matchExpressions": [{"key": "a", "operator": "in"}]})), "addedAffinity.requiredDuringScheduling"),
        ("PodTopologySpread", json!({"defaultConstraints": [constraint]}), "defaultingType: must be List"),
        ("PodTopologySpread", listed("/minDomain", json!(2)), "defaultConstraints: unknown field `[0].minDomain`"),
        ("PodTopologySpread", listed("/labelSelector", json!({})), "defaultConstraints[0].labelSelector: remove it"),
    ] {
        let error = config(plugin_args(plugin, args)).unwrap_err();
        assert!(error.starts_with(&format!("profiles[0].pluginConfig[0].args.{expected}")), "{expected}: {error}");
    }
}

#[test]
fn each_pod_is_scheduled_by_the_profile_that_it_names() {
    let packing = json!([{"name": "NodeResourcesFit", "args": {"scoringStrategy": {"type": "MostAllocated"}}}]);
    let unfiltered = json!({"filter": {"disabled": [{"name": "NodeResourcesFit"}]}});
    let profiles = json!({"profiles": [
        {"schedulerName": "spread"}, {"schedulerName": "pack", "pluginConfig": packing}, {"schedulerName": "overcommit", "plugins": unfiltered},
    ]});
    for (scheduler, cpu, expected) in [
        ("spread", "1", &["p: bind w1"][..]),
        ("pack", "1", &["p: bind w2"]),
        ("pack", "9", &["2 Insufficient cpu"]),
        ("overcommit", "9", &["p: bind"]),
        ("default-scheduler", "1", &[]),
    ] {
        let pods = [on("w2", pod("busy", 0, "2")), with(pod("p", 0, cpu), "/spec/schedulerName", json!(scheduler))];
        Driver::configured(profiles.clone(), pods).expect(expected);
    }
}

#[test]
fn weights_decide_between_plugins() {
    let soft_taint = with(node("w1"), "/spec/taints", json!([{"key": "k", "effect": "PreferNoSchedule"}]));
    let objects = [soft_taint, on("w2", pod("busy", 0, "3")), pod("p", 0, "1")];
    Driver::new(objects.clone()).expect(&["p: bind w2"]);
    Driver::configured(plugins(json!({"score": {"enabled": [{"name": "NodeResourcesFit", "weight": 20}]}})), objects)
        .expect(&["p: bind w1"]);
}

#[test]
fn resource_arguments_take_effect() {
    let gpus =
        |pod: Value, count: &str| with(pod, "/spec/containers", json!([{"name": "a", "resources": {"requests": {"a.io/gpu": count}}}]));
    for args in [json!({"ignoredResources": ["a.io/gpu"]}), json!({"ignoredResourceGroups": ["a.io"]})] {
        Driver::configured(plugin_args("NodeResourcesFit", args), [gpus(pod("p", 0, "0"), "1")]).expect(&["p: bind"]);
    }
    let nodes = ["w1", "w2"].map(|name| with(node(name), "/status/allocatable", json!({"a.io/gpu": "8", "pods": "10"})));
    let objects = nodes.into_iter().chain([on("w2", gpus(pod("busy", 0, "0"), "4")), gpus(pod("p", 0, "0"), "1")]);
    let shape = json!([{"utilization": 0, "score": 0}, {"utilization": 100, "score": 10}]);
    let strategy =
        json!({"type": "RequestedToCapacityRatio", "resources": [{"name": "a.io/gpu"}], "requestedToCapacityRatio": {"shape": shape}});
    Driver::configured(plugin_args("NodeResourcesFit", json!({"scoringStrategy": strategy})), objects).expect(&["p: bind w2"]);
}

#[test]
fn a_pod_goes_where_it_improves_the_balance_of_the_listed_resources() {
    let memory = with(pod("memory", 0, "0"), "/spec/containers", json!([{"name": "a", "resources": {"requests": {"memory": "7Gi"}}}]));
    for (resources, expected) in [(json!([]), "p: bind w2"), (json!([{"name": "cpu"}]), "p: bind w1")] {
        let fields = json!({"profiles": [{
            "plugins": {"score": {"disabled": [{"name": "NodeResourcesFit"}]}},
            "pluginConfig": [{"name": "NodeResourcesBalancedAllocation", "args": {"resources": resources}}],
        }]});
        Driver::configured(fields, [on("w2", memory.clone()), pod("p", 0, "1")]).expect(&[expected]);
    }
}

#[test]
fn added_affinity_applies_to_every_pod() {
    let term = json!({"matchExpressions": [{"key": "host", "operator": "In", "values": ["w2"]}]});
    let added = |affinity: Value| plugin_args("NodeAffinity", json!({"addedAffinity": affinity}));
    let required = added(json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}));
    let selective = with(pod("b", 0, "1"), "/spec/nodeSelector/host", json!("w1"));
    Driver::configured(required, [pod("a", 0, "1"), selective])
        .expect(&["a: bind w2", "1 node(s) didn't match scheduler-enforced node affinity"]);
    let preferred = added(json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": term}]}));
    Driver::configured(preferred, [pod("a", 0, "1")]).expect(&["a: bind w2"]);
}

#[test]
fn default_constraints_apply_to_the_pods_of_a_service() {
    let service = json!({"kind": "Service", "metadata": {"name": "web", "namespace": "default"}, "spec": {"selector": {"app": "web"}}});
    let web = |name: &str| with(pod(name, 0, "1"), "/metadata/labels/app", json!("web"));
    let constraint = json!({"maxSkew": 1, "topologyKey": "host", "whenUnsatisfiable": "DoNotSchedule"});
    let fields = plugin_args("PodTopologySpread", json!({"defaultingType": "List", "defaultConstraints": [constraint]}));
    let objects = [service, on("w2", pod("full", 0, "4")), web("a"), web("b"), pod("other", 0, "1")];
    Driver::configured(fields, objects).expect(&["a: bind w1", "didn't match pod topology spread constraints", "other: bind w1"]);
}

#[test]
fn the_affinity_of_existing_pods_counts_as_configured() {
    let term = json!([{"topologyKey": "host", "labelSelector": {"matchLabels": {"app": "db"}}}]);
    let existing = with(on("w2", pod("web", 0, "1")), "/spec/affinity/podAffinity/requiredDuringSchedulingIgnoredDuringExecution", term);
    for (args, expected) in [
        (json!({}), "db: bind w2"),
        (json!({"hardPodAffinityWeight": 0}), "db: bind w1"),
        (json!({"ignorePreferredTermsOfExistingPods": true}), "db: bind w1"),
    ] {
        let db = with(pod("db", 0, "1"), "/metadata/labels/app", json!("db"));
        Driver::configured(plugin_args("InterPodAffinity", args), [existing.clone(), db]).expect(&[expected]);
    }
}

#[test]
fn preemption_can_be_limited_or_switched_off() {
    let objects = [on("w1", pod("dear", 5, "4")), on("w2", pod("cheap", 0, "4")), pod("p", 10, "1")];
    let first = plugin_args("DefaultPreemption", json!({"minCandidateNodesPercentage": 0, "minCandidateNodesAbsolute": 1}));
    let never = plugins(json!({"postFilter": {"disabled": [{"name": "DefaultPreemption"}]}}));
    for (fields, expected) in [(json!({}), "preempt cheap"), (first, "preempt dear"), (never, "2 Insufficient cpu.")] {
        Driver::configured(fields, objects.clone()).expect(&[expected]);
    }
}

#[test]
fn the_back_off_is_configurable() {
    let mut driver = Driver::configured(json!({"podInitialBackoffSeconds": 30, "podMaxBackoffSeconds": 60}), [pod("p", 0, "9")]);
    driver.expect(&["Insufficient cpu"]);
    driver.apply(node("w3"));
    driver.wait(29);
    driver.expect(&[]);
    driver.wait(1);
    driver.expect(&["Insufficient cpu"]);
}
