"""Admission webhooks: the reviews that they receive for each kind of request, and what clients get for each kind of response."""

import base64
import json
import re
import time
from collections.abc import Callable, Iterator
from typing import Any

from server import Server, plain
from webhook_server import Answer, Json, WebhookServer

Question = tuple[str, Callable[[Server], Json]]

NAMESPACE = "webhooks"
CONFIGURATIONS = "/apis/admissionregistration.k8s.io/v1"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
MAPS, PODS = f"{CORE}/configmaps", f"{CORE}/pods"
MERGE_PATCH = "application/merge-patch+json"
APPLY = "application/apply-patch+yaml"
# Only this user's requests are recorded, because only one of the servers runs controllers.
USER = {"impersonate_user": "tester", "impersonate_group": "system:masters"}
# The annotation in which an object tells the mutating webhook how to patch it.
PATCH = "example.org/patch"
# No scheduler writes the status of these pods.
POD_SPEC: Json = {"schedulerName": "none", "containers": [{"name": "c", "image": "i"}]}
TEMPLATE: Json = {"metadata": {"labels": {"a": "b"}}, "spec": POD_SPEC}


def group(name: str, version: str, plural: str) -> str:
    return f"/apis/{name}/{version}/namespaces/{NAMESPACE}/{plural}"


def add(path: str, value: Any) -> Json:
    return {"op": "add", "path": path, "value": value}


def named(name: str, *patch: Json, **fields: Any) -> Json:
    """An object. The mutating webhook applies `patch` to it."""
    return {"metadata": {"name": name} | ({"annotations": {PATCH: json.dumps(patch)}} if patch else {})} | fields


def patch_fields(patch: Any) -> Json:
    return {"patchType": "JSONPatch", "patch": base64.b64encode(json.dumps(patch).encode()).decode()}


def response(review: Json, **fields: Any) -> Json:
    return {"apiVersion": review["apiVersion"], "kind": "AdmissionReview", "response": {"uid": review["request"]["uid"], "allowed": True} | fields}


# The responses to the creation of a Secret with that name.
RESPONSES: dict[str, Callable[[Json], Answer]] = {
    "denied": lambda review: response(review, allowed=False),
    "denied-with-message": lambda review: response(review, allowed=False, status={"message": "no", "code": 200}, warnings=["careful"]),
    "denied-with-reason": lambda review: response(review, allowed=False, status={"reason": "Forbidden", "code": 403}),
    "denied-with-causes": lambda review: response(
        review, allowed=False, status={"code": 422, "reason": "Invalid", "message": "no", "details": {"causes": [{"field": "a", "message": "b"}]}}
    ),
    "warned": lambda review: response(review, warnings=["one", 'two "quoted"', "one"]),
    "status-403": lambda _: (403, b"{}"),
    "status-500": lambda _: (500, b"{}"),
    "garbage": lambda _: (200, b"garbage"),
    "empty-object": lambda _: (200, b"{}"),
    "no-type": lambda review: (200, json.dumps({"response": response(review)["response"]}).encode()),
    "wrong-uid": lambda review: response(review, uid="other"),
    "patch": lambda review: response(review, **patch_fields([add("/data", {"a": "Yg=="})])),
    "null-patch": lambda review: response(review, **patch_fields(None)),
    "patch-without-type": lambda review: response(review, **patch_fields([]) | {"patchType": None}),
    "type-without-patch": lambda review: response(review, patchType="JSONPatch"),
    "other-patch-type": lambda review: response(review, **patch_fields([add("/type", "a")]) | {"patchType": "Merge"}),
    "garbage-patch": lambda review: response(review, patchType="JSONPatch", patch=base64.b64encode(b"garbage").decode()),
    "missing-path": lambda review: response(review, **patch_fields([add("/data/a", "Yg==")])),
    "failed-test": lambda review: response(review, **patch_fields([{"op": "test", "path": "/type", "value": "other"}])),
    "wrong-type": lambda review: response(review, **patch_fields([add("/immutable", "yes")])),
}


