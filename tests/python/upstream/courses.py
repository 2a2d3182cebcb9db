"""Things that take their course: definitions gain and lose versions, workloads are scaled, namespaces end, one object is seen in two versions."""

import itertools
import json
import time

from fields import TABLE
from server import read
from verbs import APPLY, DEFINITIONS, JSON_PATCH, MERGE, NUMBER, STRATEGIC, TEXT, named

SPACE = "namespaces/courses"
# Only one of the servers has controllers. These write here, and these kinds have a status that is the controllers'.
MANAGERS = ("beside", "one", "two", "zed", "before-first-apply")
ATTENDED = ("Deployment", "StatefulSet", "ReplicaSet", "ReplicationController", "Scale", "HorizontalPodAutoscaler", "Namespace", "Job", "Pod")


class Asked:
    """A request with headers. With `until`, it is asked again while the server has not come so far by itself."""

    def __init__(self, *request, until=None, **headers):
        self.request, self.until, self.headers = request, until, headers

    def __str__(self):
        return " ".join(part if isinstance(part, str) else json.dumps(part) for part in self.request)

    def __call__(self, server):
        deadline = time.monotonic() + 60
        while True:
            answer = server.ask(*self.request, **self.headers)
            if self.until is None or self.until(answer) or time.monotonic() > deadline:
                return answer
            time.sleep(0.05)


def tells(words, *request):
    """Until the answer has these words in it."""
    return Asked(*request, until=lambda answer: words in json.dumps(answer, default=sorted))


def answers(path, code=200):
    """Until a path is served, or no more."""
    return Asked("GET", path, until=lambda answer: answer["code"] == code)


def says(name, **wanted):
    """Until a definition has these conditions."""
    def reached(answer):
        conditions = answer["body"]["status"].get("conditions") or [] if answer["code"] == 200 else []
        return wanted.items() <= {(one["type"], one["status"]) for one in conditions}

    return Asked("GET", f"{DEFINITIONS}/{name}", until=reached)


def version(name, storage=False, served=True, **fields):
    """A version of a kind whose spec has these fields."""
    schema = {"type": "object", "properties": {"spec": {"type": "object", "properties": {"a": TEXT} | fields}}}
    return {"name": name, "served": served, "storage": storage, "schema": {"openAPIV3Schema": schema}}


def definition(plural, kind, versions=None, group="example.net", **names):
    """A kind that lives in namespaces."""
    spec = {"group": group, "scope": "Namespaced", "names": {"plural": plural, "kind": kind} | names, "versions": versions or [version("v1", True)]}
    return named(f"{plural}.{group}", spec=spec)


def versions():
    """A kind grows up: a version comes, is stored, and the old one goes."""
    def at(name, rest=""):
        return f"/apis/example.net/{name}/{SPACE}/boats{rest}"

    def boat(name, **spec):
        return {"apiVersion": f"example.net/{name}", "kind": "Boat", "metadata": {"name": "a"}, "spec": spec}

    def serve(*now):
        return "PATCH", path, {"spec": {"versions": now}}, MERGE

    path = f"{DEFINITIONS}/boats.example.net"
    alpha, grown = version("v1alpha1", True, old=TEXT, new=NUMBER, both=TEXT | {"default": "a"}), version("v1", new=NUMBER | {"default": 1}, both=TEXT, lost=TEXT)
    yield "POST", DEFINITIONS, definition("boats", "Boat", [alpha], shortNames=["bt"], categories=["all"])
    yield says("boats.example.net", Established="True")
    yield answers(at("v1alpha1"))
    yield "PATCH", at("v1alpha1", "/a?fieldManager=one"), boat("v1alpha1", a="1", old="1"), APPLY
    yield serve(alpha, grown, version("v2beta1"), version("other"), version("v10", served=False))
    yield answers(at("v1"))
    yield Asked("GET", "/apis/example.net", until=lambda answer: len(answer["body"]["versions"]) == 4)
    yield answers("/apis/example.net/v1")
    yield from (("GET", path) for path in ["/apis/example.net/v10", at("v10"), at("v1", "/a"), at("other", "/a"), at("v1", "?watch=1&timeoutSeconds=1")])
    yield "PATCH", at("v1", "/a?fieldManager=two"), boat("v1", a="2"), APPLY
    yield "PATCH", at("v1", "/a?fieldManager=two"), boat("v1", a="1", new=2), APPLY
    yield "PATCH", at("v1", "/a?fieldManager=one"), boat("v1", a="1"), APPLY
    yield "PATCH", at("v1", "/a?fieldManager=one"), boat("v1alpha1"), APPLY
    yield "GET", at("v1alpha1", "/a")
    yield "POST", at("v1"), boat("v1", new=3, lost="a") | named("b")
    yield serve(alpha | {"storage": False}, grown | {"storage": True})
    yield answers(at("other"), 404)
    yield serve(grown | {"storage": True})
    yield "PATCH", at("v1", "/b"), {"spec": {"new": 4}}, MERGE
    yield "PATCH", at("v1", "/a"), {}, MERGE
    for stored in [[], ["v1alpha1"], ["v1", "v9"], ["v1"]]:
        yield "PATCH", f"{path}/status", {"status": {"storedVersions": stored}}, MERGE
    yield serve(grown | {"storage": True})
    yield answers(at("v1alpha1"), 404)
    yield "PATCH", at("v1", "/b?fieldManager=one"), boat("v1", a="3") | named("b"), APPLY
    for spec in [{"scope": "Cluster"}, {"names": {"kind": "Ship"}}, {"preserveUnknownFields": True}, {"conversion": {"strategy": "Webhook"}}]:
        yield "PATCH", f"{path}?dryRun=All", {"spec": spec}, MERGE


