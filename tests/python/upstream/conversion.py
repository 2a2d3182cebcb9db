"""CRD conversion webhooks: every verb through a version that is not the storage version, and a webhook's bad answers.

A Port has `hostPort` and `size` in v1, and `host`, `port` and `replicas` in v2.
"""

import copy
import json
import time
from collections.abc import Callable, Iterator
from typing import Any

from server import Server, plain
from webhook_server import Answer, Json, WebhookServer

Question = tuple[str, Callable[[Server], Json]]

GROUP = "conversion.example.org"
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
V1, V2 = (f"/apis/{GROUP}/{version}/namespaces/default/ports" for version in ("v1", "v2"))
MERGE_PATCH = "application/merge-patch+json"
APPLY = "application/apply-patch+yaml"
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"
METADATA = "application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io"
STRING: Json = {"type": "string"}
INTEGER: Json = {"type": "integer"}


def first(answer: Json) -> Json:
    return answer["response"]["convertedObjects"][0]


# Each changes the webhook's answer for the object of that name, or returns another answer.
FAULTS: dict[str, Callable[[Json], Any]] = {
    "status-404": lambda _: (404, b"{}"),
    "status-500": lambda _: (500, b"{}"),
    "empty": lambda _: (200, b""),
    "garbage": lambda _: (200, b"garbage"),
    "no-type": lambda answer: answer.update(apiVersion="", kind=""),
    "no-response": lambda answer: answer.update(response=None),
    "wrong-review-uid": lambda answer: answer["response"].update(uid="other"),
    "failure": lambda answer: answer["response"].update(result={"status": "Failure", "message": "cannot convert", "code": 404}),
    "no-result": lambda answer: answer["response"].update(result={}),
    "no-objects": lambda answer: answer["response"].update(convertedObjects=None),
    "two-objects": lambda answer: answer["response"]["convertedObjects"].append(first(answer)),
    "wrong-version": lambda answer: first(answer).update(apiVersion=f"{GROUP}/v3"),
    "wrong-kind": lambda answer: first(answer).update(kind="Other"),
    "wrong-name": lambda answer: first(answer)["metadata"].update(name="other"),
    "wrong-namespace": lambda answer: first(answer)["metadata"].update(namespace="other"),
    "wrong-uid": lambda answer: first(answer)["metadata"].update(uid="other"),
    "labels-list": lambda answer: first(answer)["metadata"].update(labels=[]),
    "label-number": lambda answer: first(answer)["metadata"].update(labels={"a": 1}),
    "label-invalid": lambda answer: first(answer)["metadata"].update(labels={"a": "!"}),
    "annotation-invalid": lambda answer: first(answer)["metadata"].update(annotations={"!": "a"}),
    "other-metadata": lambda answer: first(answer)["metadata"].update(finalizers=["a/b"], generation=9, annotations={"a": "b"}, labels={}),
    "unknown-field": lambda answer: first(answer).update(unknown=True),
    "wrong-field-type": lambda answer: first(answer)["spec"].update(size="many", hostPort=None),
}


def convert(stored: Json, api_version: str) -> Json:
    """The object in the other version. In v2 it has one more label."""
    result = copy.deepcopy(stored) | {"apiVersion": api_version}
    old, new = ("size", "replicas") if api_version.endswith("v2") else ("replicas", "size")
    spec, labels = result.get("spec", {}), result["metadata"].setdefault("labels", {})
    for part in (spec, result.get("status", {})):
        if old in part:
            part[new] = part.pop(old)
    if "hostPort" in spec:
        spec["host"], spec["port"] = spec.pop("hostPort").split(":")
        labels["port"] = spec["port"]
    elif "host" in spec or "port" in spec:
        spec["hostPort"] = f"{spec.pop('host', '')}:{spec.pop('port', '')}"
        labels.pop("port", None)
    return result


class Webhook:
    """Converts, and remembers the first review of each object."""

    def __init__(self) -> None:
        self.reviews: dict[str, Json] = {}

    def respond(self, _path: str, review: Json) -> Answer:
        request = review["request"]
        objects = [convert(stored, request["desiredAPIVersion"]) for stored in request["objects"]]
        response = {"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": objects}
        answer = {"apiVersion": review["apiVersion"], "kind": review["kind"], "response": response}
        metadata = objects[0]["metadata"]
        self.reviews.setdefault(metadata.get("uid", ""), review)
        fault = FAULTS.get(metadata.get("name", ""))
        return (fault and fault(answer)) or answer


