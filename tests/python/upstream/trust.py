"""Who somebody is: requests for certificates, trust bundles, the lives of tokens, and speaking for others."""

import base64
import json
import subprocess

from admission import DRY, RBAC, SPACES, pod, space
from courses import Asked, steps
from verbs import MERGE, named

REQUESTS, WHO = "/apis/certificates.k8s.io/v1/certificatesigningrequests", "/apis/authentication.k8s.io/v1/selfsubjectreviews"


def pem(subject, *options):
    """A new request for a certificate, or with `-x509` a certificate."""
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", "/dev/null"]
    return subprocess.run(["openssl", "req", "-new", *key, "-subj", subject, *options], check=True, capture_output=True).stdout


def forged(request):
    """The same with another name, and the old signature."""
    first, *lines, last = request.splitlines()
    changed = base64.b64decode(b"".join(lines)).replace(b"\x55\x04\x03\x0c\x01a", b"\x55\x04\x03\x0c\x01b")
    return b"".join([first, b"\n", base64.encodebytes(changed), last, b"\n"])


def encoded(data):
    """Bytes as they stand in JSON."""
    return base64.b64encode(data).decode()


def grant(user, *rules):
    """Lets somebody do so much, and waits until they can."""
    made = [{"verbs": verbs.split(), "apiGroups": [group], "resources": resources.split(), "resourceNames": names} for verbs, group, resources, *names in rules]
    yield "POST", f"{RBAC}/clusterroles", named(user, rules=[*made, {"verbs": ["get"], "nonResourceURLs": ["/livez/ping"]}])
    yield "POST", f"{RBAC}/clusterrolebindings", named(user, roleRef={"kind": "ClusterRole", "name": user}, subjects=[{"kind": "User", "name": user}])
    yield Asked("GET", "/livez/ping", until=lambda answer: answer["code"] == 200, impersonate_user=user)


def certificates():
    """Who asks is written down; only who may speak for a signer approves and signs, once."""
    def own(*request):
        return Asked(*request, impersonate_user="signer")

    def asking(name, signer="a.example/a", request=encoded(pem("/CN=a")), **spec):
        return named(name, spec={"signerName": signer, "request": request, "usages": ["client auth"]} | spec)

    def conditions(*kinds, status="True"):
        return {"status": {"conditions": [{"type": kind, "status": status} for kind in kinds]}}

    group = "certificates.k8s.io"
    requests = "certificatesigningrequests certificatesigningrequests/approval certificatesigningrequests/status"
    yield from grant("signer", ("create patch", group, requests), ("approve", group, "signers", "a.example/*"), ("sign", group, "signers", "a.example/a"))
    masters, plain = encoded(pem("/CN=a/O=system:masters")), pem("/CN=a")
    signers = [f"kubernetes.io/{name}" for name in ["kube-apiserver-client", "kube-apiserver-client-kubelet", "kubelet-serving", "legacy-unknown", "other"]]
    yield from (own("POST", REQUESTS + DRY, asking("new", signer, masters)) for signer in signers)
    issued = pem("/CN=a", "-x509")
    yield from (own("POST", REQUESTS + DRY, asking("new", request=encoded(data))) for data in [b"a", issued, forged(plain), plain + plain, b"a\n" + plain])
    yield own("POST", REQUESTS + DRY, asking("new", username="other", uid="a", groups=["system:masters"], extra={"a": ["b"]}) | conditions("Approved"))
    for name, signer in [("a", "a.example/a"), ("b", "a.example/b"), ("c", "b.example/a")]:
        yield own("POST", REQUESTS, asking(name, signer))
        changes = [conditions(*kinds) for kinds in [["Approved"], ["Failed"], ["Approved", "Denied"], ["Other", "Other"], []]]
        changes += [conditions("Approved", status="False"), {"spec": {"usages": ["any"]}}, {"metadata": {"labels": {"a": "b"}}}]
        changes += [{"status": {"certificate": encoded(data)}} for data in [issued, b"a", plain, b"a\n" + issued + issued]]
        for _ in range(2):
            yield from (own("PATCH", f"{REQUESTS}/{name}{part}{DRY}", change, MERGE) for change in changes for part in ["", "/approval", "/status"])
            yield own("PATCH", f"{REQUESTS}/{name}/approval", conditions("Approved"), MERGE)
    yield from (own("PATCH", f"{REQUESTS}/a/status", {"status": {"certificate": data}}, MERGE) for data in [encoded(issued), encoded(issued + issued), None])