def outgrown():
    """A schema loses a field, gains a default and a rule, and a version is no longer served: what an old object is then to those who write it."""
    path, ours = f"{DEFINITIONS}/punts.example.net", f"/apis/example.net/v1/{SPACE}/punts"
    scaled = {"subresources": {"scale": {"specReplicasPath": ".spec.n", "statusReplicasPath": ".status.n", "labelSelectorPath": ".spec.by"}}}
    older, first = version("v1beta1", n=NUMBER, b=TEXT, gone=TEXT), version("v1", True, n=NUMBER, by=NUMBER, b=TEXT, gone=TEXT) | scaled
    later = version("v1", True, n=NUMBER, b=TEXT, came=NUMBER | {"default": 1}, must=TEXT) | scaled
    later["schema"]["openAPIV3Schema"]["properties"]["spec"]["required"] = ["must"]

    def punt(name, api, **spec):
        return {"apiVersion": f"example.net/{api}", "kind": "Punt", "metadata": {"name": name, "finalizers": ["example.net/held"]}, "spec": spec}

    yield "POST", DEFINITIONS, definition("punts", "Punt", [older, first])
    yield says("punts.example.net", Established="True")
    yield answers(ours)
    yield "PATCH", f"{ours.replace('v1', 'v1beta1')}/owned?fieldManager=one", punt("owned", "v1beta1", a="1", b="1"), APPLY
    yield "POST", ours, punt("selects", "v1", by=1)
    yield "PATCH", f"{ours}/owned", {"metadata": {"deletionTimestamp": "2020-01-01T00:00:00Z"}}, MERGE
    for name in ["scaled", "deleted", "labelled"]:
        yield "POST", ours, punt(name, "v1", n=1, gone="x", **({"must": "x"} if name == "scaled" else {}))
    yield "PATCH", path, {"spec": {"versions": [later | {"name": "v1beta1", "served": False, "storage": False}, later]}}, MERGE
    yield Asked("GET", f"{ours}/scaled", until=lambda answer: "came" in answer["body"]["spec"])
    yield "PATCH", f"{ours}/labelled", {"metadata": {"labels": {"a": "b"}}}, MERGE
    yield "PATCH", f"{ours}/owned?fieldManager=two", punt("owned", "v1", a="2", must="x"), APPLY
    yield "PATCH", f"{ours}/owned?fieldManager=one", punt("owned", "v1", a="1", must="x"), APPLY
    yield "DELETE", f"{ours}/deleted"
    yield "PATCH", f"{ours}/scaled/scale", {"spec": {"replicas": 2}}, MERGE
    yield from (("GET", f"{ours}/{name}") for name in ["scaled", "deleted"])