def versions(storage: str) -> list[Json]:
    def version(name: str, spec: Json, size: str, selectable: str) -> Json:
        parts = {"spec": spec | {size: INTEGER}, "status": {size: INTEGER}}
        schema = {"type": "object", "properties": {part: {"type": "object", "properties": fields} for part, fields in parts.items()}}
        return {
            "name": name,
            "served": True,
            "storage": name == storage,
            "schema": {"openAPIV3Schema": schema},
            "subresources": {"status": {}, "scale": {"specReplicasPath": f".spec.{size}", "statusReplicasPath": f".status.{size}"}},
            "selectableFields": [{"jsonPath": selectable}],
            "additionalPrinterColumns": [{"name": "Address", "type": "string", "jsonPath": selectable}],
        }

    v1 = {"hostPort": STRING, "owner": STRING | {"default": "v1"}, "zone": STRING}
    v2 = {"host": STRING, "port": STRING | {"maxLength": 5}, "owner": STRING, "zone": STRING | {"default": "v2"}}
    return [version("v1", v1, "size", ".spec.hostPort"), version("v2", v2, "replicas", ".spec.host")]


def port(version: str, name: str, spec: Json, kind: str = "Port", **metadata: Any) -> Json:
    return {"apiVersion": f"{GROUP}/{version}", "kind": kind, "metadata": {"name": name} | metadata, "spec": spec}


def define(servers: list[Server], kind: str, client_config: Json, review_version: str) -> str:
    """Creates a CRD, and returns the path of its objects in v2."""
    plural = f"{kind.lower()}s"
    conversion = {"strategy": "Webhook", "webhook": {"clientConfig": client_config, "conversionReviewVersions": ["v9", review_version]}}
    spec = {"group": GROUP, "scope": "Namespaced", "names": {"plural": plural, "kind": kind}, "versions": versions("v1"), "conversion": conversion}
    path = V2.replace("ports", plural)
    for server in servers:
        server.until("POST", CRDS, {"metadata": {"name": f"{plural}.{GROUP}"}, "spec": spec}, status=201)
        # Upstream starts the watch cache of a version with its first request.
        for started in (path, path.replace("/v2/", "/v1/")):
            server.until("GET", f"{started}?watch=true&timeoutSeconds=1")
    return path


def request(method: str, path: str, *body: Any, **headers: str) -> Question:
    name = " ".join([method, path, *map(json.dumps, body[:1]), *headers.values()])
    return f"conversion {name}", lambda server: server.ask(method, path, *body, **headers)


def apply(version: str, query: str, spec: Json) -> Question:
    return request("PATCH", f"{V1.replace('/v1/', f'/{version}/')}/applied?fieldManager={query}", port(version, "applied", spec), APPLY)


def verbs() -> Iterator[Question]:
    yield request("POST", V1, port("v1", "a", {"hostPort": "h:1", "size": 1}))
    yield request("POST", V2, port("v2", "b", {"host": "i", "port": "2"}, finalizers=["example.org/keep"]))
    yield request("POST", V2, port("v2", "c", {"host": "h", "port": "2"}))
    yield request("POST", V2, port("v2", "invalid", {"port": "too long"}))
    yield request("POST", f"{V2}?dryRun=All", port("v2", "dry", {"host": "h"}))
    for path in (V1, V2):
        yield request("GET", f"{path}/a")
        yield request("GET", f"{path}/a/scale")
        yield request("GET", f"{path}?limit=2")
        yield request("GET", f"{path}?includeObject=Object", accept=TABLE)
        yield request("GET", path, accept=METADATA)
        for selector in ("fieldSelector=spec.host=h", "fieldSelector=spec.hostPort=h:1", "labelSelector=port=2"):
            yield request("GET", f"{path}?{selector}")
    yield request("GET", f"{V2}?watch=true&timeoutSeconds=1&fieldSelector=spec.host=h")

    def update(server: Server) -> Json:
        current = server.get(f"{V2}/a")
        current["spec"]["port"] = "3"
        return server.ask("PUT", f"{V2}/a?fieldManager=updater", current)

    yield "conversion PUT", update
    for path, patch in [
        ("a?dryRun=All", {"spec": {"host": "dry"}}),
        ("a?fieldManager=patcher", {"spec": {"host": "j"}}),
        ("a/status", {"status": {"replicas": 2}, "spec": {"host": "ignored"}}),
        ("a/scale?fieldManager=scaler", {"spec": {"replicas": 4}}),
    ]:
        yield request("PATCH", f"{V2}/{path}", patch, MERGE_PATCH)
        yield request("GET", f"{V1}/a")

    yield apply("v1", "old", {"hostPort": "h:1", "size": 1})
    yield apply("v2", "new", {"replicas": 1})
    yield apply("v2", "new", {"replicas": 1, "port": "2"})
    yield apply("v1", "old", {"hostPort": "h:1"})
    yield apply("v1", "new", {})
    yield apply("v2", "new&force=true", {"host": "i", "port": "2"})
    yield apply("v1", "old", {"hostPort": "j:3"})
    yield apply("v2", "new", {})