class Webhooks:
    """Answers by path, and records the reviews."""

    def __init__(self) -> None:
        self.reviews: list[Json] = []

    def respond(self, path: str, review: Json) -> Answer:
        request = review["request"]
        if request["userInfo"]["username"] != USER["impersonate_user"]:
            return response(review)
        if request.get("name") == "probe":
            return response(review, warnings=[path])
        if path == "/by-name":
            return RESPONSES[request["name"]](review)
        if path == "/slow":
            time.sleep(2)
        self.reviews.append({"path": path} | review)
        target = request["object"] or {}
        if path.startswith("/append/"):
            return response(review, **patch_fields([add("/data/calls", target["data"]["calls"] + path[-1])]))
        patch = target.get("metadata", {}).get("annotations", {}).get(PATCH)
        return response(review, **patch_fields(json.loads(patch))) if patch and path == "/mutate" else response(review)

    def question(self, title: str, *request: Any) -> Question:
        def ask(server: Server) -> Json:
            self.reviews.clear()
            answer: Json = server.ask(*request, **USER)
            text = re.sub(r'(?<=ResourceVersion":")\d+', "SOME", plain(json.dumps(self.reviews, separators=(",", ":"))))
            # Upstream repeats a call after a conflict, which its stale cache can cause, and during a graceful deletion.
            reviews = list({review["path"]: review for review in json.loads(text)}.values())
            for review in reviews:
                for field in ("object", "oldObject"):
                    entries = (review["request"][field] or {}).get("metadata", {}).get("managedFields", [])
                    entries.sort(key=lambda entry: (entry["manager"], entry.get("subresource", "")))
            return answer | {"reviews": {review["path"]: review for review in reviews}}

        return f"webhooks {title}", ask


def configure(servers: list[Server], mock: WebhookServer, phase: str, *webhooks: tuple[str, Json]) -> None:
    """Replaces the configuration of a phase by these paths and fields, and waits until both servers use it."""
    marker = f"/{phase}-{time.monotonic_ns()}"
    probe = (marker, {"rules": [rule("limitranges", operations=["CREATE"])]})
    common = {"admissionReviewVersions": ["v1"], "sideEffects": "None", "rules": [rule("*/*")]}
    entries = [
        common | {"name": f"{index}.example.org", "clientConfig": mock.client_config(path)} | fields
        for index, (path, fields) in enumerate([*webhooks, probe])
    ]
    collection = f"{CONFIGURATIONS}/{phase}webhookconfigurations"
    for server in servers:
        server.send("DELETE", f"{collection}/parity")
        server.until("POST", collection, named("parity", webhooks=entries), status=201)
        deadline = time.monotonic() + 60
        while marker not in str(server.ask("POST", f"{CORE}/limitranges?dryRun=All", named("probe"), **USER)["warnings"]):
            assert time.monotonic() < deadline, "the configuration took no effect"
            time.sleep(0.05)


def rule(resource: str, **fields: Any) -> Json:
    return {"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": [resource]} | fields


def verbs(hooks: Webhooks) -> Iterator[Question]:
    ask = hooks.question
    applied = {"apiVersion": "v1", "kind": "ConfigMap"} | named("b", data={"a": "b"})
    yield ask("create", "POST", f"{MAPS}?fieldManager=m&fieldValidation=Strict", named("a", data={"a": "b"}))
    yield ask("dry run", "POST", f"{MAPS}?dryRun=All", named("dry"))
    yield ask("generated name", "POST", f"{MAPS}?dryRun=All", {"metadata": {"generateName": "generated-", "uid": "sent"}})
    yield ask("update", "PUT", f"{MAPS}/a", named("a", data={"a": "c"}))
    yield ask("patch", "PATCH", f"{MAPS}/a", {"data": {"d": "e"}}, MERGE_PATCH)
    yield ask("apply that creates", "PATCH", f"{MAPS}/b?fieldManager=m", applied, APPLY)
    yield ask("apply that updates", "PATCH", f"{MAPS}/b?fieldManager=m&force=true", applied | {"data": {"a": "c"}}, APPLY)
    yield ask("update that creates", "PUT", group("coordination.k8s.io", "v1", "leases/a"), named("a"))
    yield ask("delete", "DELETE", f"{MAPS}/a?propagationPolicy=Background")
    yield ask("delete collection", "DELETE", f"{MAPS}?fieldSelector=metadata.name%3Db")
    yield ask("secret", "POST", f"{CORE}/secrets", named("a", stringData={"a": "b"}))
    yield ask("namespace", "POST", "/api/v1/namespaces?dryRun=All", named("other"))
    yield ask("service", "POST", f"{CORE}/services", named("a", spec={"ports": [{"port": 80}]}))
    job = named("a", spec={"template": {"spec": POD_SPEC | {"restartPolicy": "Never"}}})
    yield ask("job", "POST", group("batch", "v1", "jobs?dryRun=All"), job)


