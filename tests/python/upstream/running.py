"""What is asked of things that are in use: pods are evicted, resized, reported on, reached and deleted; claims grow."""

import itertools

from admission import DRY, SPACES, claim, container, pod, prepared, space
from courses import steps
from verbs import MERGE, STRATEGIC, named


def evictions():
    """Budgets, the state of the pod, and what an eviction takes from its budget."""
    def eviction(where, name):
        return "POST", f"{SPACES}/{where}/pods/{name}/eviction{DRY}", {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}

    def disruption(path):
        def ask(server):
            conditions = server.ask("GET", path)["body"]["status"]["conditions"]
            return {"code": 200, "body": {one["type"]: one for one in conditions}}

        return ask

    def running(ready):
        return {"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]}

    states = {"pending": {}, "done": {"phase": "Succeeded"}, "ready": running("True"), "unready": running("False")}
    counts = [{"disruptionsAllowed": allowed, "currentHealthy": healthy, "desiredHealthy": desired} for allowed, healthy, desired in [(0, 1, 2), (0, 2, 2), (1, 3, 2), (0, 0, 0)]]
    counts += [counts[2] | {"observedGeneration": 0}]
    for number, spec in enumerate([{"selector": {}}, {"selector": {}, "unhealthyPodEvictionPolicy": "AlwaysAllow"}, {}, {"selector": {"matchLabels": {"a": "b"}}}]):
        where = f"evictions-{number}"
        budgets = f"/apis/policy/v1/namespaces/{where}/poddisruptionbudgets"
        yield from space(where)
        for name, status in states.items():
            yield "POST", f"{SPACES}/{where}/pods", pod(name, {"finalizers": ["a/a"]})
            yield "PATCH", f"{SPACES}/{where}/pods/{name}/status", {"status": status}, MERGE
        yield "POST", budgets, named("a", spec=spec | {"minAvailable": 2})
        for count in counts:
            yield "PATCH", f"{budgets}/a/status", {"status": {"observedGeneration": 1} | count}, MERGE
            yield from (eviction(where, name) for name in states)
        yield "PATCH", f"{budgets}/a/status", {"status": {"observedGeneration": 1} | counts[2]}, MERGE
        method, path, body = eviction(where, "ready")
        yield method, path.removesuffix(DRY), body
        yield "GET", f"{budgets}/a"
        yield disruption(f"{SPACES}/{where}/pods/ready")
        yield "POST", budgets, named("b", spec=spec)
        yield from (eviction(where, name) for name in ["unready", "pending", "none"])


def resizing():
    """What of a pod's resources may change, and its class may not."""
    both = {"cpu": "1", "memory": "1Gi"}
    sorts = {"none": {}, "some": {"requests": both}, "more": {"requests": both, "limits": {"cpu": "2", "memory": "2Gi"}}, "all": {"requests": both, "limits": both}}
    changes = [{part: {name: value}} for part in ["requests", "limits"] for name, value in [("cpu", "1500m"), ("cpu", None), ("memory", "512Mi"), ("memory", None), ("ephemeral-storage", "1Gi")]]
    changes += [{"requests": {"cpu": "3"}, "limits": {"cpu": "3"}}, {"requests": None, "limits": None}]
    path = f"{SPACES}/resizing/pods"
    yield from space("resizing")
    for name, resources in sorts.items():
        first = [container("b", resources=resources), container("c", resources=resources, restartPolicy="Always")]
        yield "POST", path, pod(name, containers=[container(resources=resources)], initContainers=first)
        for change, (where, which) in itertools.product(changes, [("containers", "a"), ("initContainers", "c")]):
            yield "PATCH", f"{path}/{name}/resize{DRY}", {"spec": {where: [{"name": which, "resources": change}]}}, STRATEGIC
    policy = {"resizePolicy": [{"resourceName": "memory", "restartPolicy": "RestartContainer"}]}
    for change, part in itertools.product([policy, {"image": "other"}, {"resources": changes[0]}, {"name": "new", "image": "i"}], ["", "/resize"]):
        yield "PATCH", f"{path}/more{part}{DRY}", {"spec": {"containers": [{"name": "a"} | change]}}, STRATEGIC
    more = {"spec": {"containers": [{"name": "a", "resources": changes[0]}]}}
    mirror = {"annotations": {"kubernetes.io/config.mirror": "a"}}
    for name, fields in [("windows", {"os": {"name": "windows"}}), ("mirror", {"metadata": mirror, "nodeName": "mirror"}), ("old", {})]:
        yield "POST", path, pod(name, containers=[container(resources=sorts["more"])], **fields)
        yield prepared("PATCH", f"{path}/{name}/status", {"status": {"containerStatuses": [{"name": "a", "state": {"running": {}}}] if name == "old" else []}}, MERGE)
        yield "PATCH", f"{path}/{name}/resize{DRY}", more, STRATEGIC


def growing():
    """Bound claims grow where their class lets them, and change their attributes."""
    path = f"{SPACES}/growing/persistentvolumeclaims"
    yield from space("growing")
    for name, grows in [("fixed", False), ("growing", True)]:
        yield "POST", "/apis/storage.k8s.io/v1/storageclasses", named(name, provisioner="a", allowVolumeExpansion=grows)
    changes = [{"resources": {"requests": {"storage": size}}} for size in ["4Gi", "2Gi", "1Gi", "1Mi"]]
    changes += [{"volumeAttributesClassName": name} for name in ["a", "", None]] + [{"volumeName": "other"}, {"accessModes": ["ReadWriteMany"]}]
    for name in ["growing", "fixed", "none"]:
        yield "POST", path, claim("3Gi", name, storageClassName=name, volumeName="a")
        for status in [{"phase": "Pending"}, {"phase": "Bound", "capacity": {"storage": "1Gi"}}]:
            yield "PATCH", f"{path}/{name}/status", {"status": status}, MERGE
            yield from (("PATCH", f"{path}/{name}{DRY}", {"spec": change}, MERGE) for change in changes)
    yield "PATCH", f"{path}/growing", {"spec": changes[4]}, MERGE
    for status in [{}, {"currentVolumeAttributesClassName": "a"}]:
        yield "PATCH", f"{path}/growing/status", {"status": status}, MERGE
        yield from (("PATCH", f"{path}/growing{DRY}", {"spec": change}, MERGE) for change in changes[5:7])


def leaving():
    """How long a pod has when it is deleted, by where and how it is; what a kind does with its dependents unless it is told."""
    path = f"{SPACES}/leaving/pods"
    yield from space("leaving")
    options = [{}, *({"gracePeriodSeconds": seconds} for seconds in [-5, 0, 7]), {"propagationPolicy": "Foreground"}, {"orphanDependents": True}]
    sorts = itertools.product([{}, {"nodeName": "n"}, {"nodeName": "n", "terminationGracePeriodSeconds": 0}], ["Running", "Failed"], [[], ["a/a"]])
    for number, (spec, phase, finalizers) in enumerate(sorts):
        yield prepared("POST", path, pod(f"p{number}", {"finalizers": finalizers}, **spec))
        yield prepared("PATCH", f"{path}/p{number}/status", {"status": {"phase": phase}}, MERGE)
        yield from (("DELETE", f"{path}/p{number}", option | {"dryRun": ["All"]}) for option in options)
    template = {"metadata": {"labels": {"a": "b"}}, "spec": pod()["spec"]}
    job = {"suspend": True, "managedBy": "a/b", "template": {"spec": pod(restartPolicy="Never")["spec"]}}
    kinds = [("/api/v1", "replicationcontrollers", {"replicas": 0, "template": template}), ("/apis/batch/v1", "jobs", job)]
    kinds += [("/apis/batch/v1", "cronjobs", {"schedule": "@daily", "jobTemplate": {"spec": {"template": job["template"]}}})]
    for group, resource, spec in kinds:
        yield prepared("POST", f"{group}/namespaces/leaving/{resource}", named("a", spec=spec))
        for option in [*options, {"propagationPolicy": "Background"}, {"orphanDependents": False}]:
            yield "DELETE", f"{group}/namespaces/leaving/{resource}/a", option | {"dryRun": ["All"]}


def reporting():
    """What the status of a pod may say after what it has said."""
    def state(name="a", **said):
        return [{"name": name, "image": "i", "imageID": "i", "ready": False, "restartCount": 0, "state": said}]

    path, runs = f"{SPACES}/reporting/pods", {"running": {}}
    yield from space("reporting")
    for policy, code in itertools.product(["Always", "OnFailure", "Never"], [0, 1]):
        name, ended = f"{policy.lower()}-{code}", {"terminated": {"exitCode": code}}
        yield prepared("POST", path, pod(name, restartPolicy=policy, initContainers=[container("b"), container("c", restartPolicy="Always")]))
        said = {"phase": "Succeeded", "containerStatuses": state(**ended), "initContainerStatuses": state("b", **ended) + state("c", **ended)}
        yield prepared("PATCH", f"{path}/{name}/status", {"status": said}, MERGE)
        changes = [{"containerStatuses": state(**runs)}, {"initContainerStatuses": state("b", **runs) + state("c", **ended)}]
        changes += [{"initContainerStatuses": state("b", **ended) + state("c", **runs)}, {"containerStatuses": None}, {"phase": "Running"}, {"qosClass": "Guaranteed"}]
        yield from (("PATCH", f"{path}/{name}/status{DRY}", {"status": change}, MERGE) for change in changes)


def reaching():
    """Ways to pods, Services and nodes that lead nowhere."""
    path = f"{SPACES}/reaching"
    yield from space("reaching")
    yield prepared("POST", f"{path}/pods", pod("waiting"))
    yield prepared("POST", f"{path}/pods", pod("lost", nodeName="none", containers=[container("a"), container("b")], initContainers=[container("c")]))
    parts = ["log", "log?container=a", "log?container=x", "exec?command=a", "exec?command=a&stdout=1&container=a", "exec?command=a&stdout=1&container=x"]
    parts += ["attach?stdout=1", "attach?stdout=1&container=c", "portforward", "portforward?ports=x", "proxy/"]
    yield from (("GET", f"{path}/pods/{name}/{part}") for name in ["waiting", "lost", "none"] for part in parts)
    yield prepared("POST", f"{path}/services", named("a", spec={"ports": [{"name": "web", "port": 80}]}))
    for name in ["none", "a", "a:web", "a:80", "a:81", "https:a:web", "ftp:a:web", "a:b:c:d", ":80"]:
        yield "GET", f"{path}/services/{name}/proxy/"
    # Addresses that are no pod's, or another one's.
    yield prepared("PATCH", f"{path}/pods/waiting/status", {"status": {"podIP": "192.0.2.8"}}, MERGE)
    references = [{}, *({"targetRef": {"kind": kind, "namespace": "reaching", "name": name}} for kind, name in [("Pod", "waiting"), ("Pod", "none"), ("Node", "n")])]
    subset = {"addresses": [{"ip": f"192.0.2.{number}"} | to for number, to in enumerate(references, 1)], "ports": [{"port": 80}]}
    yield prepared("POST", f"{path}/endpoints", named("b", subsets=[subset]))
    yield "GET", f"{path}/services/b/proxy"
    yield from (("GET", f"{where}/proxy/") for where in [f"{path}/pods/ftp:lost:1", f"{path}/pods/lost:x", "/api/v1/nodes/none:1", "/api/v1/nodes/a:b:c:d"])


def questions(_servers):
    """Names, and how a server is asked."""
    return steps(evictions, resizing, growing, leaving, reporting, reaching)
