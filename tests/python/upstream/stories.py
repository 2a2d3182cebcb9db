"""What tools do over several requests: they take over from one another, change Services, and watch."""

import json

from verbs import APPLY, JSON_PATCH, MERGE, STRATEGIC, named

CORE = "/api/v1/namespaces/stories"
LAST = "kubectl.kubernetes.io/last-applied-configuration"


def config(**data):
    """A ConfigMap as a manifest has it."""
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a", "namespace": "stories"}, "data": data}


def migration():
    """From `kubectl apply` to `kubectl apply --server-side`, and back."""
    path, first = f"{CORE}/configmaps/a", config(a="1", b="1", c="1")
    yield "POST", f"{CORE}/configmaps?fieldManager=kubectl-client-side-apply", first | {"metadata": {"name": "a", "annotations": {LAST: json.dumps(first)}}}
    yield "PATCH", f"{path}?fieldManager=hand", {"data": {"c": "2"}}, MERGE
    for manager, data in [("other", {"a": "2"}), ("kubectl", {"c": "3"}), ("kubectl", {"a": "2"}), ("kubectl", {"d": "1"})]:
        yield "PATCH", f"{path}?fieldManager={manager}", config(**data), APPLY
    yield "PATCH", f"{path}?fieldManager=kubectl-client-side-apply", {"data": {"d": "2"}}, STRATEGIC
    for metadata in [{"resourceVersion": "1"}, {"uid": "x"}, {"creationTimestamp": None}, {"name": "b"}, {"namespace": "x"}, {"generateName": "b"}]:
        yield "PATCH", f"{path}?fieldManager=last&dryRun=All", config() | {"metadata": {"name": "a"} | metadata}, APPLY
    yield "PATCH", path, {"immutable": True}, MERGE
    for change in [{"data": {"a": "9"}}, {"immutable": False}, {"metadata": {"labels": {"a": "b"}}}, {"binaryData": {"x": "YQ=="}}]:
        yield "PATCH", f"{path}?dryRun=All", change, MERGE


def secrets():
    """What is written in one field and kept in another."""
    def secret(**fields):
        return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}} | fields

    path = f"{CORE}/secrets/a"
    yield "PATCH", f"{path}?fieldManager=one", secret(stringData={"a": "1", "b": "1"}), APPLY
    yield "PATCH", f"{path}?fieldManager=one", secret(stringData={"a": "2"}), APPLY
    yield "PATCH", f"{path}?fieldManager=two", secret(data={"a": "Mw=="}), APPLY
    yield "PATCH", f"{path}?fieldManager=zed", {"stringData": {"c": "1"}, "data": {"c": "Mg=="}}, STRATEGIC
    yield "PUT", f"{path}?fieldManager=zed", secret(type="other")


def services():
    """Addresses and ports stay, go and come as a Service changes its type."""
    def service(**spec):
        return {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"}, "spec": {"ports": [{"port": 80}]} | spec}

    path = f"{CORE}/services/a"
    local = {"type": "LoadBalancer", "externalTrafficPolicy": "Local"}
    steps = [{}, {"type": "NodePort"}, local, local | {"allocateLoadBalancerNodePorts": False}, {"type": "LoadBalancer"}, {}, {"clusterIP": "None"}]
    steps += [{"sessionAffinity": "ClientIP"}, {}, {"type": "ExternalName", "externalName": "a.b"}, {"clusterIP": "None"}, {}, {"type": "NodePort"}]
    for spec in steps:
        yield "PATCH", f"{path}?fieldManager=one", service(**spec), APPLY
    yield "DELETE", path
    for spec in steps:
        yield "PUT", path, service(**spec)
    yield "DELETE", path
    yield "POST", f"{CORE}/services", service(type="NodePort", ports=[{"name": "a", "port": 53}, {"name": "b", "port": 53, "protocol": "UDP"}])
    # Ports that are left out are those of the same names. Answers do not show their numbers; a test does.
    yield "PUT", path, service(type="NodePort", ports=[{"name": "a", "port": 53, "nodePort": 30001}, {"name": "b", "port": 54, "nodePort": 30002}])
    yield "PUT", path, service(type="NodePort", ports=[{"name": "b", "port": 53}, {"name": "a", "port": 55}])
    yield "PATCH", path, [{"op": "test", "path": "/spec/ports/0/nodePort", "value": 30002}], JSON_PATCH
    for spec in [{"ports": [{"port": 53, "targetPort": 54}]}, {"type": "ClusterIP"}, {"type": "ExternalName", "externalName": "a.b"}, {"clusterIP": None}]:
        yield "PATCH", f"{path}?dryRun=All", {"spec": spec}, STRATEGIC


def watching():
    """Objects come into a selection and leave it."""
    path = f"{CORE}/podtemplates"
    template = {"spec": {"containers": [{"name": "a", "image": "i"}]}}
    yield "POST", path, named("a", template=template)
    for labels in [{"mine": "b"}, {"other": "c"}, {"mine": "a"}, {"mine": "a"}]:
        yield "PATCH", f"{path}/a", {"metadata": {"labels": labels, "finalizers": ["a/a"]}}, MERGE
    yield "DELETE", f"{path}/a"
    yield "PATCH", f"{path}/a", [{"op": "remove", "path": "/metadata/finalizers"}, {"op": "remove", "path": "/metadata/labels/mine"}], JSON_PATCH


def questions(servers):
    """Names, and how a server is asked."""
    begun = {server: server.get("/api/v1/namespaces")["metadata"]["resourceVersion"] for server in servers}
    for server in servers:
        server.send("POST", "/api/v1/namespaces", named("stories"))
    for area in (migration, secrets, services, watching):
        for step, request in enumerate(area()):
            words = " ".join(part if isinstance(part, str) else json.dumps(part) for part in request)
            yield f"{area.__name__} {step} {words}", lambda server, request=request: server.ask(*request)
    for query in ["", "labelSelector=mine=a", "labelSelector=mine!=a", "labelSelector=!mine", "fieldSelector=metadata.name=a"]:
        path = f"{CORE}/podtemplates?watch=1&timeoutSeconds=1&{query}"
        yield f"watching {query}", lambda server, path=path: server.ask("GET", f"{path}&resourceVersion={begun[server]}")
