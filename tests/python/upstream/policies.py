"""Admission policies: errors when they are written, and their decisions, messages, warnings and mutations.

Each case has a policy and a binding of its name, which apply only to objects with the label `case=NAME`.
"""

import json
import time
from collections.abc import Callable, Iterator
from typing import Any

from server import Server, plain

Json = dict[str, Any]
Question = tuple[str, Callable[[Server], Json]]

GROUP = "/apis/admissionregistration.k8s.io/v1"
NAMESPACE = "policies"
MAPS = f"/api/v1/namespaces/{NAMESPACE}/configmaps"
DEPLOYMENTS = f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments"
AUTOSCALERS = f"/apis/autoscaling/v2/namespaces/{NAMESPACE}/horizontalpodautoscalers"
WIDGETS = f"/apis/policies.example.com/v1/namespaces/{NAMESPACE}/widgets"
ROLES = "/apis/rbac.authorization.k8s.io/v1/clusterroles"
RBAC_BINDINGS = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings"
EVERYTHING = {"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*"]}
MAP_KIND = {"paramKind": {"apiVersion": "v1", "kind": "ConfigMap"}}
# The first costs less than the 1,000,000 that one expression may, and the second more.
COSTLY = "lists.range(250).all(a, lists.range(250).all(b, a + b >= 0))"
TOO_COSTLY = "lists.range(900).all(a, lists.range(900).all(b, a + b >= 0))"
TIMEOUT_SECONDS = 60


def checks(*expressions: str, **fields: Any) -> Json:
    """The part of a spec with these validations, each with `fields`."""
    return {"validations": [{"expression": expression} | fields for expression in expressions]}


def shows(expression: str) -> Json:
    """A validation that fails with the value of `expression` as its message."""
    return checks("false", messageExpression=expression)


def conditions(*expressions: str) -> Json:
    """The part of a spec with these match conditions."""
    return {"matchConditions": [{"name": f"c{index}", "expression": one} for index, one in enumerate(expressions)]}


def variables(**expressions: str) -> Json:
    """The part of a spec with these variables."""
    return {"variables": [{"name": name, "expression": expression} for name, expression in expressions.items()]}


def annotation(expression: str) -> Json:
    """The part of a spec with one audit annotation."""
    return {"auditAnnotations": [{"key": "k", "valueExpression": expression}]}


def applies(*expressions: str) -> Json:
    """The part of a spec with these apply configurations."""
    return {"mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": one}} for one in expressions]}


def patches(*expressions: str) -> Json:
    """The part of a spec with these JSON patches."""
    return {"mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": one}} for one in expressions]}


def params(action: str = "Deny", **reference: Any) -> Json:
    """The part of a binding's spec that names its params."""
    return {"paramRef": reference | {"parameterNotFoundAction": action}}


def only(group: str, version: str, resource: str, **fields: Any) -> Json:
    """A list of one rule."""
    return {"resourceRules": [EVERYTHING | {"apiGroups": [group], "apiVersions": [version], "resources": [resource]} | fields]}


def policy(name: str, spec: Json) -> tuple[str, Json]:
    """The collection and the body of a policy, which is mutating if it has mutations."""
    constraints = {"resourceRules": [EVERYTHING], "objectSelector": {"matchLabels": {"case": name}}} | spec.get("matchConstraints", {})
    phase, defaults = ("mutating", {"reinvocationPolicy": "Never"}) if "mutations" in spec else ("validating", {})
    return f"{GROUP}/{phase}admissionpolicies", {"metadata": {"name": name}, "spec": defaults | spec | {"matchConstraints": constraints}}


def binding(name: str, policy_spec: Json, spec: Json) -> tuple[str, Json]:
    """The collection and the body of a binding of that policy."""
    phase, defaults = ("mutating", {}) if "mutations" in policy_spec else ("validating", {"validationActions": ["Deny"]})
    return f"{GROUP}/{phase}admissionpolicybindings", {"metadata": {"name": name}, "spec": {"policyName": name} | defaults | spec}


IGNORE = {"failurePolicy": "Ignore"}
WARN = {"validationActions": ["Warn"]}
ADD_ARGUMENT = "[JSONPatch{op: 'add', path: '/spec/template/spec/containers/0/args/-', value: 'more'}]"
POD_SPEC = "Object{{spec: Object.spec{{template: Object.spec.template{{spec: Object.spec.template.spec{{{}}}}}}}}}"

