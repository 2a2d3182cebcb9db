"""What a server tells those who look after it: its metrics, which groups it answers for, and that it is there."""

import json
import re

from chain import soon
from server import plain
from verbs import APPLY, MERGE, named

PATH = "/api/v1/namespaces/default/podtemplates"
COUNTED = ["request_total", "request_duration_seconds_bucket", "response_sizes_bucket"]


def requests():
    """Each verb, on a kind that nobody has been asked about yet."""
    template = named("counted", template={"spec": {"containers": [{"name": "a", "image": "i"}]}})
    yield from (("POST", PATH + query, template) for query in ["?dryRun=All", "", ""])
    yield from (("GET", PATH + rest) for rest in ["", "/counted", "/none", "?fieldSelector=metadata.name=counted"])
    yield "PUT", f"{PATH}/counted", template
    yield "PATCH", f"{PATH}/counted", {}, MERGE
    yield "PATCH", f"{PATH}/counted?fieldManager=a", template | {"apiVersion": "v1", "kind": "PodTemplate"}, APPLY
    yield from (("DELETE", PATH + rest) for rest in ["/counted", ""])
    yield "GET", "/api/v1/namespaces/default/endpoints"
    yield "GET", "/readyz"


def series(server, path, name, word):
    """The labels of those that have a word. What goes through the whole cluster is the work of controllers."""
    found = set()
    for labels in re.findall(rf"^{name}{{(.*{word}.*)}}", server.send("GET", path)[1], re.MULTILINE):
        pairs = {key: float(value) if key == "le" else value for key, value in re.findall(r'(\w+)="([^"]*)"', labels)}
        if pairs.get("scope") != "cluster":
            found.add(str(sorted(pairs.items())))
    return found


def measured(server, which, is_upstream):
    """Upstream leaves a series out while its store is slow to answer; ours must have it at once."""
    found = soon(lambda: series(server, *which)) if is_upstream else series(server, *which)
    assert found, which
    return {"code": 200, "body": found}


def api_services(server):
    """All but who has written them."""
    items = server.ask("GET", "/apis/apiregistration.k8s.io/v1/apiservices")["body"]["items"]
    return {"code": 200, "body": {one["metadata"]["name"]: [one["metadata"]["labels"], one["spec"], one["status"]] for one in items}}


def identity(server):
    """The Lease of a server, without what comes of its name."""
    lease = server.get("/apis/coordination.k8s.io/v1/namespaces/kube-system/leases?labelSelector=apiserver.kubernetes.io/identity")["items"][0]
    assert lease["metadata"]["labels"].pop("kubernetes.io/hostname")
    return {"code": 200, "body": json.loads(re.sub(r"apiserver-[a-z2-7]{26}", "NAME", plain(json.dumps([lease["metadata"], lease["spec"]], separators=",:"))))}


def questions(servers):
    """Names, and how a server is asked."""
    for server in servers:
        for request in requests():
            server.send(*request)
    wanted = [("/metrics", f"apiserver_{name}", "podtemplates") for name in COUNTED]
    wanted += [("/metrics", "apiserver_current_inflight_requests", ""), ("/metrics", "apiserver_storage_size_bytes", "")]
    wanted += [("/metrics/slis", f"kubernetes_{name}", "ping.*readyz") for name in ["healthcheck", "healthchecks_total"]]
    wanted += [("/metrics", "apiserver_requested_deprecated_apis", "endpoints")]
    for which in wanted:
        yield f"metrics {which[1]}", lambda server, which=which: measured(server, which, server is servers[1])
    yield "apiservices", api_services
    yield "identity", identity
