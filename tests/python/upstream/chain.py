"""What the chain does around a request: its audit events, its flow, and what pages of other origins are told.

Each server writes `audit.log` beside its kubeconfig, by the policy of audit.yaml.
"""

import json
import re
import time

from server import plain
from verbs import APPLY, MERGE, named

HERE = "/api/v1/namespaces/audited"
FLOW = "/apis/flowcontrol.apiserver.k8s.io/v1"
LEASE = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/none"


def soon(look):
    """What is found, as soon as anything is."""
    deadline = time.monotonic() + 30
    while not (found := look()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return found


def events(server, request, headers):
    """Those of one request, without what the two administrators have not in common."""
    head, _ = server.send(*request, **headers)
    last = "ResponseStarted" if head.status == 401 else "ResponseComplete"

    def whole():
        lines = server.kubeconfig.with_name("audit.log").read_text(encoding="utf-8").splitlines(keepends=True)
        own = [json.loads(plain(line)) for line in lines if head.getheader("Audit-Id") in line and line.endswith("\n")]
        return own if own and own[-1]["stage"] == last else None

    found = soon(whole)
    for event in found:
        event["user"].pop("extra", None)
        # How long which part of upstream has taken, where that was long.
        event["annotations"] = {key: text for key, text in event.get("annotations", {}).items() if "latency" not in key}
    return {"code": head.status, "body": found}


def audited():
    """Requests, with their headers."""
    whole = {"apiVersion": "v1", "kind": "ConfigMap"}
    pod = named("a", spec={"hostNetwork": True, "containers": [{"name": "a", "image": "i"}]})
    maps, eve = f"{HERE}/configmaps", {"impersonate_user": "eve"}
    yield from ((("POST", maps, whole | named("a", data={"a": "b"})), {}) for _ in range(2))
    yield from ((("GET", maps + rest), {}) for rest in ["/a", "/none", "?fieldSelector=metadata.name=a", "?watch=1&timeoutSeconds=1"])
    yield ("PUT", f"{maps}/a", whole | named("a", data={"a": "c"})), {}
    yield ("PATCH", f"{maps}/a", {"data": {"b": "c"}}, MERGE), {}
    yield ("PATCH", f"{maps}/a?fieldManager=m", whole | named("a"), APPLY), {}
    yield ("DELETE", f"{maps}/a", {"kind": "DeleteOptions", "apiVersion": "v1", "gracePeriodSeconds": 0}), {}
    yield ("POST", f"{HERE}/secrets", named("a", stringData={"a": "swordfish"})), {"x_forwarded_for": "192.0.2.7, none, ::1", "x_real_ip": "192.0.2.8"}
    yield ("POST", f"{HERE}/secrets", named("A")), {}
    yield ("POST", f"{HERE}/pods", pod), {}
    yield ("POST", f"{HERE}/pods", named("b", spec=pod["spec"] | {"hostNetwork": False})), {}
    yield from ((("GET", f"{HERE}/pods/{name}/log"), {}) for name in ["b", "none"])
    yield ("POST", f"{HERE}/serviceaccounts/default/token", {"spec": {}}), {}
    yield from ((("GET", f"{HERE}/secrets{rest}"), eve) for rest in ["", "?watch=1"])
    yield ("GET", "/openid/v1/jwks"), {"impersonate_user": "system:serviceaccount:audited:default", "accept": "*/*"}


def flow(server, method, path, user, group):
    """The names of the schema and the level that a request is of."""
    head, _ = server.send(method, path, impersonate_user=user, **({"impersonate_group": group} if group else {}))
    uids = [head.getheader(f"X-Kubernetes-PF-{what}-UID") for what in ["FlowSchema", "PriorityLevel"]]
    all_ = [one["metadata"] for plural in ["flowschemas", "prioritylevelconfigurations"] for one in server.get(f"{FLOW}/{plural}")["items"]]
    return {"code": 200, "body": [one["name"] for one in all_ if one["uid"] in uids]}


def seats(server):
    """What each level has, lends and may borrow."""
    series = r'^apiserver_flowcontrol_(nominal|lower)_limit_seats{priority_level="(\S+)"} (\d+)'
    return {"code": 200, "body": set(map(str, re.findall(series, server.send("GET", "/metrics")[1], re.MULTILINE)))}


def own_level(server):
    """A level and a schema of an administrator's take effect."""
    level = {"type": "Limited", "limited": {"nominalConcurrencyShares": 17, "lendablePercent": 40, "limitResponse": {"type": "Reject"}}}
    rule = {"subjects": [{"kind": "User", "user": {"name": "noisy"}}], "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["/apis/*"]}]}
    server.send("POST", f"{FLOW}/prioritylevelconfigurations", named("noisy", spec=level))
    server.send("POST", f"{FLOW}/flowschemas", named("noisy", spec={"priorityLevelConfiguration": {"name": "noisy"}, "rules": [rule]}))
    soon(lambda: flow(server, "GET", "/apis/apps", "noisy", None)["body"] == ["noisy"] * 2)
    found = {"code": 200, "body": [seats(server), flow(server, "GET", "/apis", "noisy", None)]}
    for plural in ["flowschemas", "prioritylevelconfigurations"]:
        server.send("DELETE", f"{FLOW}/{plural}/noisy")
    return found


def shared(server, method, origin):
    """What a browser goes by."""
    head, _ = server.send(method, "/version", origin=origin)
    return {"code": head.status, "body": {name.lower(): value for name, value in head.getheaders() if name.lower().startswith("access-control")}}


def questions(servers):
    """Names, and how a server is asked."""
    labels = {"pod-security.kubernetes.io/enforce": "baseline", "pod-security.kubernetes.io/audit": "restricted"}
    for server in servers:
        server.send("POST", "/api/v1/namespaces", {"metadata": {"name": "audited", "labels": labels}})
        server.send("POST", f"{HERE}/serviceaccounts", named("default"))
    for request, headers in audited():
        yield f"audit {request[0]} {request[1]} {headers}", lambda server, asked=(request, headers): events(server, *asked)
    yield "audit of a stranger", lambda server: events(server.stranger("nonsense"), ("GET", f"{HERE}/secrets"), {})
    users = [("eve", None), ("system:anonymous", None), ("root", "system:masters"), ("system:node:a", "system:nodes"), ("system:kube-scheduler", None)]
    users += [(f"system:serviceaccount:{name}", None) for name in ["kube-system:any", "kube-system:endpoint-controller", "shop:any"]]
    paths = ["/readyz", "/version", LEASE, "/api/v1/nodes/none/status", "/api/v1/namespaces/a/endpoints/none", "/api/v1/namespaces/a/pods/none/log"]
    for asked in ((method, path, *user) for user in users for path in paths for method in ["GET", "DELETE"]):
        yield f"flow {asked}", lambda server, asked=asked: flow(server, *asked)
    yield "seats", seats
    yield "own level", own_level
    for asked in ((method, origin) for method in ["GET", "OPTIONS"] for origin in ["https://shop.example:8443", "https://shop.example.evil"]):
        yield f"origins {asked}", lambda server, asked=asked: shared(server, *asked)