WRITTEN: dict[str, Json] = {
    "syntax": checks("object.a >"),
    "undeclared": checks("nothing == 1"),
    "not-bool": checks("'text'"),
    "dyn": checks("object.enabled"),
    "no-params": checks("params.a == 1"),
    "no-variables": checks("variables.a == 1"),
    "request-field": checks("request.uid == ''"),
    "request-type": checks("request.dryRun == 'yes'"),
    "namespace-field": checks("namespaceObject.metadata.uid == ''"),
    "regex": checks("'a'.matches('(')"),
    "patch-type-in-validation": checks("Object{} == Object{}"),
    "message-type": shows("1"),
    "message-authorizer": shows("authorizer.path('/').check('get').reason()"),
    "message-blank": checks("true", message=" ", messageExpression=" "),
    "message-lines": checks("true", message="a\nb"),
    "condition": checks("true") | conditions(" 1 + 1 ", "params.a == 1"),
    "condition-variable": checks("true") | variables(a="true") | conditions("variables.a"),
    "variable-order": checks("variables.a == 1") | variables(a="variables.b", b="1"),
    "variable-type": checks("variables.a == 'x'", "variables.b[0] == 1") | variables(a="1", b="['x']"),
    "annotation-type": annotation(" 1 "),
    "annotation-null": annotation("null"),
    "apply-type": applies("{'a': 1}"),
    "apply-nested": applies("Object.spec{replicas: 1}"),
    "patch-empty": patches("[]"),
    "patch-field": patches("[JSONPatch{op: 1}]"),
    "patch-variable": patches(ADD_ARGUMENT) | variables(a="Object{}"),
    "no-reinvocation-policy": patches(ADD_ARGUMENT) | {"reinvocationPolicy": None},
}