def subresources(hooks: Webhooks) -> Iterator[Question]:
    ask = hooks.question
    gate = add("/spec/schedulingGates", [{"name": "example.org/gate"}])
    yield ask("pod", "POST", PODS, named("p", spec=POD_SPEC))
    yield ask("gated pod", "POST", f"{PODS}?dryRun=All", named("gated", gate, spec=POD_SPEC))
    yield ask("sidecar", "POST", f"{PODS}?dryRun=All", named("s", add("/spec/containers/-", {"name": "s", "image": "i"}), spec=POD_SPEC))
    yield ask("status", "PATCH", f"{PODS}/p/status", {"spec": {"hostname": "h"}, "status": {"message": "m"}}, MERGE_PATCH)
    ephemeral = {"spec": {"ephemeralContainers": [{"name": "e", "image": "i"}]}}
    yield ask("ephemeral containers", "PATCH", f"{PODS}/p/ephemeralcontainers", ephemeral, MERGE_PATCH)
    for connection in ("exec?command=a&command=b&stdout=true", "exec?container=c", "attach?stdin=1&tty=1&container=c", "portforward?ports=1,2"):
        yield ask(connection, "POST", f"{PODS}/p/{connection}")
    yield ask("dry exec", "POST", f"{PODS}/p/exec?dryRun=All")
    yield ask("proxy", "GET", f"{PODS}/p:80/proxy/a%20b/?c=d")
    yield ask("binding", "POST", f"{PODS}/p/binding", named("p", target={"name": "node"}))
    yield ask("older binding", "POST", f"{CORE}/bindings", named("p", target={"name": "node"}))
    yield ask("pod deletion", "DELETE", f"{PODS}/p?dryRun=All")
    yield ask("eviction", "POST", f"{PODS}/p/eviction", named("p", apiVersion="policy/v1", kind="Eviction"))
    yield ask("token for too short a time", "POST", f"{CORE}/serviceaccounts/default/token", {"spec": {"expirationSeconds": 1}})
    access = {"spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}}
    yield ask("review", "POST", "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", access)
    sets = group("apps", "v1", "replicasets")
    yield ask("replica set", "POST", sets, named("a", spec={"replicas": 0, "selector": {"matchLabels": {"a": "b"}}, "template": TEMPLATE}))
    yield ask("scale", "PATCH", f"{sets}/a/scale?dryRun=All", {"spec": {"replicas": 2}}, MERGE_PATCH)


def forgeries(hooks: Webhooks) -> Iterator[Question]:
    budgets = group("policy", "v1", "poddisruptionbudgets")
    yield hooks.question("budget", "POST", budgets, named("a", spec={"minAvailable": 1}))
    for path, value in [
        ("/metadata/uid", "forged"),
        ("/metadata/generation", 7),
        ("/metadata/creationTimestamp", "2020-01-01T00:00:00Z"),
        ("/metadata/namespace", "default"),
        ("/metadata/managedFields/0/operation", "Forge"),
        ("/status/disruptionsAllowed", 7),
        ("/spec/minAvailable", 2),
        ("/spec/unknown", 1),
    ]:
        yield hooks.question(f"create with {path}", "POST", f"{budgets}?dryRun=All", named("b", add(path, value), spec={"minAvailable": 1}))
        yield hooks.question(f"update with {path}", "PATCH", f"{budgets}/a?dryRun=All", named("a", add(path, value)), MERGE_PATCH)
    unnamed = named("", add("/metadata/name", "chosen"))
    yield hooks.question("name from the webhook", "POST", f"{MAPS}?dryRun=All", unnamed)


def versions(servers: list[Server], mock: WebhookServer, hooks: Webhooks) -> Iterator[Question]:
    part = {"type": "object", "properties": {"size": {"type": "integer", "default": 1}}}
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"part": part}}}
    served = [{"name": name, "served": name != "v1", "storage": name == "v2", "schema": schema} for name in ("v1", "v2", "v3")]
    spec = {"group": "webhooks.example.org", "scope": "Namespaced", "names": {"plural": "toys", "kind": "Toy"}, "versions": served}
    toys = group("webhooks.example.org", "v3", "toys")
    for server in servers:
        server.until("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", named("toys.webhooks.example.org", spec=spec), status=201)
        server.until("GET", toys)
    rules = {"rules": [rule("toys", apiVersions=["v1"]), rule("horizontalpodautoscalers", apiVersions=["v1"]), rule("events", apiGroups=[""])]}
    configure(servers, mock, "mutating", ("/mutate", rules), ("/after", rules), ("/exact", rules | {"matchPolicy": "Exact"}))
    configure(servers, mock, "validating", ("/validate", rules | {"admissionReviewVersions": ["v1beta1"]}))
    toy = named("a", add("/part", {}), add("/unknown", 1), apiVersion="webhooks.example.org/v3", kind="Toy")
    yield hooks.question("custom object", "POST", toys, toy)
    yield hooks.question("custom object patch", "PATCH", f"{toys}/a", {"part": {"size": 2}}, MERGE_PATCH)
    yield hooks.question("custom object deletion", "DELETE", f"{toys}/a")
    target = {"maxReplicas": 2, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}}
    for version in ("v1", "v2"):
        autoscaler = named("a", add("/spec/targetCPUUtilizationPercentage", 42), spec=target)
        yield hooks.question(f"autoscaler {version}", "POST", group("autoscaling", version, "horizontalpodautoscalers?dryRun=All"), autoscaler)
    event = named("a", add("/message", "patched"), eventTime="2020-01-01T00:00:00.000000Z", regarding={"namespace": NAMESPACE})
    event |= {"type": "Normal", "reason": "R", "action": "A", "reportingController": "example.org/c", "reportingInstance": "i"}
    yield hooks.question("event", "POST", group("events.k8s.io", "v1", "events?dryRun=All"), event)