def names():
    """Two kinds want the same name, and one of them ends."""
    boats = f"/apis/example.net/v1/{SPACE}/boats"
    for plural, kind, more in [("ships", "Boat", {}), ("rafts", "Raft", {"shortNames": ["bt", "rf"]}), ("bt", "Bt", {"singular": "boats"})]:
        yield "POST", DEFINITIONS, definition(plural, kind, **more)
        yield says(f"{plural}.example.net", NamesAccepted="False")
        yield "GET", f"/apis/example.net/v1/{SPACE}/{plural}"
    yield "DELETE", f"{DEFINITIONS}/bt.example.net"
    yield answers(f"{DEFINITIONS}/bt.example.net", 404)
    yield "PATCH", f"{DEFINITIONS}/boats.example.net", {"spec": {"names": {"shortNames": None}}}, MERGE
    yield says("rafts.example.net", Established="True")
    yield "PATCH", f"{boats}/b", {"metadata": {"finalizers": ["a/a"]}}, MERGE
    yield "DELETE", f"{DEFINITIONS}/boats.example.net"
    yield answers(f"{boats}/a", 404)
    yield tells("deletionTimestamp", "GET", f"{boats}/b")
    yield tells("InProgress", "GET", f"{DEFINITIONS}/boats.example.net")
    yield "POST", boats, named("c", apiVersion="example.net/v1", kind="Boat")
    yield "PATCH", f"{boats}/c?fieldManager=one", named("c", apiVersion="example.net/v1", kind="Boat"), APPLY
    yield "DELETE", f"{DEFINITIONS}/boats.example.net"
    yield "PATCH", f"{boats}/b", {"metadata": {"finalizers": None}}, MERGE
    yield answers(f"{DEFINITIONS}/boats.example.net", 404)
    yield says("ships.example.net", Established="True")
    for number, approval in enumerate([None, "x", "unapproved, for now", "https://example.net/1"]):
        new = definition(f"a{number}s", f"A{number}", group="try.k8s.io")
        new["metadata"]["annotations"] = {"api-approved.kubernetes.io": approval} if approval else {}
        yield "POST", DEFINITIONS, new
    yield says("a2s.try.k8s.io", Established="True", KubernetesAPIApprovalPolicyConformant="False")
    yield says("a3s.try.k8s.io", Established="True", KubernetesAPIApprovalPolicyConformant="True")


