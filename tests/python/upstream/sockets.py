"""Watches and logs through WebSockets, tokens among their protocols, and what kubelets are asked."""

import base64
import http.server
import json
import re
import ssl
import subprocess
import threading
import urllib.parse

import websocket
from admission import pod
from chain import soon
from server import JSON, plain
from verbs import MERGE, named
from wires import CBOR, PROTOBUF

HERE = "/api/v1/namespaces/sockets"
WATCH = f"{HERE}/podtemplates?watch=1"
METADATA = f"{JSON};as=PartialObjectMetadata;g=meta.k8s.io;v=v1"


def dial(server, path, protocols=(), accept=JSON):
    """An open socket."""
    url = f"wss://{server.connection.host}:{server.connection.port}{path}"
    headers = server.headers | {"Accept": accept}
    return websocket.create_connection(url, 60, header=headers, subprotocols=protocols, sslopt={"context": server.tls}, http_no_proxy=["*"])


def told(socket, accept=JSON):
    """The next message. Of objects in other forms than JSON, which are compared elsewhere, only how they begin and how many they are."""
    opcode, data = socket.recv_data()
    if accept in (PROTOBUF, CBOR):
        return [opcode, data[:3].hex(), data.count(b"ADDED")]
    return [opcode, json.loads(plain(data.decode())) if data.startswith(b"{") else data.hex()]


def heard(server, path, protocols=(), accept=JSON):
    """All messages up to the last one, or the code of the refusal."""
    try:
        socket = dial(server, path, protocols, accept)
    except websocket.WebSocketBadStatusException as refusal:
        return {"code": 200, "body": refusal.status_code}
    messages = [told(socket, accept)]
    while messages[-1][0] != websocket.ABNF.OPCODE_CLOSE:
        messages.append(told(socket, accept))
    socket.shutdown()
    return {"code": 200, "body": {"protocol": socket.subprotocol, "messages": messages}}


def lasting(server):
    """Changes are told one by one, be they old or new; pings are answered; the watch counts until its client has gone."""
    def watches():
        series = r'^apiserver_longrunning_requests{.*"podtemplates",scope="namespace".*} (\d+)'
        return sum(map(int, re.findall(series, server.send("GET", "/metrics")[1], re.MULTILINE)))

    soon(lambda: watches() == 0)
    version = server.get(f"{HERE}/podtemplates")["metadata"]["resourceVersion"]
    for name in "ab":
        server.send("PATCH", f"{HERE}/podtemplates/{name}", {"metadata": {"labels": {"a": "b"}}}, MERGE)
    socket = dial(server, f"{WATCH}&resourceVersion={version}")
    found = [told(socket), told(socket), watches()]
    socket.send("anything")
    socket.ping("there?")
    found.append(str(socket.recv_data(control_frame=True)))
    server.send("DELETE", f"{HERE}/podtemplates/a")
    found.append(told(socket))
    socket.close()
    soon(lambda: watches() == 0)
    return {"code": 200, "body": found}


def as_a_page(server, protocols):
    """With a service account's token in the place of TOKEN, and no other credential."""
    token = json.loads(server.send("POST", f"{HERE}/serviceaccounts/default/token", {"spec": {}})[1])["status"]["token"]
    page = server.stranger(token)
    page.until("GET", f"{HERE}/podtemplates")
    del page.headers["Authorization"]
    bearer = "base64url.bearer.authorization.k8s.io." + base64.urlsafe_b64encode(token.encode()).decode().rstrip("=")
    return heard(page, f"{WATCH}&timeoutSeconds=1", protocols.replace("TOKEN", bearer).split())


class Kubelet(http.server.BaseHTTPRequestHandler):
    """Every container has written what it was asked for, and a byte that is no text."""

    last = None

    def do_GET(self):
        url = urllib.parse.urlsplit(self.path)
        Kubelet.last = {"path": url.path, "query": urllib.parse.parse_qs(url.query)}
        log = f"{self.path} {self.headers['Upgrade']}".encode() + b"\xff\n"
        self.wfile.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n" % (len(log), log))
        # In a record of its own: upstream drops what it reads together with the end.
        self.wfile.write(b"0\r\n\r\n")