def selection(servers: list[Server], mock: WebhookServer, hooks: Webhooks) -> Iterator[Question]:
    maps = {"rules": [rule("configmaps")]}
    policies = {"a": "IfNeeded", "b": "Never", "c": "IfNeeded"}
    configure(servers, mock, "validating")
    configure(servers, mock, "mutating", *((f"/append/{name}", maps | {"reinvocationPolicy": policy}) for name, policy in policies.items()))
    yield hooks.question("reinvocation", "POST", f"{MAPS}?dryRun=All", named("a", data={"calls": ""}))
    configure(servers, mock, "mutating")
    selector = {"matchLabels": {"a": "b"}}
    configure(
        servers,
        mock,
        "validating",
        ("/objects", {"objectSelector": selector}),
        ("/namespaces", {"namespaceSelector": selector}),
        ("/cluster", {"rules": [rule("*", scope="Cluster")]}),
        ("/conditions", maps | {"matchConditions": [{"name": "a", "expression": "object.data.call == 'yes'"}]}),
    )
    labelled = {"metadata": {"name": "labelled", "labels": {"a": "b"}}}
    yield hooks.question("selected object", "POST", MAPS, labelled | {"data": {"call": "no"}})
    yield hooks.question("selected old object", "PUT", f"{MAPS}/labelled", named("labelled", data={"call": "yes"}))
    yield hooks.question("failed condition", "POST", MAPS, named("no-data"))
    yield hooks.question("selected namespace", "POST", "/api/v1/namespaces?dryRun=All", labelled)
    yield hooks.question("cluster scope", "POST", "/apis/node.k8s.io/v1/runtimeclasses?dryRun=All", named("a", handler="h"))


def responses(servers: list[Server], mock: WebhookServer, hooks: Webhooks) -> Iterator[Question]:
    secrets, path = {"rules": [rule("secrets")]}, f"{CORE}/secrets?dryRun=All"
    for phase in ("validating", "mutating"):
        for fields in ({}, {"failurePolicy": "Ignore"}, {"admissionReviewVersions": ["v1beta1"]}):
            configure(servers, mock, phase, ("/by-name", secrets | fields))
            for name in RESPONSES:
                yield hooks.question(f"{phase} {json.dumps(fields)} {name}", "POST", path, named(name))
        configure(servers, mock, phase)
    with WebhookServer(hooks.respond) as other:
        untrusted = mock.client_config() | {"caBundle": other.client_config()["caBundle"]}
    configure(servers, mock, "validating", ("/", secrets | {"clientConfig": untrusted}))
    yield hooks.question("wrong certificate", "POST", path, named("b"))
    configure(servers, mock, "validating", ("/slow", secrets | {"timeoutSeconds": 1}))
    yield "webhooks timeout", lambda server: server.ask("POST", path, named("b"), **USER)


def questions(servers: list[Server]) -> Iterator[Question]:
    for server in servers:
        server.until("POST", "/api/v1/namespaces", named(NAMESPACE), status=201)
        server.send("POST", f"{CORE}/serviceaccounts", named("default"))
    hooks = Webhooks()
    with WebhookServer(hooks.respond) as mock:
        configure(servers, mock, "mutating", ("/mutate", {}))
        configure(servers, mock, "validating", ("/validate", {}))
        yield from verbs(hooks)
        yield from subresources(hooks)
        yield from forgeries(hooks)
        yield from versions(servers, mock, hooks)
        yield from selection(servers, mock, hooks)
        yield from responses(servers, mock, hooks)
        for server in servers:
            for phase in ("mutating", "validating"):
                server.send("DELETE", f"{CONFIGURATIONS}/{phase}webhookconfigurations/parity")