# The policy's spec, the binding's spec, and the collection that an object is created in.
DECIDED: dict[str, tuple[Json, Json, str]] = {
    "holds": (checks("object.data.a == '1'", "oldObject == null"), {}, MAPS),
    "default-message": (checks("true", " object.data.a == '2' "), {}, MAPS),
    "message": (checks("false", message=" no ", reason="Forbidden"), {}, MAPS),
    "too-large": (checks("false", reason="RequestEntityTooLarge"), {}, MAPS),
    "message-expression": (shows("' a is ' + object.data.a"), {}, MAPS),
    "message-fails": (checks("false", message="static", messageExpression="'' + object.missing"), {}, MAPS),
    "message-lines": (shows(r"'a\nb'"), {}, MAPS),
    "warn": (checks("false", "1 == 2", "object.missing == 1"), WARN, MAPS),
    "audit": (checks("false"), {"validationActions": ["Audit"]}, MAPS),
    "error": (checks("object.missing == 1"), {}, MAPS),
    "error-ignored": (checks("object.missing == 1") | IGNORE, {}, MAPS),
    "call-limit": (checks(TOO_COSTLY), {}, MAPS),
    "within-budget": (checks(COSTLY, COSTLY), {}, MAPS),
    "over-budget": (checks(*[COSTLY] * 40), {}, MAPS),
    "variable-over-limit": (checks("variables.a") | variables(a=TOO_COSTLY), {}, MAPS),
    "variable-counted-once": (checks(*["variables.a"] * 40) | variables(a=COSTLY), {}, MAPS),
    "variable-unused": (checks("variables.b == 2") | variables(a="object.missing", b="1 + 1"), {}, MAPS),
    "variable-fails": (checks("variables.b == 2") | variables(a="object.missing", b="variables.a"), {}, MAPS),
    "condition-false": (checks("false") | conditions("object.missing == 1", "false"), {}, MAPS),
    "condition-errors": (checks("true") | conditions("object.x == 1", "object.y == 1"), {}, MAPS),
    "condition-namespace": (checks("false") | conditions("namespaceObject.metadata.name != ''"), {}, MAPS),
    "condition-budget": (checks("true") | conditions(*[COSTLY] * 10), {}, MAPS),
    "annotation-error": (annotation("string(object.missing)"), WARN, MAPS),
    "annotation-authorizer": (annotation("authorizer.path('/').check('get').reason()"), {}, MAPS),
    "request": (
        shows(
            "[request.operation, request.name, request.namespace, request.kind.kind, request.resource.resource, request.userInfo.username,"
            " string(request.dryRun), string(request.options.kind), string(has(request.subResource))].join(' ')"
        ),
        {},
        MAPS,
    ),
    "namespace": (shows("namespaceObject.metadata.labels['kubernetes.io/metadata.name'] + namespaceObject.status.phase"), {}, MAPS),
    "no-namespace": (checks("namespaceObject != null"), {}, ROLES),
    "authorizer": (
        checks(
            "authorizer.requestResource.check('delete').allowed()",
            "authorizer.serviceAccount('a', 'b').group('').resource('secrets').check('get').allowed()",
            "authorizer.serviceAccount('a', 'b').path('/version').check('get').allowed()",
        ),
        WARN,
        MAPS,
    ),
    "excluded": (checks("false") | {"matchConstraints": {"excludeResourceRules": [EVERYTHING | {"resourceNames": ["new"]}]}}, {}, MAPS),
    "binding-narrows": (checks("false"), {"matchResources": only("", "v1", "secrets")}, MAPS),
    "binding-namespace": (checks("false"), {"matchResources": {"namespaceSelector": {"matchLabels": {"a": "b"}}}}, MAPS),
    "equivalent": (
        shows("[string(object.apiVersion), request.kind.version, request.requestKind.version, request.resource.version].join(' ')")
        | {"matchConstraints": only("autoscaling", "v1", "horizontalpodautoscalers")},
        {},
        AUTOSCALERS,
    ),
    "exact": (checks("false") | {"matchConstraints": only("autoscaling", "v1", "*") | {"matchPolicy": "Exact"}}, {}, AUTOSCALERS),
    "param-name": (shows("params.kind + ' ' + params.data.limit") | MAP_KIND, params(name="low"), MAPS),
    "param-selector": (shows("'' + params.data.limit") | MAP_KIND, params(selector={"matchLabels": {"param": "yes"}}) | WARN, MAPS),
    "param-missing": (checks("true") | MAP_KIND, params(name="missing") | WARN, MAPS),
    "param-optional": (checks("false") | MAP_KIND, params("Allow", name="missing"), MAPS),
    "param-null": (checks("params != null") | MAP_KIND, {}, MAPS),
    "param-condition": (checks("false") | MAP_KIND | conditions("params.data.limit == '9'"), params(name="low"), MAPS),
    "param-needs-namespace": (checks("true") | MAP_KIND, params(name="low"), ROLES),
    "param-other-namespace": (shows("'' + params.data.limit") | MAP_KIND, params(name="low", namespace=NAMESPACE), ROLES),
    "param-cluster-scoped": (checks("true") | {"paramKind": {"apiVersion": "v1", "kind": "Namespace"}}, params(name="a", namespace="b"), MAPS),
    "param-unknown-kind": (checks("true") | {"paramKind": {"apiVersion": "a.example.com/v1", "kind": "Missing"}}, {}, MAPS),
    "param-custom": (
        checks("params.spec.size == 3") | {"paramKind": {"apiVersion": "policies.example.com/v1", "kind": "Widget"}},
        params(name="param"),
        MAPS,
    ),
    "apply": (applies("Object{spec: Object.spec{replicas: object.spec.replicas + 1}}"), {}, DEPLOYMENTS),
    "apply-in-order": (applies(*["Object{spec: Object.spec{replicas: object.spec.replicas * 2}}"] * 2), {}, DEPLOYMENTS),
    "apply-sidecar": (applies(POD_SPEC.format("containers: [Object.spec.template.spec.containers{name: 's', image: 'j'}]")), {}, DEPLOYMENTS),
    "apply-atomic": (applies(POD_SPEC.format("nodeSelector: {'a': 'b'}")), {}, DEPLOYMENTS),
    "apply-undeclared": (applies("Object{spec: Object.spec{color: 'red'}}"), {}, DEPLOYMENTS),
    "apply-type-name": (applies("Object{spec: Object.status{replicas: 1}}"), {}, DEPLOYMENTS),
    "apply-invalid": (applies("Object{spec: Object.spec{replicas: -1}}"), {}, DEPLOYMENTS),
    "apply-custom": (applies("Object{spec: Object.spec{size: 7}}"), {}, WIDGETS),
    "apply-params": (applies("Object{data: {string(params.metadata.name): 'x'}}") | MAP_KIND, params(selector={"matchLabels": {"param": "yes"}}), MAPS),
    "apply-no-params": (applies("Object{}") | MAP_KIND, params(name="missing"), MAPS),
    "apply-unknown-kind": (applies("Object{}") | {"paramKind": {"apiVersion": "v1", "kind": "Missing"}}, {}, MAPS),
    "apply-errors": (applies("Object{data: object.x}", "Object{data: object.y}"), {}, MAPS),
    "apply-ignored": (applies("Object{data: object.x}", "Object{data: {'b': '2'}}") | IGNORE, {}, MAPS),
    "apply-condition": (applies("Object{data: {'b': '2'}}") | conditions("object.x == 1"), {}, MAPS),
    "apply-variables": (applies("Object{data: {'b': variables.a}}") | variables(a="namespaceObject.metadata.name"), {}, MAPS),
    "patch": (patches(ADD_ARGUMENT), {}, DEPLOYMENTS),
    "patch-reinvoked": (patches(ADD_ARGUMENT) | {"reinvocationPolicy": "IfNeeded"}, {}, DEPLOYMENTS),
    "patch-escaped": (patches("[JSONPatch{op: 'add', path: '/metadata/labels/' + jsonpatch.escapeKey('a.b/c'), value: 'd'}]"), {}, MAPS),
    "patch-test": (patches("[JSONPatch{op: 'remove', path: '/data/a'}, JSONPatch{op: 'test', path: '/kind', value: 'Pod'}]"), {}, MAPS),
    "patch-move": (patches("[JSONPatch{op: 'move', from: '/data/a', path: '/data/b'}]"), {}, MAPS),
    "patch-object": (patches("[JSONPatch{op: 'add', path: '/spec/strategy', value: Object.spec.strategy{type: 'Recreate'}}]"), {}, DEPLOYMENTS),
    "patch-no-parent": (patches("[JSONPatch{op: 'add', path: '/a/b', value: 1}]"), {}, MAPS),
    "patch-no-key": (patches("[JSONPatch{op: 'remove', path: '/data/b'}]"), {}, MAPS),
    "patch-unknown-field": (patches("[JSONPatch{op: 'add', path: '/color', value: 1}]") | IGNORE, {}, MAPS),
    "patch-custom-unknown-field": (patches("[JSONPatch{op: 'add', path: '/spec/color', value: 1}]"), {}, WIDGETS),
    "patch-defaults": (patches("[JSONPatch{op: 'remove', path: '/spec/revisionHistoryLimit'}]"), {}, DEPLOYMENTS),
}

