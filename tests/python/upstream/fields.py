"""Every field of every kind with good and bad values: in a new object, in a change, in a status. All are dry runs."""

import copy
import json
import pathlib

import yaml

import wires

NAMESPACE = "fields"
SAMPLES = pathlib.Path(__file__).parents[2] / "e2e/conformance/samples.yaml"
# With the object comes what `kubectl get` would print of it.
TABLE = "application/json;as=Table;v=v1;g=meta.k8s.io"
ROW = f"{TABLE}, application/json"
DRY = "?dryRun=All&includeObject=Object"
# Types that many kinds have: the kind in which all of their fields are tried. Elsewhere the first level is.
SHARED = {"PodSpec": "Pod", "JobSpec": "Job", "PersistentVolumeSpec": "PersistentVolume", "ObjectMeta": "ConfigMap"}
# Of these only one may be there: the sample's makes room for any of the others.
RIVALS = {
    "exactly": ["firstAvailable"],
    "hostPath": """awsElasticBlockStore azureDisk azureFile cephfs cinder csi fc flexVolume flocker gcePersistentDisk glusterfs iscsi local nfs
        photonPersistentDisk portworxVolume quobyte rbd scaleIO storageos vsphereVolume""".split(),
}
# Values by type or format. The first one is good in most places.
VALUES = {
    "Quantity": ["1", "-1", "0.0001", "1024Mi"],
    "IntOrString": [1, 0, -1, "150%", "x"],
    "Time": ["2020-01-01T00:00:00Z"],
    "MicroTime": ["2020-01-01T00:00:00.000000Z"],
    "byte": ["eA==", ""],
    "string": ["x", "", "Bad_Value!", "/../a"],
    "integer": [1, 0, -1, 70000],
    "number": [1.5],
    "boolean": [True, False],
}


class Schemas:
    """The OpenAPI document of one version of a group."""

    def __init__(self, document, kind):
        self.all, self.kind = document["components"]["schemas"], kind

    def root(self):
        """The schema of the kind."""
        return next(one for name, one in self.all.items() if name.endswith(f".{self.kind}") and "x-kubernetes-group-version-kind" in one)

    def resolve(self, schema):
        """The name of a type, if it has one, and its schema."""
        name = schema.get("allOf", [schema])[0].get("$ref", "").split("/")[-1]
        return name.split(".")[-1], self.all.get(name, schema)

    def values(self, schema):
        """What is tried in a place."""
        name, schema = self.resolve(schema)
        if "enum" in schema:
            return list(dict.fromkeys([value for value in schema["enum"] if value] + ["", "x"]))
        for key in (name, schema.get("format"), schema.get("type")):
            if key in VALUES:
                return VALUES[key]
        if "items" in schema:
            item = self.values(schema["items"])[0]
            return [[item], [], [item, item]]
        if "additionalProperties" in schema:
            value = self.values(schema["additionalProperties"])[0]
            return [{"cpu": value}, {}, {"Bad_Key!": value}]
        least = {name: self.values(schema["properties"][name])[0] for name in schema.get("required", [])}
        return [least, {}] if least else [{}]

    def places(self, schema, way=(), types=(), levels=99):
        """The ways to all that a schema has. A step is a key or an index, with the values that are tried there."""
        name, schema = self.resolve(schema)
        if levels == 0 or (name and name in types):
            return
        levels = 1 if SHARED.get(name, self.kind) != self.kind else levels
        below = dict(schema.get("properties", {}))
        below.update({key: schema[part] for key, part in [(0, "items"), ("cpu", "additionalProperties")] if part in schema})
        for key, part in below.items():
            further = (*way, (key, self.values(part)))
            yield further
            yield from self.places(part, further, (*types, name), levels - 1)


def changed(whole, way, value):
    """A copy with the value at the end of the way; what is missing on the way is made."""
    whole = at = copy.deepcopy(whole)
    for key, values in way:
        if key == 0 and not at:
            at.append(None)
        for rival in [rival for rival, others in RIVALS.items() if key in others]:
            at.pop(rival, None)
        if (at[0] if key == 0 else at.get(key)) is None:
            at[key] = copy.deepcopy(values[0])
        parent, at = at, at[key]
    parent[key] = value
    return whole


def told(answer, only=None):
    """Of a table its one row. Of an object that is there only one part: controllers have a hand in the others."""
    body = answer["body"]
    if answer["code"] < 400:
        row = body["rows"][0] if body["kind"] == "Table" else {"object": body}
        answer["body"] = row if only is None else {only: row["object"].get(only), "cells": row.get("cells") if only == "status" else None}
    return answer


def create(path, new):
    """The question that makes an object."""
    return lambda server: told(server.ask("POST", path + DRY, new, accept=ROW))


