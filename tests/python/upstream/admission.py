"""Who may write what: the Pod Security Standards, limit ranges, quotas, accounts, nodes and roles."""

import itertools

from courses import Asked, steps, tells
from verbs import JSON_PATCH, MERGE, STRATEGIC, named

SECURITY = "pod-security.kubernetes.io/"
SPACES, RBAC = "/api/v1/namespaces", "/apis/rbac.authorization.k8s.io/v1"
DRY = "?dryRun=All"


def container(name="a", **fields):
    """One with an image."""
    return {"name": name, "image": "i"} | fields


def pod(name="new", metadata=None, **spec):
    """One that no scheduler looks at."""
    return {"metadata": {"name": name} | (metadata or {}), "spec": {"containers": [container()], "schedulerName": "none"} | spec}


def tried(space, body, resource="pods", **headers):
    """A creation of which nothing stays."""
    return Asked("POST", f"{SPACES}/{space}/{resource}{DRY}", body, **headers)


def labelled(**labels):
    """Metadata with labels of PodSecurity."""
    return {"labels": {SECURITY + key.replace("_", "-"): value for key, value in labels.items()}}


def prepared(*request):
    """What a controller does, or has a hand in, on the server that has any: the answers are not compared."""
    def ask(server):
        assert (code := server.ask(*request)["code"]) < 300 or code == 409, f"{request}: {code}"
        return {"code": 200, "body": None}

    return ask


def space(name, **labels):
    """A namespace in which pods can be made."""
    yield "POST", SPACES, {"metadata": {"name": name} | labelled(**labels)}
    yield prepared("POST", f"{SPACES}/{name}/serviceaccounts", {"metadata": {"name": "default"}})


def breaches():
    """Pods that break each rule in each way."""
    def each(**context):
        both = [container(name, securityContext=context) for name in "ab"]
        return pod(containers=both[:1]), pod(containers=both[:1], initContainers=both[1:])

    hardened = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}, "runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}}
    yield from each(**hardened)
    yield from (pod(), pod(os={"name": "windows"}), pod(hostNetwork=True, hostPID=True, hostIPC=True))
    for context in [{"privileged": True}, {"capabilities": {"add": ["SYS_ADMIN", "CHOWN", "NET_BIND_SERVICE", "NET_RAW"]}}, {"allowPrivilegeEscalation": True}]:
        yield from each(**context)
    shared = [{"seLinuxOptions": options} for options in [{"type": "spc_t"}, {"type": "container_engine_t", "level": "s0"}, {"user": "u", "role": "r", "type": "t"}]]
    shared += [{kind: {"type": "Unconfined"}} for kind in ["seccompProfile", "appArmorProfile"]]
    for context in shared + [{"runAsUser": 0}, {"runAsNonRoot": False}, {"runAsNonRoot": True}, {"seccompProfile": {"type": "Localhost", "localhostProfile": "a"}}]:
        yield from (*each(**context), pod(securityContext=context), pod(securityContext=context, containers=[container(securityContext=context)]))
    yield pod(hostNetwork=True, securityContext={"windowsOptions": {"hostProcess": True}})
    for names in [["kernel.msgmax", "net.core.somaxconn"], ["net.ipv4.ip_local_reserved_ports"], ["net.ipv4.tcp_keepalive_time", "net.ipv4.tcp_rmem"], ["net.ipv4.tcp_syncookies"]]:
        yield pod(securityContext={"sysctls": [{"name": name, "value": "1"} for name in names]})
    volumes = [{"name": "a", "hostPath": {"path": "/"}}, {"name": "b", "nfs": {"server": "a", "path": "/"}}, {"name": "c", "image": {"reference": "i"}}]
    yield from (pod(volumes=some) for some in [volumes[:1], volumes[1:2], volumes])
    yield pod(containers=[container(name, ports=[{"containerPort": 1, "hostPort": port}]) for name, port in [("a", 100), ("b", 99)]])
    yield pod(containers=[container(livenessProbe={"tcpSocket": {"host": "a", "port": 1}}, lifecycle={"preStop": {"httpGet": {"host": "b", "port": 1}}})])
    for note in ["container.apparmor.security.beta.kubernetes.io/a", "seccomp.security.alpha.kubernetes.io/pod", "container.seccomp.security.alpha.kubernetes.io/a"]:
        yield pod(metadata={"annotations": {note: "unconfined"}})


