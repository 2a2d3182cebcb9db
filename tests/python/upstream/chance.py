"""Several managers write one object by chance: they apply, force, patch and replace parts of it, and of its status. The seeds are fixed."""

import copy
import itertools
import random

from courses import answers
from differences import differences
from verbs import APPLY, DEFINITIONS, JSON_PATCH, MERGE, NUMBER, STRATEGIC, TEXT, named

SPACE = "namespaces/chance"
# More of them find more, and take longer.
SEEDS, STEPS = 12, 25


class Any(list):
    """One of these. In a structure, a field whose name ends with `!` is always there; other fields and the items of lists are there by chance."""


def some(model, dice):
    """A value of a model."""
    if isinstance(model, Any):
        return some(dice.choice(model), dice)
    if isinstance(model, list):
        return [some(item, dice) for item in dice.sample(model, dice.randint(1, len(model)))]
    if isinstance(model, dict):
        return {key.rstrip("!"): some(part, dice) for key, part in model.items() if key.endswith("!") or dice.random() < 0.5}
    return model


WORD, SMALL, FLAG = Any(["a", "b"]), Any([1, 2]), Any([True, False])
WORDS = {"a": WORD, "b": WORD}
OWNERS = [{"apiVersion!": "none.example/v1", "kind!": "None", "name!": name, "uid!": name, "blockOwnerDeletion": FLAG} for name in "ab"]
METADATA = {"labels": WORDS, "annotations": WORDS, "finalizers": ["a/a", "a/b", "a/c"], "ownerReferences": OWNERS}
SELECTOR = {"matchLabels": WORDS, "matchExpressions": [{"key!": "c", "operator!": Any(["Exists", "DoesNotExist"])}]}
CONDITIONS = [{"type!": name, "status!": Any(["True", "False"]), "reason!": "R", "message!": WORD, "lastTransitionTime!": "2020-01-01T00:00:00Z"} for name in "AB"]
BALANCER = {"ingress": [{"hostname!": "a.b"}, {"hostname!": "b.c"}]}
CONTAINER = {
    "image!": Any(["a", "b:1"]),
    "args": ["a", "b"],
    "env": [{"name!": name, "value": WORD} for name in "ABC"],
    "ports": [{"containerPort!": 80, "name": "web"}, {"containerPort!": 80, "protocol!": "UDP"}, {"containerPort!": 81, "protocol": "TCP"}],
    "resources": {"requests": {"cpu": Any(["100m", "0.1"]), "memory": "1Mi"}, "limits": {"cpu": SMALL}},
    "readinessProbe": {"tcpSocket!": {"port!": Any([80, "web"])}, "periodSeconds": SMALL},
    "securityContext": {"runAsUser": SMALL, "capabilities": {"add": ["A", "B"]}},
}
POD = {
    "containers!": [{"name!": name} | CONTAINER for name in "ab"],
    "volumes": [Any([{"name!": name, "emptyDir": {}}, {"name!": name, "configMap!": {"name!": WORD, "optional": FLAG}}]) for name in "ab"],
    "nodeSelector": WORDS,
    "tolerations": [{"key!": name, "operator!": "Exists"} for name in "ab"],
    "serviceAccountName": WORD,
    "hostNetwork": False,
    "imagePullSecrets": [{"name!": name} for name in "ab"],
}
PORTS = [{"name!": "a", "port!": 80, "targetPort": Any([81, "web"])}, {"name!": "b", "port!": 80, "protocol!": "UDP"}, {"name!": "c", "port!": 82, "appProtocol": WORD}]
HOOK = {"clientConfig!": {"url!": "https://a.b", "caBundle": "YQ=="}, "sideEffects!": "None", "admissionReviewVersions!": ["v1"], "objectSelector": SELECTOR}
THING = {"a": WORD, "n": SMALL, "map": WORDS, "whole": WORDS, "set": ["a", "b", "c"], "list": ["a", "b"], "keyed": [{"k!": key, "v": WORD} for key in "abc"]}
THING |= {"any": {"a": Any([1, {"b": WORD}, ["a"]]), "b": WORDS}}
# Kinds that no controller writes to: the path, what an object may say, and its status.
KINDS = {
    "v1 ConfigMap": (f"/api/v1/{SPACE}/configmaps", {"data": WORDS}, None),
    "v1 Secret": (f"/api/v1/{SPACE}/secrets", {"data": {"a": Any(["YQ==", "Yg=="])}, "stringData": WORDS}, None),
    "v1 PodTemplate": (f"/api/v1/{SPACE}/podtemplates", {"template!": {"metadata": {"labels": WORDS}, "spec!": POD}}, None),
    "v1 Service": (
        f"/api/v1/{SPACE}/services",
        {"spec!": {"ports!": PORTS, "selector": WORDS, "type": Any(["ClusterIP", "LoadBalancer"]), "sessionAffinity": Any(["None", "ClientIP"])}},
        {"conditions": CONDITIONS, "loadBalancer": BALANCER},
    ),
    "networking.k8s.io/v1 Ingress": (
        f"/apis/networking.k8s.io/v1/{SPACE}/ingresses",
        {"spec!": {"defaultBackend!": {"service!": {"name!": WORD, "port!": {"number!": SMALL}}}, "ingressClassName": WORD, "rules": [{"host!": "a.b"}]}},
        {"loadBalancer": BALANCER},
    ),
    "policy/v1 PodDisruptionBudget": (
        f"/apis/policy/v1/{SPACE}/poddisruptionbudgets",
        {"spec": {"selector": SELECTOR, "minAvailable": Any([1, "50%"])}},
        {"conditions": CONDITIONS, "currentHealthy": Any([0, 1]), "disruptedPods": {"a": "2020-01-01T00:00:00Z"}},
    ),
    "batch/v1 CronJob": (
        f"/apis/batch/v1/{SPACE}/cronjobs",
        {"spec!": {"schedule!": "@daily", "suspend": FLAG, "jobTemplate!": {"spec!": {"template!": {"spec!": POD | {"restartPolicy!": "Never"}}}}}},
        {"active": [{"name!": name} for name in "ab"], "lastScheduleTime": "2020-01-01T00:00:00Z"},
    ),
    "v1 ServiceAccount": (f"/api/v1/{SPACE}/serviceaccounts", {"secrets": [{"name!": name} for name in "ab"], "automountServiceAccountToken": FLAG}, None),
    "admissionregistration.k8s.io/v1 MutatingWebhookConfiguration": (
        "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations",
        {"webhooks": [{"name!": f"{name}.example.org"} | HOOK for name in "ab"]},
        None,
    ),
    "example.org/v1 Toy": (f"/apis/example.org/v1/{SPACE}/toys", {"spec": THING}, THING),
}