CONTAINER = {"name": "c", "image": "i", "args": ["first"]}
OBJECTS: dict[str, Json] = {
    MAPS: {"data": {"a": "1"}},
    ROLES: {},
    WIDGETS: {"apiVersion": "policies.example.com/v1", "kind": "Widget", "spec": {"size": 3}},
    AUTOSCALERS: {"spec": {"maxReplicas": 2, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"}}},
    DEPLOYMENTS: {
        "spec": {
            "replicas": 2,
            "selector": {"matchLabels": {"a": "b"}},
            "template": {"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [CONTAINER]}},
        }
    },
}


def answer(server: Server, method: str, path: str, body: Json | None = None, **headers: str) -> Json:
    """The whole response. Unlike `Server.ask`, it keeps the text of an error, in which the order and the source lines matter."""
    head, text = server.send(method, path, body, **headers)
    return {"code": head.status, "warnings": set(head.headers.get_all("Warning", [])), "body": json.loads(plain(text))}


def labelled(case: str, collection: str, name: str = "new") -> Json:
    """An object that the policy of this case applies to."""
    return OBJECTS[collection] | {"metadata": {"name": name, "labels": {"case": case}}}


def create(server: Server, path: str, body: Json) -> None:
    """Creates an object that the questions need."""
    head, text = server.send("POST", path, body)
    assert head.status == 201, text


def wait_for(server: Server, method: str, path: str, body: Json | None, stale_code: int, **headers: str) -> None:
    """Repeats a request until a change has taken effect, so that it no longer gets `stale_code`."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while server.send(method, path, body, **headers)[0].status == stale_code:
        assert time.monotonic() < deadline, f"{method} {path} still gets {stale_code}"
        time.sleep(0.1)


def install(server: Server, cases: dict[str, tuple[Json, Json, str]]) -> None:
    """Creates policies and bindings, and waits until those of both phases are enforced."""
    marker = f"marker-{next(iter(cases))}"
    markers = {
        f"{marker}-v": (checks("false"), {}, MAPS),
        f"{marker}-m": (applies("Object{data: object.missing}"), {}, MAPS),
    }
    for name, (spec, binding_spec, _) in (cases | markers).items():
        create(server, *policy(name, spec))
        create(server, *binding(name, spec, binding_spec))
    for name in markers:
        wait_for(server, "POST", f"{MAPS}?dryRun=All", labelled(name, MAPS), 201)


def prepare(server: Server) -> None:
    """Creates the namespace, the custom kind and the params."""
    create(server, "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
    schema = {"type": "object", "properties": {"spec": {"type": "object", "properties": {"size": {"type": "integer"}}}}}
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
    spec = {"group": "policies.example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"}, "versions": [version]}
    create(server, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", {"metadata": {"name": "widgets.policies.example.com"}, "spec": spec})
    server.until("POST", WIDGETS, labelled("none", WIDGETS, "param"), status=201)
    for name, limit in {"low": "1", "high": "9"}.items():
        create(server, MAPS, {"metadata": {"name": name, "labels": {"param": "yes"}}, "data": {"limit": limit}})


def ask(method: str, path: str, body: Json | None = None, **headers: str) -> Callable[[Server], Json]:
    """A question that is one request."""
    return lambda server: answer(server, method, path, body, **headers)


def written() -> Iterator[Question]:
    """Policies and webhook configurations with wrong expressions."""
    for name, spec in WRITTEN.items():
        path, body = policy(name, spec)
        yield f"policies written {name}", ask("POST", f"{path}?dryRun=All", body)
    hook = {"name": "a.example.com", "sideEffects": "None", "admissionReviewVersions": ["v1"], "clientConfig": {"url": "https://127.0.0.1/"}}
    body = {"metadata": {"name": "conditions"}, "webhooks": [hook | conditions("params.a == 1", "request.name", "authorizer.path('/').check('get').allowed()")]}
    for phase in ("validating", "mutating"):
        yield f"policies written {phase} webhook", ask("POST", f"{GROUP}/{phase}webhookconfigurations?dryRun=All", body)


def operations(servers: list[Server]) -> Iterator[Question]:
    """Updates and deletions, which have an old object."""
    for server in servers:
        create(server, MAPS, labelled("existing", MAPS, "existing"))
        seen = "[request.operation, string(request.options.kind), string(object == null), string(oldObject.data.a)].join(' ')"
        install(server, {"existing": (shows(seen), {}, MAPS)})
    yield "policies update", ask("PUT", f"{MAPS}/existing", labelled("other", MAPS, "existing"))
    yield "policies delete", ask("DELETE", f"{MAPS}/existing")


def authors(servers: list[Server]) -> Iterator[Question]:
    """A user who may write policies and read one ConfigMap."""
    rules = [
        {"apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"], "verbs": ["create"]},
        {"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["low"], "verbs": ["get"]},
    ]
    metadata, user = {"name": "policy-author"}, {"impersonate_user": "policy-author"}
    for server in servers:
        create(server, ROLES, {"metadata": metadata, "rules": rules})
        create(server, RBAC_BINDINGS, {"metadata": metadata, "roleRef": {"kind": "ClusterRole"} | metadata, "subjects": [{"kind": "User"} | metadata]})
        wait_for(server, "GET", f"{MAPS}/low", None, 403, **user)
    path, body = policy("authored", checks("true") | MAP_KIND)
    yield "policies author kind", ask("POST", f"{path}?dryRun=All", body, **user)
    for name, spec in {
        "readable": {"policyName": "param-name"} | params(name="low"),
        "unreadable": {"policyName": "param-name"} | params(name="high"),
        "selector": {"policyName": "param-name"} | params(selector={}),
        "no-policy": params(name="low"),
        "unknown-kind": {"policyName": "param-unknown-kind"} | params(name="low"),
    }.items():
        path, body = binding("authored", {}, spec)
        yield f"policies author {name}", ask("POST", f"{path}?dryRun=All", body, **user)


def questions(servers: list[Server]) -> Iterator[Question]:
    """All questions of this area."""
    yield from written()
    for server in servers:
        prepare(server)
        install(server, DECIDED)
        # Upstream finds a new custom kind and its schema a little later than it serves it.
        server.until("POST", f"{WIDGETS}?dryRun=All", labelled("apply-custom", WIDGETS), status=201)
        server.until("POST", f"{MAPS}?dryRun=All", labelled("param-custom", MAPS), status=201)
    for name, (_, _, collection) in DECIDED.items():
        yield f"policies decided {name}", ask("POST", f"{collection}?dryRun=All", labelled(name, collection))
    yield from operations(servers)
    yield from authors(servers)
    for server in servers:
        for resource in ("validatingadmissionpolicybindings", "mutatingadmissionpolicybindings"):
            server.send("DELETE", f"{GROUP}/{resource}")