def passed_on(server, path):
    """What the kubelet is asked, or the code of the refusal."""
    Kubelet.last = None
    upgrade = {"connection": "Upgrade", "upgrade": "SPDY/3.1"} if re.search("exec|attach", path) else {}
    answer = server.ask("GET", path, **upgrade)
    server.connection.close()
    return {"code": 200, "body": Kubelet.last or answer["code"]}


def node(ours):
    """One whose kubelet shows a certificate of our authority that names it; upstream takes any."""
    kubelet = http.server.ThreadingHTTPServer((ours.connection.host, 0), Kubelet)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    pki = ours.kubeconfig.parent / "pki"
    make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=system:node:sockets -CA ca.crt -CAkey ca.key"
    make += f" -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{ours.connection.host} -out sockets.crt -keyout sockets.key"
    subprocess.run(make.split(), cwd=pki, check=True, capture_output=True)
    tls.load_cert_chain(pki / "sockets.crt", pki / "sockets.key")
    kubelet.socket = tls.wrap_socket(kubelet.socket, server_side=True)
    threading.Thread(target=kubelet.serve_forever, daemon=True).start()
    host, port = kubelet.server_address
    return named("sockets", status={"addresses": [{"type": "InternalIP", "address": host}], "daemonEndpoints": {"kubeletEndpoint": {"Port": port}}})


def questions(servers):
    """Names, and how a server is asked."""
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"}
    binding = named("a", roleRef=role, subjects=[{"kind": "ServiceAccount", "name": "default"}])
    made = [("/api/v1/namespaces", named("sockets")), (f"{HERE}/serviceaccounts", named("default"))]
    made += [("/apis/rbac.authorization.k8s.io/v1/namespaces/sockets/rolebindings", binding)]
    made += [(f"{HERE}/podtemplates", named(name, template={"spec": pod()["spec"]})) for name in "ab"]
    made += [("/api/v1/nodes", node(servers[0])), (f"{HERE}/pods", pod("a", nodeName="sockets")), (f"{HERE}/pods", pod("waiting"))]
    for server in servers:
        for path, body in made:
            server.send("POST", path, body)
    brief = f"{WATCH}&timeoutSeconds=1"
    asked = [(brief, [], accept) for accept in [JSON, METADATA, PROTOBUF, CBOR]] + [(brief, ["any"]), (f"{brief}&labelSelector=(",)]
    asked += [(f"{HERE}/pods/a/log?tailLines=1", protocols.split()) for protocols in ["", "binary.k8s.io", "a base64.binary.k8s.io binary.k8s.io", "a"]]
    asked += [(f"{HERE}/pods/{name}/log",) for name in ["waiting", "none"]]
    for one in asked:
        yield f"socket {one}", lambda server, one=one: heard(server, *one)
    for protocols in ["TOKEN a", "a TOKEN", "TOKEN", "TOKEN TOKEN a", "TOKENYWFh a"]:
        yield f"socket of a page, timeoutSeconds=1, {protocols}", lambda server, protocols=protocols: as_a_page(server, protocols)
    yield "socket that lasts", lasting
    parts = ["log?follow=True&previous=False&timestamps=1", "log?follow&tailLines=0", "log?sinceTime=2020-01-02T03:04:05Z", "log?sinceTime=then"]
    streams = ["", "stdout=True", "stdin=true", "stdout=0&stderr=1", "stdin=True&stdout=True&stderr=False&tty=True"]
    parts += [action + wanted for action in ["exec?command=a&command=b&", "attach?"] for wanted in streams]
    for part in parts:
        yield f"passed on {part}", lambda server, part=part: passed_on(server, f"{HERE}/pods/a/{part}")
    for server in servers:
        server.send("DELETE", f"{HERE}/pods?gracePeriodSeconds=0")
        server.send("DELETE", "/api/v1/nodes/sockets")