def standards():
    """Every level, before and from each release that changed it."""
    for level, minor in itertools.product(["baseline", "restricted"], [7, 8, 18, 19, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33, 34]):
        name = f"{level}-{minor}"
        yield from space(name, enforce=level, enforce_version=f"v1.{minor}")
        yield from (tried(name, body) for body in breaches())


def modes():
    """What is refused and what is only warned of, when it is made and when it changes."""
    privileged = pod(containers=[container(securityContext={"privileged": True})])
    template = {"metadata": {"labels": {"a": "b"}}, "spec": privileged["spec"]}
    policies = [{"enforce": "baseline"}, {"warn": "baseline"}, {"audit": "restricted"}, {"enforce": "baseline", "warn": "restricted"}, {"enforce": "baseline", "warn": "privileged"}]
    policies += [{"enforce": "restricted", "enforce_version": "v1.21"}, {"enforce": "restricted", "warn_version": "v1.21"}, {"enforce": "baseline", "enforce_version": "v1.99"}]
    for number, policy in enumerate(policies):
        name = f"modes-{number}"
        yield from space(name, **policy)
        yield from (tried(name, pod()), tried(name, privileged), tried(name, named("a", template=template), "podtemplates"))
        yield "POST", f"{SPACES}/{name}/podtemplates", named("b", template=template)
        yield "PATCH", f"{SPACES}/{name}/podtemplates/b", {"metadata": {"labels": {"c": "d"}}}, MERGE
    for labels in [{"enforce": "x"}, {"warn_version": "1.2"}, {"audit_version": "v1.02"}, {"enforce_version": "v2.0"}, {"audit": ""}, {"other": "x"}]:
        yield "POST", SPACES + DRY, {"metadata": {"name": "new"} | labelled(**labels)}

    path = f"{SPACES}/tightened"
    yield from space("tightened")
    yield "PATCH", path + DRY, {"metadata": labelled(enforce="restricted")}, MERGE
    for name, spec in [("a", privileged["spec"]), ("b", privileged["spec"]), ("c", {"hostPID": True}), ("d", {}), ("e", {}), ("f", {})]:
        yield "POST", f"{path}/pods", pod(name, **spec)
    yield tells("2 other pods", "PATCH", path + DRY, {"metadata": labelled(enforce="restricted")}, MERGE)
    for labels in [{"enforce": "restricted", "enforce_version": "v1.7"}, {"warn": "restricted"}, {"enforce": "privileged"}]:
        yield "PATCH", path + DRY, {"metadata": labelled(**labels)}, MERGE
    yield "PATCH", path, {"metadata": labelled(enforce="baseline")}, MERGE
    yield tells("violates", "POST", f"{path}/pods{DRY}", privileged)
    for labels in [{"warn": "restricted"}, {"enforce_version": "v1.30"}]:
        yield "PATCH", path + DRY, {"metadata": labelled(**labels)}, MERGE
    for change in [{"metadata": {"labels": {"a": "b"}}}, {"spec": {"activeDeadlineSeconds": 5}}, {"spec": {"containers": [container(image="other")]}}]:
        yield "PATCH", f"{path}/pods/a{DRY}", change, STRATEGIC
    yield "PATCH", f"{path}/pods/a{DRY}", [{"op": "add", "path": "/spec/tolerations/-", "value": {"operator": "Exists"}}], JSON_PATCH
    for context in [{}, {"privileged": True}]:
        yield "PATCH", f"{path}/pods/d/ephemeralcontainers{DRY}", {"spec": {"ephemeralContainers": [container("b", securityContext=context)]}}, STRATEGIC