def scaling():
    """An autoscaler takes the number of replicas from who applies the rest."""
    labels = {"a": "b"}
    template = {"metadata": {"labels": labels}, "spec": {"schedulerName": "nobody", "containers": [{"name": "a", "image": "i"}]}}
    for group, kind in [("apps/v1", "Deployment"), ("apps/v1", "StatefulSet"), ("apps/v1", "ReplicaSet"), ("v1", "ReplicationController")]:
        path = f"/{'apis' if '/' in group else 'api'}/{group}/{SPACE}/{kind.lower()}s/a"
        selector = {"matchLabels": labels} if "/" in group else labels

        def whole(**spec):
            return {"apiVersion": group, "kind": kind, "metadata": {"name": "a"}, "spec": {"selector": selector, "template": template} | spec}

        def scale(replicas, **metadata):
            return {"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "a"} | metadata, "spec": {"replicas": replicas}}

        yield "PATCH", f"{path}?fieldManager=one", whole(replicas=3), APPLY
        yield "PATCH", f"{path}/scale?fieldManager=two", scale(1), APPLY
        yield "PATCH", f"{path}/scale?fieldManager=two", scale(3), APPLY
        yield "GET", path
        yield "PATCH", f"{path}/scale?fieldManager=two&force=true", scale(2), APPLY
        yield "PATCH", f"{path}?fieldManager=one", whole(replicas=3), APPLY
        yield "PATCH", f"{path}?fieldManager=one", whole(), APPLY
        yield "PUT", f"{path}/scale?fieldManager=zed", scale(1)
        yield "GET", path
        for wrong in [scale(-1), scale(1, resourceVersion="1"), scale(1, uid="x"), scale(1, name="b"), scale(1, labels={"!": ""}), whole()]:
            yield "PUT", f"{path}/scale?dryRun=All", wrong
        for change, media in [({"spec": None}, MERGE), ({"spec": {"no": 1}}, STRATEGIC), ([{"op": "replace", "path": "/spec/replicas", "value": 1}], JSON_PATCH)]:
            yield "PATCH", f"{path}/scale?dryRun=All", change, media
        yield "PATCH", f"{path}x/scale?fieldManager=one", scale(1, name="ax"), APPLY
        yield "PATCH", f"{path}/status?fieldManager=two&force=true&dryRun=All", whole(replicas=9) | {"status": {"observedGeneration": 1}}, APPLY
        yield "PATCH", path, {"metadata": {"finalizers": ["a/a"]}}, MERGE
        yield from (("DELETE", f"{path}?dryRun=All&{query}") for query in ["", "propagationPolicy=Foreground", "orphanDependents=true"])
        yield "DELETE", f"{path}?propagationPolicy=Background"


def spaces():
    """A namespace ends, and is held up."""
    path = "/api/v1/namespaces/ending"
    yield "POST", "/api/v1/namespaces", named("ending", spec={"finalizers": ["a/a"]})
    for change in [{"spec": {"finalizers": None}}, {"metadata": {"labels": None}}, {"status": {"phase": "Terminating"}}]:
        yield from (("PATCH", f"{path}{part}?dryRun=All", change, MERGE) for part in ["", "/status"])
    for finalizers in [["plain"], ["a/b"], ["a/a"]]:
        yield "PUT", f"{path}/finalize", {"metadata": {"name": "ending", "labels": {"a": "b"}}, "spec": {"finalizers": finalizers}}
    yield "DELETE", path, {"preconditions": {"uid": "x"}}
    yield "DELETE", f"{path}?dryRun=All&propagationPolicy=Foreground"
    yield from [("DELETE", path)] * 2
    yield tells("being terminated", "POST", f"{path}/configmaps?dryRun=All", named("a"))
    yield "PATCH", f"{path}/configmaps/a?fieldManager=one", named("a", apiVersion="v1", kind="ConfigMap"), APPLY
    yield "POST", "/api/v1/namespaces", named("ending")
    yield "PATCH", f"{path}/status", {"status": {"phase": "Active"}}, MERGE
    yield "PUT", f"{path}/finalize", {"metadata": {"name": "ending"}}
    yield "GET", path
    yield from (("DELETE", f"/api/v1/namespaces/{name}?dryRun=All") for name in ["default", "kube-system", "kube-public", "kube-node-lease"])
    yield "DELETE", "/api/v1/namespaces?dryRun=All"


def twins():
    """Autoscalers and events have two forms each."""
    old, new = (f"/apis/autoscaling/{name}/{SPACE}/horizontalpodautoscalers/a" for name in ("v1", "v2"))

    def scaler(name, **spec):
        spec = {"scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "none"}, "maxReplicas": 3} | spec
        return {"apiVersion": f"autoscaling/{name}", "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"}, "spec": spec}

    metric, amount = {"name": "m", "selector": {"matchLabels": {"a": "b"}}}, {"type": "AverageValue", "averageValue": "1"}
    metrics = [
        {"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 50}}},
        {"type": "Resource", "resource": {"name": "memory", "target": amount}},
        {"type": "ContainerResource", "containerResource": {"name": "cpu", "container": "a", "target": amount}},
        {"type": "Pods", "pods": {"metric": metric, "target": amount}},
        {"type": "External", "external": {"metric": metric, "target": {"type": "Value", "value": "1"}}},
        {"type": "Object", "object": {"metric": metric, "target": {"type": "Value", "value": "1"}, "describedObject": {"kind": "A", "name": "a"}}},
    ]
    yield "PATCH", f"{old}?fieldManager=one", scaler("v1", targetCPUUtilizationPercentage=60), APPLY
    yield "GET", new
    yield "PATCH", f"{new}?fieldManager=two", scaler("v2", metrics=metrics), APPLY
    yield "PATCH", f"{new}?fieldManager=two&force=true", scaler("v2", metrics=metrics, behavior={"scaleUp": {"selectPolicy": "Min"}}), APPLY
    yield "GET", old
    yield "PATCH", f"{old}?fieldManager=zed", {"spec": {"targetCPUUtilizationPercentage": 70}}, MERGE
    yield "GET", new
    old, new = f"/api/v1/{SPACE}/events", f"/apis/events.k8s.io/v1/{SPACE}/events"
    about = {"kind": "Thing", "name": "t", "namespace": "courses", "apiVersion": "a/v1"}
    both = {"reason": "Why", "type": "Normal"}
    yield "POST", old, named("a", **both, involvedObject=about, message="m", count=2, source={"component": "c"}, lastTimestamp="2020-01-01T00:00:00Z")
    yield "POST", new, named("b", **both, regarding=about, note="n", action="Do", eventTime="2020-01-01T00:00:00.000001Z", reportingController="a/c", reportingInstance="i")
    yield from (("GET", f"{path}?labelSelector=mine") for path in (old, new))
    for path, change in itertools.product((f"{old}/b", f"{new}/a", f"{new}/b"), [{"reason": "Other"}, {"series": {"count": 2, "lastObservedTime": "2020-01-01T00:00:01.000000Z"}}]):
        yield "PATCH", f"{path}?dryRun=All", change, MERGE
    yield "PATCH", f"{old}/b?fieldManager=one&dryRun=All", named("b", apiVersion="v1", kind="Event", message="other"), APPLY
    for path, field in itertools.product((old, new), "involvedObject.name=t regarding.name=t source=c source=a/c reportingComponent=a/c reportingController=a/c type=Normal".split()):
        yield "GET", f"{path}?labelSelector=mine&fieldSelector={field}"
    yield from (("GET", f"{path}/none") for path in (old, new))


def reviews():
    """Who may what, and tokens."""
    rbac, asks = "/apis/rbac.authorization.k8s.io/v1", "/apis/authorization.k8s.io/v1"
    account, robot = f"/api/v1/{SPACE}/serviceaccounts/robot", "system:serviceaccount:courses:robot"
    rule = {"apiGroups": [""], "resources": ["pods", "pods/log"], "verbs": ["get"]}
    yield "POST", f"/api/v1/{SPACE}/serviceaccounts", named("robot")
    yield "POST", f"{rbac}/{SPACE}/roles", named("a", rules=[rule, {"apiGroups": ["rbac.authorization.k8s.io"], "resources": ["*"], "verbs": ["create"]}])
    yield "POST", f"{rbac}/{SPACE}/rolebindings", named("a", roleRef={"kind": "Role", "name": "a"}, subjects=[{"kind": "ServiceAccount", "name": "robot"}])
    yield "POST", f"{rbac}/{SPACE}/rolebindings", named("b", roleRef={"kind": "Role", "name": "none"}, subjects=[{"kind": "User", "name": "lost"}])
    pods = {"namespace": "courses", "verb": "get", "resource": "pods"}
    for user, words in [(robot, "allowed by"), ("lost", "not found")]:
        yield tells(words, "POST", f"{asks}/subjectaccessreviews", {"spec": {"user": user, "resourceAttributes": pods}})
    for user, spec in itertools.product([robot, "lost", ""], [
        {}, {"resourceAttributes": pods}, {"resourceAttributes": pods | {"subresource": "exec"}}, {"resourceAttributes": pods | {"namespace": "x"}},
        {"nonResourceAttributes": {"path": "/api", "verb": "get"}, "groups": ["system:authenticated"]}, {"resourceAttributes": {}, "nonResourceAttributes": {}},
        {"resourceAttributes": pods | {"labelSelector": {"rawSelector": "a", "requirements": [{"key": "a", "operator": "Exists"}]}}},
    ]):
        yield "POST", f"{asks}/subjectaccessreviews", {"spec": spec | {"user": user}}
        yield "POST", f"{asks}/{SPACE}/localsubjectaccessreviews", {"spec": spec | {"user": user}}
    for kind, metadata in itertools.product(["subjectaccessreviews", f"{SPACE}/localsubjectaccessreviews"], [{"name": "a"}, {"labels": {"a": "b"}}]):
        yield "POST", f"{asks}/{kind}", {"metadata": metadata, "spec": {"user": robot, "resourceAttributes": pods}}
    yield "POST", f"{asks}/selfsubjectaccessreviews", named("a", spec={"resourceAttributes": pods})
    for request in [
        ("POST", f"{asks}/selfsubjectaccessreviews", {"spec": {"resourceAttributes": pods}}), ("POST", f"{asks}/selfsubjectrulesreviews", {"spec": {}}),
        ("POST", "/apis/authentication.k8s.io/v1/selfsubjectreviews", {}), ("GET", f"/api/v1/{SPACE}/pods"), ("GET", f"/api/v1/{SPACE}/pods/none"),
        ("GET", "/api/v1/nodes/a"), ("GET", "/metrics"), ("GET", "/apis/none/v1/things"), ("POST", f"/api/v1/{SPACE}/pods/a/exec"),
        ("POST", f"{rbac}/{SPACE}/roles?dryRun=All", named("b", rules=[rule | {"verbs": ["get", "list", "watch"]}])),
        ("POST", f"{rbac}/{SPACE}/rolebindings?dryRun=All", named("c", roleRef={"kind": "Role", "name": "none"})),
        ("PATCH", f"{rbac}/{SPACE}/roles/c?fieldManager=one", named("c", apiVersion="rbac.authorization.k8s.io/v1", kind="Role"), APPLY),
    ]:
        yield Asked(*request, impersonate_user=robot)
    yield Asked("GET", "/api", impersonate_group="a")
    for spec in [{"expirationSeconds": 1}, {"expirationSeconds": 1 << 33}, {"boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "none"}}, {"boundObjectRef": {"kind": "No"}}]:
        yield "POST", f"{account}/token", {"spec": spec}
    yield "POST", f"{account}x/token", {}
    yield "POST", f"{account}/token", named("other")
    yield from (("POST", "/apis/authentication.k8s.io/v1/tokenreviews", {"spec": spec}) for spec in [{}, {"token": "x"}])


def classes():
    """What classes and ranges do to new objects."""
    def pod(container=None, **spec):
        return "POST", f"/api/v1/{SPACE}/pods?dryRun=All", named("new", spec={"containers": [{"name": "a", "image": "i"} | (container or {})]} | spec)

    ranks, runtimes = "/apis/scheduling.k8s.io/v1/priorityclasses", "/apis/node.k8s.io/v1/runtimeclasses"
    yield "POST", ranks, named("usual", value=5, globalDefault=True, preemptionPolicy="Never")
    yield "POST", runtimes, named("box", handler="box", overhead={"podFixed": {"cpu": "1"}}, scheduling={"nodeSelector": {"a": "b"}, "tolerations": [{"operator": "Exists"}]})
    limits = {"type": "Container", "max": {"cpu": "2"}, "min": {"memory": "1Mi"}, "maxLimitRequestRatio": {"cpu": "4"}}
    yield "POST", f"/api/v1/{SPACE}/limitranges", named("a", spec={"limits": [limits, {"type": "Pod", "max": {"cpu": "3"}}]})
    yield Asked(*pod(), until=lambda answer: "usual" in str(answer) and "LimitRanger" in str(answer))
    yield "POST", ranks, named("too", value=6, globalDefault=True)
    for spec in [{}, {"priority": 1}, {"priorityClassName": "none"}, {"preemptionPolicy": "PreemptLowerPriority"}, {"priorityClassName": "system-node-critical"}]:
        yield pod(**spec)
    for spec in [{}, {"overhead": {"cpu": "2"}}, {"nodeSelector": {"a": "c"}}, {"runtimeClassName": "none"}, {"serviceAccountName": "none"}]:
        yield pod(**{"runtimeClassName": "box"} | spec)
    for resources in [{"limits": {"cpu": "3"}}, {"requests": {"cpu": "100m"}}, {"requests": {"memory": "1Ki"}}, {"requests": {"cpu": "0"}}]:
        yield pod({"resources": resources})
    yield from (("DELETE", path) for path in [f"{ranks}/usual", f"{ranks}/system-node-critical", f"{runtimes}/box"])


def pages():
    """Lists in pieces, and collections that go."""
    path = f"/api/v1/{SPACE}/podtemplates"
    for name in "abc":
        yield "POST", path, named(name, template={"spec": {"containers": [{"name": "a", "image": "i"}]}})
    yield "PATCH", f"{path}/b", {"metadata": {"finalizers": ["a/a"]}}, MERGE
    for query in ["limit=1", "limit=3", "limit=1&labelSelector=mine!=a", "limit=1&fieldSelector=metadata.name=c"]:
        yield from (Asked("GET", f"{path}?{query}", accept=form) for form in ["application/json", TABLE])
    yield from (("DELETE", f"{path}?{query}") for query in ["limit=1&dryRun=All", "propagationPolicy=Orphan&dryRun=All", "fieldSelector=no=1", "", ""])
    yield "DELETE", path, {"preconditions": {"uid": "x"}}
    yield "DELETE", "/api/v1/podtemplates"


def volumes():
    """Claims get a class, and grow."""
    classes, path = "/apis/storage.k8s.io/v1/storageclasses", f"/api/v1/{SPACE}/persistentvolumeclaims"

    def claim(name, **spec):
        return named(name, spec={"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "2Gi"}}} | spec)

    usual = {"name": "usual", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
    yield "POST", classes, {"metadata": usual, "provisioner": "a", "volumeBindingMode": "WaitForFirstConsumer"}
    yield tells("usual", "POST", f"{path}?dryRun=All", claim("a"))
    yield "POST", path, claim("a", storageClassName="")
    yield from (("PATCH", f"{path}/a?dryRun=All", {"spec": {"storageClassName": name}}, MERGE) for name in [None, "usual"])
    yield from (("PATCH", f"{path}/a?dryRun=All", {"spec": {"resources": {"requests": {"storage": size}}}}, MERGE) for size in ["1Gi", "3Gi"])
    yield "DELETE", f"{classes}/usual"
    classes, path = "/apis/networking.k8s.io/v1/ingressclasses", f"/apis/networking.k8s.io/v1/{SPACE}/ingresses?dryRun=All"
    usual["annotations"] = {"ingressclass.kubernetes.io/is-default-class": "true"}
    yield "POST", classes, {"metadata": usual, "spec": {"controller": "a.b/c"}}
    spec = {"defaultBackend": {"service": {"name": "a", "port": {"number": 1}}}}
    yield tells("usual", "POST", path, named("a", spec=spec))
    yield "POST", path, {"metadata": {"name": "a", "annotations": {"kubernetes.io/ingress.class": "old"}}, "spec": spec}
    yield "DELETE", f"{classes}/usual"


def addresses():
    """Services ask for what is taken, or not to be had."""
    def service(name, query="", **spec):
        return "POST", f"/api/v1/{SPACE}/services{query}", named(name, spec={"ports": [{"port": 80}]} | spec)

    port = {"type": "NodePort", "ports": [{"port": 80, "nodePort": 30050}]}
    yield service("a", clusterIP="10.43.0.77", **port)
    for spec in [{"clusterIP": address} for address in ["10.43.0.77", "10.43.0.0", "10.43.255.255", "10.44.0.1", "fd00::1"]] + [
        port, port | {"ports": [{"port": 80, "nodePort": 80}]}, {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": 30050},
        {"ipFamilyPolicy": "RequireDualStack", "selector": {"a": "b"}}, {"ipFamilies": ["IPv6"]},
    ]:
        yield service("b", **spec)
    yield service("a")
    yield "GET", "/apis/networking.k8s.io/v1/ipaddresses/10.43.0.77"
    yield "DELETE", f"/api/v1/{SPACE}/services/a"
    yield service("b", clusterIP="10.43.0.77", **port)


def waiting():
    """What has not begun may still be told where to run."""
    spec = {"schedulerName": "nobody", "restartPolicy": "Never", "nodeSelector": {"a": "b"}, "containers": [{"name": "a", "image": "i"}]}
    pods, jobs = f"/api/v1/{SPACE}/pods", f"/apis/batch/v1/{SPACE}/jobs"
    yield "POST", pods, named("a", spec=spec | {"schedulingGates": [{"name": "a"}], "activeDeadlineSeconds": 9})
    term = {"matchExpressions": [{"key": "a", "operator": "Exists"}]}
    near = {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}}}}
    changes = [{"nodeSelector": {"c": "d"}}, {"nodeSelector": {"a": "c"}}, near, {"schedulingGates": None}, {"nodeName": "a"}, {"tolerations": None}]
    changes += [{"activeDeadlineSeconds": seconds} for seconds in (None, 8, 10)]
    yield from (("PATCH", f"{pods}/a?dryRun=All", {"spec": change}, MERGE) for change in changes)
    yield "POST", f"{pods}?dryRun=All", named("b", spec=spec | {"dnsConfig": {"searches": ["_a." * 84 + "_a"]}})
    yield "POST", f"{pods}/a/binding", {"metadata": {"name": "a"}, "target": {"name": "n"}}
    yield "POST", f"/api/v1/{SPACE}/bindings", {"metadata": {"name": "a", "uid": "x"}, "target": {"name": "n"}}
    for options in [{"preconditions": {"uid": "x"}}, {"dryRun": ["All"]}, {}, {}]:
        yield "POST", f"{pods}/a/eviction", {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "a"}, "deleteOptions": options}
    yield "POST", jobs, named("a", spec={"suspend": True, "completionMode": "Indexed", "completions": 2, "parallelism": 2, "template": {"spec": spec}})
    changes = [{"template": {"spec": change}} for change in [{"nodeSelector": {"a": "c"}}, near, {"hostname": "a"}]]
    changes += [{"completions": 3}, {"completions": 3, "parallelism": 3}, {"suspend": False}, {"managedBy": "a/b"}]
    changes += [{"template": {"metadata": {"labels": labels}}} for labels in [{"a": "b"}, {"job-name": None}]]
    yield from (("PATCH", f"{jobs}/a?dryRun=All", {"spec": change}, MERGE) for change in changes)


def edges():
    """Paths and methods that no client means."""
    maps = f"/api/v1/{SPACE}/configmaps"
    yield "POST", maps, named("a")
    for path in [f"{maps}/a/", f"{maps}/a/b/c", f"{maps}/%61", f"{maps}/..", "/api/v1/namespaces//configmaps/a", "/api/v1/namespaces/courses/nodes", "/apis/apps/"]:
        yield "GET", path
    for method, path in itertools.product(["OPTIONS", "POST", "PUT", "DELETE"], ["/api", "/apis/apps", "/apis/apps/v1", "/api/v1/configmaps"]):
        yield method, path
    yield from (("GET", path) for path in ["/healthz", "/livez/ping", "/readyz/none", "/openapi/v3/apis/none/v1", f"{maps}/a?resourceVersion=999999999"])
    yield "GET", f"{maps}?resourceVersion=999999999&resourceVersionMatch=NotOlderThan"
    for form in ["Table", "PartialObjectMetadata"]:
        yield Asked("GET", f"{maps}?watch=1&timeoutSeconds=1&labelSelector=mine", accept=TABLE.replace("Table", form))


def unattended(answer):
    """An answer without what controllers have done to its object."""
    body = answer["body"]
    if answer["code"] < 400 and isinstance(body, dict) and body.get("kind") != "Status":
        metadata = body.get("metadata") or {}
        entries = (entry for entry in metadata.get("managedFields", []) if entry["manager"] in MANAGERS)
        metadata["managedFields"] = {"/".join([one["manager"], one["operation"], one.get("subresource", "")]): one for one in entries}
        if body.get("kind") == "CustomResourceDefinition":
            # Each of upstream's is written by a controller of its own.
            (body["status"].get("conditions") or []).sort(key=lambda one: one["type"])
        for column in body.get("columnDefinitions") or []:
            # These are in our own words.
            del column["description"]
        if body.get("kind") in ATTENDED:
            body.pop("status", None)
            notes = metadata.get("annotations", {})
            metadata["annotations"] = {key: read(notes[key], "") for key in notes if not key.endswith(("/revision", "/conditions"))}
    return answer


def steps(*areas):
    """Names, and how a server is asked, of each step of these areas."""
    for area in areas:
        for number, step in enumerate(area()):
            step = Asked(*step) if isinstance(step, tuple) else step
            yield f"{area.__name__} {number} {step}", lambda server, step=step: unattended(step(server))


def questions(servers):
    """Names, and how a server is asked."""
    for server in servers:
        server.send("POST", "/api/v1/namespaces", named("courses"))
        server.send("POST", f"/api/v1/{SPACE}/serviceaccounts", named("default"))
    yield from steps(versions, outgrown, names, scaling, spaces, twins, reviews, waiting, classes, volumes, addresses, pages, edges)