def bundles():
    """A bundle holds authorities alone, is named after its signer, and is written by who may speak for that."""
    group, path = "certificates.k8s.io", "/apis/certificates.k8s.io/v1beta1/clustertrustbundles"
    one, other, leaf = (pem("/CN=a", "-x509", "-addext", f"basicConstraints=CA:{ca}").decode() for ca in ["true", "true", "false"])

    def bundle(name, signer="", anchors=one):
        return named(name, spec={"signerName": signer, "trustBundle": anchors})

    faulty = [leaf, pem("/CN=a").decode(), one.replace("\n", "\nA: b\n\n", 1), one.replace("\n", "\nAAAA", 1)]
    for anchors in [f"a\n{one}b\n{other}", one + other + one, one + " " * 2**20, *(one + one + entry for entry in faulty)]:
        yield "POST", path + DRY, bundle("new", anchors=anchors)
    yield from grant("attester", ("create patch", group, "clustertrustbundles"), ("attest", group, "signers", "a.example/*"))
    for name in ["a", "a.example:a:b", "a.example:a:", "a.example:a:b:c", "b.example:a:b"]:
        yield from (Asked("POST", path + DRY, bundle(name, signer), impersonate_user="attester") for signer in ["", "a.example/a", "b.example/a", "a"])
    for domain in ["a.example", "b.example"]:
        yield "POST", path, bundle(f"{domain}:a:b", f"{domain}/a")
        changes = [{"spec": {"trustBundle": other}}, {"spec": {"signerName": None}}, {"metadata": {"labels": {"a": "b"}}}, {"metadata": {"finalizers": ["a.example/a"]}}]
        yield from (Asked("PATCH", f"{path}/{domain}:a:b{DRY}", change, MERGE, impersonate_user="attester") for change in changes)
    yield "PUT", f"{path}/a.example:a:b", bundle("a.example:a:b", "a.example/a", other)
    for user in ["system:serviceaccount:default:default", "nobody"]:
        yield Asked("GET", f"{path}?fieldSelector=spec.signerName=b.example/a", impersonate_user=user)


def tokens():
    """A token says what it is bound to, and ends with that."""
    path, held = f"{SPACES}/tokens", {}

    def issue(name, **spec):
        def ask(server):
            head, text = server.send("POST", f"{path}/serviceaccounts/robot/token", {"spec": spec})
            held[server, name] = json.loads(text).get("status", {})["token"] if head.status == 201 else ""
            return {"code": head.status, "body": {} if head.status == 201 else {"message": json.loads(text)["reason"]}}

        return ask

    def claims(name):
        def ask(server):
            said = json.loads(base64.urlsafe_b64decode(held[server, name].split(".")[1] + "=="))
            bound = {key: value["name"] if isinstance(value, dict) else str(value)[:6] for key, value in said["kubernetes.io"].items() if key != "warnafter"}
            return {"code": 200, "body": {"claims": set(said), "sub": said["sub"], "lasts": said["exp"] - said["iat"], "bound": bound}}

        return ask

    def review(name, valid, **spec):
        def ask(server):
            body = {"spec": spec | {"token": held[server, name]}}
            answer = Asked("POST", "/apis/authentication.k8s.io/v1/tokenreviews", body, until=lambda got: got["body"]["status"].get("authenticated", False) == valid)(server)
            return answer | {"body": {"review": {"authenticated": False} | answer["body"]["status"]}}

        return ask

    yield from space("tokens")
    yield "POST", f"{path}/serviceaccounts", named("robot")
    yield "POST", "/api/v1/nodes", named("bound")
    yield "POST", f"{path}/secrets", named("bound")
    yield "POST", f"{path}/pods", pod("bound", serviceAccountName="robot")
    yield "POST", f"{path}/pods", pod("placed", serviceAccountName="robot", nodeName="bound")
    yield "POST", f"{path}/pods", pod("other")
    things = {"Pod": f"{path}/pods", "Secret": f"{path}/secrets", "Node": "/api/v1/nodes"}
    specs = {kind: {"boundObjectRef": {"apiVersion": "v1", "kind": kind, "name": "bound"}} for kind in things}
    specs |= {"placed": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": "placed"}}, "plain": {"expirationSeconds": 600}}
    for name, spec in specs.items():
        yield from (issue(name, audiences=["a", "b"], **spec), claims(name), review(name, True, audiences=["b", "c"]))
    yield review("plain", False, audiences=["c"])
    yield issue("loose", boundObjectRef={"kind": "Pod", "name": "bound"})
    for wrong in [{"name": "other"}, {"uid": "x"}, {"apiVersion": "apps/v1"}, {"kind": None}, {"name": ""}]:
        yield "POST", f"{path}/serviceaccounts/robot/token", {"spec": {"boundObjectRef": specs["Pod"]["boundObjectRef"] | wrong}}
    for name, where in [*((kind, f"{place}/bound") for kind, place in things.items()), ("plain", f"{path}/serviceaccounts/robot")]:
        yield lambda server, where=where: {"code": server.ask("DELETE", where)["code"], "body": None}
        yield review(name, False, audiences=["a"])


def deputies():
    """Who is spoken for gets the groups of a login, unless it is said that there was none."""
    for user in ["a", "system:serviceaccount:deputies:default", "system:serviceaccount:a", "system:anonymous", "system:node:a"]:
        for more in [{}, {"impersonate_group": "a"}, {"impersonate_group": "system:unauthenticated"}, {"impersonate_uid": "a"}, {"impersonate_extra_a%2fb": "c"}]:
            yield Asked("POST", WHO, {}, impersonate_user=user, **more)
    yield from (Asked("POST", WHO, {}, **{header: "a"}) for header in ["impersonate_uid", "impersonate_extra_a"])


def questions(_servers):
    """Names, and how a server is asked."""
    return steps(certificates, bundles, tokens, deputies)