def claim(size="1Gi", name="new", **spec):
    """A PersistentVolumeClaim."""
    return {"metadata": {"name": name}, "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}} | spec}


def demands():
    """Pods that ask for more or less, in all places where one can."""
    for resources in [{}, *({part: {"cpu": cpu}} for part in ["requests", "limits"] for cpu in ["50m", "1", "3"]), {"requests": {"cpu": "200m"}, "limits": {"cpu": "2"}}]:
        asking = [container(name, resources=resources) for name in "ab"]
        yield from (pod(containers=asking[:1]), pod(containers=asking), pod(initContainers=asking[1:]))
        yield pod(containers=asking[:1], initContainers=[asking[1] | {"restartPolicy": "Always"}])
        yield pod(resources=resources)


def ranges():
    """LimitRanges of containers, pods and claims."""
    items = [
        [{"type": "Container", "min": {"cpu": "100m"}, "max": {"cpu": "2"}, "default": {"cpu": "1", "memory": "1Gi"}, "defaultRequest": {"cpu": "500m"}}],
        [{"type": "Container", "maxLimitRequestRatio": {"cpu": "2"}}],
        [{"type": "Pod", "min": {"cpu": "100m"}, "max": {"cpu": "1500m"}, "maxLimitRequestRatio": {"cpu": "3"}}],
        [{"type": "PersistentVolumeClaim", "min": {"storage": "1Gi"}, "max": {"storage": "2Gi"}}, {"type": "Container", "min": {"cpu": "2"}}],
    ]
    for number, limits in enumerate(items):
        name = f"ranges-{number}"
        yield from space(name)
        yield "POST", f"{SPACES}/{name}/limitranges", named("a", spec={"limits": limits})
        yield tells("orbidden", "POST", f"{SPACES}/{name}/pods{DRY}", pod(containers=[container(resources={"requests": {"cpu": "1m"}})]))
        yield from (tried(name, body) for body in demands())
        yield from (tried(name, claim(size), "persistentvolumeclaims") for size in ["1Mi", "1Gi", "3Gi"])


def quotas():
    """What new objects count for, in which scopes."""
    def service(**spec):
        return named("new", spec={"ports": [{"name": "a", "port": 1}, {"name": "b", "port": 2}]} | spec)

    def ranked(operator, *values):
        return {"scopeSelector": {"matchExpressions": [{"scopeName": "PriorityClass", "operator": operator, "values": values}]}}

    near = {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "a", "namespaces": ["other"]}]}}
    devices = {"limits": {"a.example/b": "2", "hugepages-2Mi": "4Mi", "ephemeral-storage": "2Gi", "memory": "1Gi"}}
    sorts = [pod(), pod(activeDeadlineSeconds=5), pod(priorityClassName="system-cluster-critical"), pod(affinity=near), pod(containers=[container(resources=devices)])]
    others = [("services", service(**spec)) for spec in [{}, {"type": "NodePort"}, {"type": "LoadBalancer"}, {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": False}]]
    others += [("persistentvolumeclaims", body) for body in [claim(), claim("3Gi"), claim(storageClassName="gold")]] + [("secrets", named("new")), ("podtemplates", named("new", template=pod()))]
    scopes = [{"scopes": [scope]} for scope in ["Terminating", "NotTerminating", "BestEffort", "NotBestEffort", "CrossNamespacePodAffinity"]]
    cases = [({"pods": "0"}, scope, sorts) for scope in scopes + [ranked("In", "system-cluster-critical"), ranked("NotIn", "system-cluster-critical"), ranked("Exists"), ranked("DoesNotExist")]]
    cases += [({"cpu": "1500m", "limits.cpu": "3"}, {}, demands()), ({"requests.memory": "1Mi", "limits.memory": "1Mi", "count/pods": "0"}, {}, sorts)]
    cases += [({"requests.a.example/b": "1", "hugepages-2Mi": "2Mi", "requests.ephemeral-storage": "1Gi", "limits.ephemeral-storage": "1Gi"}, {}, sorts)]
    gold = "gold.storageclass.storage.k8s.io/"
    cases += [({"services.nodeports": "1", "services.loadbalancers": "0", "requests.storage": "2Gi", f"{gold}persistentvolumeclaims": "0", f"{gold}requests.storage": "0"}, {}, others)]
    cases += [(dict.fromkeys(["services", "count/services", "persistentvolumeclaims", "secrets", "count/podtemplates"], "0"), {}, others)]
    for number, (hard, scope, bodies) in enumerate(cases):
        name, path = f"quotas-{number}", f"{SPACES}/quotas-{number}/resourcequotas"
        yield from space(name)
        # Quotas are learnt of in order: the second one tells when.
        for quota, most, spec in [("a", hard, scope), ("last", {"replicationcontrollers": "0"}, {})]:
            yield "POST", path, named(quota, spec={"hard": most} | spec)
            yield prepared("PATCH", f"{path}/{quota}/status", {"status": {"hard": most, "used": dict.fromkeys(most, "0")}}, MERGE)
        yield tells("exceeded", "POST", f"{SPACES}/{name}/replicationcontrollers{DRY}", named("new", spec={"template": pod(metadata={"labels": {"a": "b"}})}))
        yield from (tried(name, *reversed(body)) if isinstance(body, tuple) else tried(name, body) for body in bodies)


def accounts():
    """What a pod gets from its account, and what that keeps from it."""
    path = f"{SPACES}/accounts/serviceaccounts"
    yield from space("accounts")
    yield "POST", path, named("quiet", automountServiceAccountToken=False, imagePullSecrets=[{"name": "a"}])
    strict = {"name": "strict", "annotations": {"kubernetes.io/enforce-mountable-secrets": "true"}}
    yield "POST", path, {"metadata": strict, "secrets": [{"name": "a"}], "imagePullSecrets": [{"name": "a"}]}
    mounted = container(volumeMounts=[{"name": "v", "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"}])
    specs = [{}, {"automountServiceAccountToken": True}, {"automountServiceAccountToken": False}, {"containers": [mounted], "volumes": [{"name": "v"}]}]
    for secret in "ab":
        variable, all_of = {"name": "V", "valueFrom": {"secretKeyRef": {"name": secret, "key": "k"}}}, {"secretRef": {"name": secret}}
        specs += [{"imagePullSecrets": [{"name": secret}]}, {"volumes": [{"name": "v", "secret": {"secretName": secret}}]}]
        specs += [{where: [container("b", **uses)]} for where in ["containers", "initContainers"] for uses in [{"env": [variable]}, {"envFrom": [all_of]}]]
    for account, spec in itertools.product(["quiet", "strict"], specs):
        yield tried("accounts", pod(serviceAccountName=account, **spec))
    token = {"volumes": [{"name": "v", "projected": {"sources": [{"serviceAccountToken": {"path": "a"}}]}}]}
    for spec in [{}, {"serviceAccountName": "quiet"}, token, *specs[4:10]]:
        yield tried("accounts", pod(metadata={"annotations": {"kubernetes.io/config.mirror": "a"}}, nodeName="n", **spec))


def nodes():
    """A kubelet keeps to its own."""
    def own(*request, until=None):
        return Asked(*request, until=until, impersonate_user="system:node:mine", impersonate_group="system:nodes")

    path, all_nodes = f"{SPACES}/nodes", "/api/v1/nodes"
    yield from space("nodes")
    labels = ["a", "kubernetes.io/os", "node-role.kubernetes.io/a", "node-restriction.kubernetes.io/a", "a.node.kubernetes.io/b", "a.k8s.io/b"]
    yield from (own("POST", all_nodes + DRY, {"metadata": {"name": "mine", "labels": {label: "a"}}}) for label in labels)
    yield own("POST", all_nodes + DRY, named("other"))
    # Who knows of the last pod knows of both.
    for name in ["other", "mine"]:
        yield "POST", all_nodes, named(name)
        for resource in ["secrets", "configmaps"]:
            yield "POST", f"{path}/{resource}", named(name)
        volumes = [{"name": "a", "secret": {"secretName": name}}, {"name": "b", "configMap": {"name": name}}]
        yield "POST", f"{path}/pods", pod(name, nodeName=name, volumes=volumes)
    yield own("GET", f"{path}/secrets/mine", until=lambda answer: answer["code"] == 200)
    for name in ["mine", "other"]:
        yield from (own("GET", f"{path}/{resource}/{name}") for resource in ["secrets", "configmaps", "pods"])
        yield own("GET", f"{path}/secrets?fieldSelector=metadata.name={name}&labelSelector=none")
        yield own("GET", f"{path}/pods?fieldSelector=spec.nodeName={name}&labelSelector=none")
        yield own("DELETE", f"{path}/pods/{name}{DRY}")
        yield own("POST", f"{path}/pods/{name}/eviction{DRY}", {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}})
        for change in [{"status": {"message": "a"}}, {"metadata": {"labels": {"a": "b"}}}]:
            yield from (own("PATCH", f"{path}/pods/{name}{part}{DRY}", change, MERGE) for part in ["", "/status"])
        for where in ["kube-node-lease", "nodes"]:
            yield own("POST", f"/apis/coordination.k8s.io/v1/namespaces/{where}/leases{DRY}", named(name))
        yield own("POST", f"/apis/storage.k8s.io/v1/csinodes{DRY}", named(name, spec={"drivers": [{"name": "a", "nodeID": "a"}]}))
        yield own("POST", f"{path}/serviceaccounts/default/token", {"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": name}}})
        yield own("DELETE", f"{all_nodes}/{name}{DRY}")
        for metadata in [{}, {"annotations": {"kubernetes.io/config.mirror": "a"}}]:
            yield own("POST", f"{path}/pods{DRY}", pod(metadata=metadata, nodeName=name))
    for change in [{"spec": {"taints": [{"key": "a", "effect": "NoSchedule"}]}}, *({"metadata": {"labels": {label: "a"}}} for label in labels[2:4])]:
        yield from (own("PATCH", f"{all_nodes}/{name}{DRY}", change, MERGE) for name in ["mine", "other"])
    yield from (own("GET", where) for where in [f"{path}/secrets", f"{path}/pods", all_nodes, f"{all_nodes}/other", "/api/v1/secrets", f"{path}/serviceaccounts/other"])
    yield own("POST", f"{path}/serviceaccounts/default/token", {"spec": {}})
    yield own("POST", f"{path}/secrets{DRY}", named("new"))