def watched_changes(server: Server) -> Json:
    """An object that starts to match a selector, changes, stops matching, and is deleted while it matches."""
    revision = server.get(V2)["metadata"]["resourceVersion"]
    server.send("POST", V1, port("v1", "watched", {"hostPort": "other:1"}))
    for host_port in ("w:2", "w:3", "other:4", "w:5"):
        server.send("PATCH", f"{V1}/watched", {"spec": {"hostPort": host_port}}, MERGE_PATCH)
    server.send("DELETE", f"{V1}/watched")
    return server.ask("GET", f"{V2}?watch=true&timeoutSeconds=1&fieldSelector=spec.host=w&resourceVersion={revision}")


def mixed_versions(servers: list[Server]) -> Iterator[Question]:
    """Changes the storage version, so that the old objects are in v1 and the new one in v2."""
    for server in servers:
        server.until("PATCH", f"{CRDS}/ports.{GROUP}", {"spec": {"versions": versions("v2")}}, MERGE_PATCH)
        # Only the storage version's defaults are applied to a stored object.
        deadline = time.monotonic() + 60
        while "zone" not in server.ask("POST", f"{V1}?dryRun=All", port("v1", "probe", {}))["body"].get("spec", {}):
            assert time.monotonic() < deadline, "the storage version did not change"
            time.sleep(0.1)
        for path in (V1, V2):
            server.until("GET", f"{path}?watch=true&timeoutSeconds=1")
    yield request("POST", V1, port("v1", "d", {"hostPort": "h:4"}))
    yield from (request("GET", path) for path in (V1, V2))
    yield request("PATCH", f"{V1}/a", {}, MERGE_PATCH)
    yield request("DELETE", f"{V2}/b")
    yield request("PATCH", f"{V1}/b", {"metadata": {"finalizers": None}}, MERGE_PATCH)
    yield request("DELETE", f"{V2}?fieldSelector=spec.host=h")
    yield request("DELETE", f"{V1}/a")
    yield request("GET", V2)


def questions(servers: list[Server]) -> Iterator[Question]:
    webhook = Webhook()
    with WebhookServer(webhook.respond) as mock:
        define(servers, "Port", mock.client_config(), "v1")
        yield from verbs()
        yield "conversion watch timeoutSeconds=1", watched_changes
        yield from mixed_versions(servers)

        for kind, review_version in (("Gate", "v1"), ("Dock", "v1beta1")):
            path = define(servers, kind, mock.client_config(), review_version)

            def sent_review(server: Server, path: str = path, kind: str = kind) -> Json:
                uid = json.loads(server.send("POST", path, port("v2", "sent", {"host": "h"}, kind))[1])["metadata"]["uid"]
                return {"code": 200, "body": json.loads(plain(json.dumps(webhook.reviews[uid])))}

            yield f"conversion review {review_version}", sent_review
            for name in FAULTS:
                yield request("POST", f"{path}?dryRun=All", port("v2", name, {"host": "h"}, kind))
            # Reads of an object that the webhook refuses.
            stored = path.replace("/v2/", "/v1/")
            yield request("POST", stored, port("v1", "failure", {}, kind))
            yield request("GET", f"{path}/failure")
            yield request("DELETE", f"{path}/failure")
            yield request("DELETE", f"{stored}/failure")

        # The webhook is about to stop.
        for server in servers:
            for plural in ("ports", "gates", "docks"):
                server.send("DELETE", f"{CRDS}/{plural}.{GROUP}")
                server.until("GET", f"{CRDS}/{plural}.{GROUP}", status=404)