def change(path, live, way, value):
    """The question that changes what each server has of an object."""
    part = way[0][0]

    def ask(server):
        patch = [{"op": "add", "path": f"/{part}", "value": changed(live.get(server, {}), way, value)[part]}]
        return told(server.ask("PATCH", path + DRY, patch, "application/json-patch+json", accept=ROW), part)

    return ask


def strategy(path, root, kind, new, has_status):
    """What differs from kind to kind, and is no field: whether an update creates, what a selector may name, who owns what is applied."""
    def asked(*request):
        return lambda server: server.ask(*request)

    one, whole = f"{path}/{new['metadata']['name']}", new | {"apiVersion": root.split("/", 2)[2], "kind": kind}
    yield "put anew", asked("PUT", one + DRY, whole)
    yield "applied anew", asked("PATCH", f"{one}{DRY}&fieldManager=one", whole, "application/apply-patch+yaml")
    if has_status:
        yield "status put anew", asked("PUT", f"{one}/status{DRY}", whole)
    for field in SELECTED:
        yield f"selected by {field}", lambda server, field=field: {"code": server.send("GET", f"{path}?fieldSelector={field}=x")[0].status, "body": {}}


SELECTED = """metadata.namespace metadata.uid name type reason spec.type spec.clusterIP spec.nodeName spec.host spec.driver spec.pool.name spec.signerName
    spec.unschedulable spec.hostNetwork spec.restartPolicy spec.schedulerName spec.serviceAccountName status.phase status.podIP status.podIPs
    status.nominatedNodeName status.replicas status.successful""".split()


def ending(one, old):
    """Whether an update must name a version, and what a deletion answers with."""
    def asked(*request):
        def ask(server):
            answer = server.ask(*request)
            if answer["code"] < 400 and answer["body"]["kind"] != "Status":
                answer["body"] = {key: value for key, value in answer["body"]["metadata"].items() if key.startswith(("deletion", "finalizers"))}
            return answer

        return ask

    yield "put back", asked("PUT", one + DRY, old)
    for query in ["", "&propagationPolicy=Foreground", "&propagationPolicy=Orphan&gracePeriodSeconds=5"]:
        yield f"deleted {query}", asked("DELETE", one + DRY + query)


def of_kind(servers, root, resource, has_status, sample):
    """The questions about one kind."""
    upstream = servers[-1]
    schemas = Schemas(upstream.get(f"/openapi/v3{root}"), resource["kind"])
    path = f"{root}/namespaces/{NAMESPACE}/{resource['name']}" if resource["namespaced"] else f"{root}/{resource['name']}"
    text = json.dumps({"metadata": {"name": "sample-$I"}} | sample).replace("$NAMESPACE", NAMESPACE).replace('"2026-', '"2020-')
    old, new = (json.loads(text.replace("$I", number)) for number in "12")
    # Or a controller would give them these.
    if resource["kind"] == "ServiceCIDR":
        old["metadata"]["finalizers"] = ["networking.k8s.io/service-cidr-finalizer"]
    if resource["kind"] == "Node":
        old["spec"]["podCIDR"] = "10.42.9.0/24"
    one = f"{path}/{old['metadata']['name']}"
    live = {server: json.loads(server.send("POST", path, old)[1]) for server in servers}
    yield from strategy(path, root, resource["kind"], new, has_status)
    yield from ending(one, old)
    for way in schemas.places(schemas.root()):
        part, values = way[0][0], way[-1][1]
        place = ".".join(str(key) for key, _ in way)
        cases = [(f"{place}={json.dumps(value)}", value) for value in values]
        if part == "status" and has_status:
            yield from wires.statuses(servers, place, f"{one}/status", changed({}, way, values[0])["status"])
            yield from ((f"status {what}", change(f"{one}/status", {}, way, value)) for what, value in cases)
        elif part not in ("apiVersion", "kind"):
            if place != "metadata.resourceVersion":
                yield from wires.objects(servers, place, path, changed(new, way, values[0]))
            for what, value in cases:
                yield f"create {what}", create(path, changed(new, way, value))
                if part != "metadata" and (value is values[0] or len(way) <= 2):
                    yield f"update {what}", change(one, live, way, value)
    for server in servers:
        server.send("DELETE", one)


def questions(servers):
    """Names, and how a server is asked. Kinds that upstream does not have yet are left out."""
    for server in servers:
        server.send("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        server.send("POST", f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts", {"metadata": {"name": "default"}})
    for name, sample in yaml.safe_load(SAMPLES.read_text(encoding="utf-8")).items():
        version, plural = name.rsplit("/", 1)
        root = f"/apis/{version}" if "/" in version else f"/api/{version}"
        head, text = servers[-1].send("GET", root)
        resources = {one["name"]: one for one in json.loads(text)["resources"]} if head.status == 200 else {}
        if "update" in resources.get(plural, {}).get("verbs", []):
            for what, ask in of_kind(servers, root, resources[plural], f"{plural}/status" in resources, sample["object"]):
                yield f"{name} {what}", ask