def roles():
    """Nobody gives what they have not, unless they may."""
    def rule(verbs, resources, group="", **more):
        return {"verbs": verbs.split(), "apiGroups": [group], "resources": resources.split()} | more

    def binding(name, role, kind="Role", user="other"):
        return named(name, roleRef={"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": role}, subjects=[{"kind": "User", "name": user}])

    path, group = f"{RBAC}/namespaces/roles", "rbac.authorization.k8s.io"
    yield from space("roles")
    held = [rule("get list", "pods */scale"), rule("get", "secrets", resourceNames=["a"]), rule("create patch", "roles rolebindings", group)]
    held += [rule("bind", "roles", group, resourceNames=["given"]), rule("escalate", "roles", group, resourceNames=["free"])]
    for name in ["given", "free", "kept"]:
        yield "POST", f"{path}/roles", named(name, rules=[rule("delete", "pods")])
    yield "POST", f"{path}/roles", named("held", rules=held)
    yield "POST", f"{path}/rolebindings", binding("held", "held", user="giver")
    yield Asked("GET", f"{SPACES}/roles/pods", until=lambda answer: answer["code"] == 200, impersonate_user="giver")
    wishes = [rule("get", "pods"), rule("get delete watch", "pods services"), rule("*", "pods"), rule("get", "*"), rule("get", "pods", "*"), rule("get", "pods/log")]
    wishes += [rule("get", "replicationcontrollers/scale"), rule("get", "secrets"), *(rule("get", "secrets", resourceNames=names) for names in [["a"], ["a", "b"]])]
    for wish in wishes:
        yield Asked("POST", f"{path}/roles{DRY}", named("new", rules=[wish]), impersonate_user="giver")
    for name in ["free", "kept"]:
        for change in [{"rules": [rule("*", "*")]}, {"metadata": {"labels": {"a": "b"}}}, {"metadata": {"finalizers": ["a/a"]}}]:
            yield Asked("PATCH", f"{path}/roles/{name}{DRY}", change, MERGE, impersonate_user="giver")
    for role in [("held",), ("given",), ("kept",), ("none",), ("cluster-admin", "ClusterRole"), ("none", "ClusterRole")]:
        yield Asked("POST", f"{path}/rolebindings{DRY}", binding("new", *role), impersonate_user="giver")
    yield "POST", f"{path}/rolebindings", binding("lost", "none", user="lost")
    yield Asked("GET", f"{SPACES}/roles/pods", until=lambda answer: "not found" in str(answer), impersonate_user="lost")


def questions(_servers):
    """Names, and how a server is asked."""
    yield from steps(standards, modes, ranges, quotas, accounts, nodes, roles)