def toys():
    """A custom kind with every way to merge."""
    def of(kind, **more):
        return {"type": kind} | {key if key in ("items", "properties", "required") else f"x-kubernetes-{key.replace('_', '-')}": part for key, part in more.items()}

    words = {"type": "object", "additionalProperties": TEXT}
    keyed = of("array", items=of("object", properties={"k": TEXT, "v": TEXT | {"default": "a"}}, required=["k"]), list_type="map", list_map_keys=["k"])
    fields = {"a": TEXT, "n": NUMBER | {"default": 1}, "map": words, "whole": words | of("object", map_type="atomic"), "keyed": keyed}
    fields |= {"set": of("array", items=TEXT, list_type="set"), "list": of("array", items=TEXT), "any": of("object", preserve_unknown_fields=True)}
    schema = of("object", properties={part: of("object", properties=fields) for part in ("spec", "status")})
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}, "subresources": {"status": {}}}
    return named("toys.example.org", spec={"group": "example.org", "scope": "Namespaced", "names": {"plural": "toys", "kind": "Toy"}, "versions": [version]})


def without_one(value, dice):
    """A patch that also takes something away."""
    at = value = copy.deepcopy(value)
    while keys := [key for key in at if key not in ("apiVersion", "kind", "name")]:
        key = dice.choice(keys)
        if not isinstance(at[key], dict) or (at is not value and dice.random() < 0.3):
            at[key] = None
            break
        at = at[key]
    return value


def steps(kind, name, dice):
    """The writes of one object."""
    path, model, status = KINDS[kind]
    bare = dict(zip(("apiVersion", "kind"), kind.split())) | {"metadata": {"name": name}}
    is_custom = "Toy" in kind
    for number in range(STEPS):
        part = "/status" if status and number > 0 and dice.random() < 0.3 else ""
        # Upstream lets who writes the status of a custom kind own metadata that stay as they are.
        metadata = {"name!": name} | ({} if part and is_custom else METADATA)
        body = bare | some({"metadata!": metadata} | model | ({"status!" if part else "status": status} if status else {}), dice)
        one = f"{path}/{name}{part}?fieldManager={dice.choice(['one', 'two', 'zed'])}"
        ways = [(one, body, APPLY), (f"{one}&force=true", body, APPLY), (f"{one}&force=true", body, APPLY)]
        if number > 0:
            ways += [(one, bare, APPLY), (one, [{"op": "add", "path": f"/{key}", "value": body[key]} for key in body if key != "metadata"], JSON_PATCH)]
            ways += [(one, without_one(body, dice), media) for media in (MERGE, MERGE if is_custom else STRATEGIC)]
        yield dice.choice(ways)


def untimed(answer):
    """Who has written when decides the order of owners, and of conflicts; and upstream may warn of what it made of an older state that it had cached."""
    body, answer["warnings"] = answer["body"], set()
    if answer["code"] == 409:
        answer["body"] = {"message": {f"{cause['field']}: {cause['message']}" for cause in body["details"]["causes"]}}
    elif answer["code"] < 400:
        body["metadata"]["managedFields"] = {f"{one['manager']}/{one['operation']}/{one.get('subresource', '')}": one for one in body["metadata"].get("managedFields", [])}
    return answer


def questions(servers):
    """Names, and how a server is asked. A course ends where the servers have parted: all after that would differ."""
    for server in servers:
        server.send("POST", "/api/v1/namespaces", named("chance"))
        server.send("POST", DEFINITIONS, toys())
        answers(KINDS["example.org/v1 Toy"][0])(server)
    for kind, seed in itertools.product(KINDS, range(SEEDS)):
        for number, (path, body, media) in enumerate(steps(kind, f"chance-{seed}", random.Random(f"{kind} {seed}"))):
            told = {server: untimed(server.ask("PATCH", path, body, media)) for server in servers}
            yield f"chance {kind} {seed}.{number} {path.split(f'chance-{seed}')[-1]} {media}", told.get
            if differences(*told.values()):
                break
