"""Verbs, options, patches and media types, used well and badly. Later requests find what earlier ones have left."""

import itertools
import json
import time

from fields import TABLE

MAPS = "/api/v1/namespaces/verbs/configmaps"
PODS = "/api/v1/namespaces/verbs/pods"
# No controller looks after these, and they have all kinds of lists and maps.
TEMPLATES = "/api/v1/namespaces/verbs/podtemplates"
THINGS = "/apis/example.com/v1/namespaces/verbs/things"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
JSON_PATCH, MERGE, STRATEGIC = (f"application/{kind}-patch+json" for kind in ("json", "merge", "strategic-merge"))
APPLY = "application/apply-patch+yaml"
MINE = "labelSelector=mine"


def named(name, **rest):
    """An object that lists can select."""
    return {"metadata": {"name": name, "labels": {"mine": name}}} | rest


def options():
    """Query parameters, and the bodies of deletions."""
    for name in "abc":
        yield "POST", MAPS, named(name, data={"k": "v"})
    for version, match, limit in itertools.product(["", "0", "x", "-1"], ["", "Exact", "NotOlderThan", "x"], ["0", "2"]):
        yield "GET", f"{MAPS}?{MINE}&resourceVersion={version}&resourceVersionMatch={match}&limit={limit}"
    for query in "limit=-1 limit=x continue=x continue=e30 timeoutSeconds=x timeout=x sendInitialEvents=true watch=false pretty=x".split():
        yield "GET", f"{MAPS}?{MINE}&{query}"
    for query in "sendInitialEvents=true resourceVersionMatch=Exact resourceVersion=x continue=x limit=1 sendInitialEvents=false".split():
        yield "GET", f"{MAPS}?labelSelector=mine=a&watch=1&timeoutSeconds=1&{query}"
    yield "GET", f"{MAPS}?labelSelector=mine=a&watch=1&timeoutSeconds=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan"
    yield "GET", "/api/v1/watch/namespaces/verbs/configmaps/a?timeoutSeconds=1"
    for labels in "mine=a mine==a mine!=a mine+in+(a,b) mine+notin+(a) mine+in+() !x x%3E1 x%3Ey = a=b=c a+in+b a+in+(b a+b , a/b/c a=- ! !a=b".split():
        yield "GET", f"{MAPS}?{MINE},{labels}"
    for fields in r"metadata.name=a metadata.name!=a metadata.namespace==verbs a=b a = metadata.name=a\b metadata.name=a=b ,".split():
        yield "GET", f"{MAPS}?{MINE}&fieldSelector={fields}"
    for query in ["resourceVersion=x", "resourceVersion=0", "export=true", "watch=1&timeoutSeconds=1"]:
        yield "GET", f"{MAPS}/a?{query}"
    for query in ["dryRun=x", "dryRun=", "fieldValidation=x", "fieldManager=" + "m" * 129, "fieldManager=%01", "force=true", "force=x"]:
        yield "POST", f"{MAPS}?dryRun=All&{query}", named("d")
        yield "PUT", f"{MAPS}/a?dryRun=All&{query}", named("a")
        yield "PATCH", f"{MAPS}/a?dryRun=All&{query}", {}, MERGE
    for query in "dryRun=x gracePeriodSeconds=x gracePeriodSeconds=-1 propagationPolicy=x propagationPolicy=Orphan orphanDependents=false".split():
        yield "DELETE", f"{MAPS}/a?dryRun=All&{query}"
    for body in [
        {"preconditions": {"uid": "x"}}, {"propagationPolicy": "Foreground"}, {"propagationPolicy": "Orphan", "orphanDependents": True},
        {"kind": "Pod", "apiVersion": "v1"}, {"gracePeriodSeconds": "x"}, {"kind": "DeleteOptions", "apiVersion": "meta.k8s.io/v1"},
    ]:
        yield "DELETE", f"{MAPS}/a", {"dryRun": ["All"]} | body
    yield "DELETE", f"{MAPS}?labelSelector=mine=c"


def bodies():
    """What is not the object that was expected, or not where it belongs."""
    start = '{"metadata": {"name": "a"}'
    ends = [
        '"kind": "Pod"', '"kind": "No"', '"apiVersion": "apps/v1"', '"apiVersion": "a/b/c"', '"kind": 1', '"data": 1', '"data": {"a": 1}',
        '"data": {"a": null}', '"Data": {}', '"no": 1', '"data": {}, "data": {}', '"binaryData": {"a": "!"}', '"immutable": "x"',
    ]
    texts = ["", "{", "null", "[]", "1", "{}", start + "} x", *(f"{start}, {end}}}" for end in ends)]
    for text, strictly in itertools.product(texts, ["Warn", "Strict"]):
        yield "POST", f"{MAPS}?dryRun=All&fieldValidation={strictly}", text.replace('"name": "a"', '"name": "d"')
        yield "PUT", f"{MAPS}/a?dryRun=All&fieldValidation={strictly}", text
        yield "PATCH", f"{MAPS}/a?dryRun=All&fieldValidation={strictly}", text, MERGE
    for end in ["", "data: {a: 1}", "data: {a: yes}", "immutable: yes", "data: {a: 'no'}", "data: {a: 0644}",
                "data: {1: a}", "data: {a: b, a: c}", "data: {<<: {a: b}}", "---\na: b"]:
        yield "POST", f"{MAPS}?dryRun=All", "metadata: {name: d}\n" + end, "application/yaml"
    for media in ["text/plain", "application/json; charset=utf-8", "", "a"]:
        yield "POST", f"{MAPS}?dryRun=All", named("d"), media
        yield "PATCH", f"{MAPS}/a?dryRun=All", {}, media
    for metadata in [{"name": "b"}, {"namespace": "x"}, {"resourceVersion": "1"}, {"resourceVersion": "x"}, {"uid": "x"}, {"generation": 5}]:
        yield "PUT", f"{MAPS}/a?dryRun=All", {"metadata": {"name": "a"} | metadata}
        yield "PATCH", f"{MAPS}/a?dryRun=All", {"metadata": metadata}, MERGE
    yield "POST", MAPS, named("a")
    yield "POST", f"{MAPS}?dryRun=All", {"metadata": {"generateName": "generated-"}}
    yield "POST", "/api/v1/namespaces/none/configmaps", named("a")
    paths = [f"{MAPS}/none", f"{MAPS}/a/status", f"{MAPS}/a%25", "/api/v1/configmaps/a", "/api/v1/none", "/api/v2", "/apis/none", "/apis/apps/v2", "/none"]
    for path in paths:
        yield from [("GET", path), ("POST", path, named("none")), ("PUT", path, named("none")), ("PATCH", path, {}, MERGE), ("DELETE", path)]


def patches():
    """The three kinds of patches that are not applied."""
    containers = [{"name": name, "image": "i", "args": ["1"], "ports": [{"containerPort": ord(name)}]} for name in "abc"]
    template = {"metadata": {"finalizers": ["a/a", "a/b"]}, "spec": {"containers": containers, "volumes": [{"name": "v", "emptyDir": {}}]}}
    yield "POST", TEMPLATES, named("a", template=template)
    path = f"{TEMPLATES}/a?dryRun=All"
    a, b, c, new = {"name": "a"}, {"name": "b"}, {"name": "c"}, {"name": "d", "image": "i"}
    lists = [
        [], None, [new], [c, a], [c, new, a], [{"image": "j"}], [b | {"$patch": "delete"}], [{"$patch": "delete"}], [{"$patch": "replace"}, new],
        [{"$patch": "merge"}], [{"$patch": "x"}], [new, new], [a | {"args": ["2"], "ports": [{"containerPort": 2}]}], [a | {"args": None}], [1], {},
    ]
    for order, items in itertools.product([None, [c, b, a], [a, {"name": "d"}]], lists):
        yield "PATCH", path, {"template": {"spec": {"containers": items} | ({"$setElementOrder/containers": order} if order else {})}}, STRATEGIC
    for keys in [["name", "hostPath"], ["name"], "x"]:
        yield "PATCH", path, {"template": {"spec": {"volumes": [{"name": "v", "hostPath": {"path": "/"}, "$retainKeys": keys}]}}}, STRATEGIC
    for metadata in [
        {"finalizers": ["a/c", "a/a"]}, {"$deleteFromPrimitiveList/finalizers": ["a/a"]}, {"$setElementOrder/finalizers": ["a/b", "a/a"]},
        {"$patch": "delete"}, {"$patch": "replace", "name": "x"}, {"$patch": "x"}, {"labels": {"a": None}}, {"no": {"a": 1}},
    ]:
        yield "PATCH", path, {"template": {"metadata": metadata}}, STRATEGIC
    first = "/template/metadata/finalizers/"
    for op, where in itertools.product("add remove replace test move copy x".split(), [first + "0", first + "-", first + "-1", first + "9", "/no/no", "/no"]):
        yield "PATCH", path, [{"op": op, "path": where, "from": first + "1", "value": "a/a"}], JSON_PATCH
    for text, media in itertools.product(["", "[]", "{}", "[1]", "[{}]", "null"], [JSON_PATCH, STRATEGIC]):
        yield "PATCH", path, text, media


def applying():
    """Several managers of one object."""
    def apply(query, container, **spec):
        template = {"spec": {"containers": [{"name": "a"} | container]} | spec}
        return "PATCH", f"{TEMPLATES}/b?fieldManager={query}", named("b", apiVersion="v1", kind="PodTemplate", template=template), APPLY

    yield apply("one", {"image": "i", "args": ["1"], "ports": [{"containerPort": 1}]}, nodeSelector={"a": "b"})
    for container in [{"image": "j"}, {"image": "j", "args": []}, {"image": 1}, {"no": 1}, {"ports": [{}]}, {"env": [{"name": "a"}] * 2}, {"args": None}]:
        yield apply("two&dryRun=All", container)
    for spec in [{"imagePullSecrets": [{}]}, {"imagePullSecrets": [{"name": ""}]}, {"initContainers": [{"image": "i"}]}]:
        yield apply("two&dryRun=All", {}, **spec)
    yield apply("", {})
    exported = {"apiVersion": "v1", "kind": "PodTemplate", "metadata": {"name": "new", "resourceVersion": "5"}, "template": apply("", {"image": "i"})[2]["template"]}
    yield "PATCH", f"{TEMPLATES}/new?fieldManager=one", exported, APPLY
    yield "DELETE", f"{TEMPLATES}/new"
    yield apply("two", {"image": "i", "ports": [{"containerPort": 1, "protocol": "UDP"}]}, securityContext={})
    yield apply("two&force=true", {"image": "j", "resources": {"limits": {"cpu": 1}}}, nodeSelector={"c": "d"})
    yield "PATCH", f"{TEMPLATES}/b?fieldManager=zed", {"template": {"spec": {"hostname": "h"}}}, MERGE
    yield apply("two", {"image": "j"}, hostname="i")
    yield apply("one", {})
    for managed in [[], [{}], None, [{"manager": "x"}]]:
        yield "PATCH", f"{TEMPLATES}/b?dryRun=All", {"metadata": {"managedFields": managed}}, MERGE
    for body in [{}, {"kind": "PodTemplate"}, {"apiVersion": "v1", "kind": "Pod"}, {"apiVersion": "v1", "kind": "PodTemplate", "metadata": {"managedFields": [{}]}}]:
        yield "PATCH", f"{TEMPLATES}/b?fieldManager=one&dryRun=All", body, APPLY


def pods():
    """Subresources, and deletion that takes its time."""
    yield "POST", PODS, named("a", spec={"schedulerName": "nobody", "containers": [{"name": "c", "image": "i"}]})
    for query in ["", "container=no", "tailLines=-1", "limitBytes=0", "sinceSeconds=1&sinceTime=2020-01-01T00:00:00Z"]:
        yield "GET", f"{PODS}/a/log?{query}"
    yield "GET", f"{PODS}/a/exec?command=a&stdout=true"
    yield "PATCH", f"{PODS}/a/ephemeralcontainers", {"spec": {"ephemeralContainers": [{"name": "e", "image": "i"}]}}, STRATEGIC
    yield "PATCH", f"{PODS}/a/ephemeralcontainers", {"spec": {"ephemeralContainers": None}}, MERGE
    yield "PATCH", f"{PODS}/a/resize", {"spec": {"containers": [{"name": "c", "resources": {"limits": {"cpu": "1"}}}]}}, STRATEGIC
    yield "POST", f"{PODS}/a/eviction?dryRun=All", named("a", apiVersion="policy/v1", kind="Eviction")
    for target in [{}, {"kind": "Pod", "name": "n"}, {"name": "n"}, {"name": "m"}]:
        yield "POST", f"{PODS}/a/binding", {"metadata": {"name": "a"}, "target": target}
    yield "PATCH", f"{PODS}/a", {"metadata": {"finalizers": ["a/a"]}}, MERGE
    for seconds in [100, 200, 50, 0]:
        yield "DELETE", f"{PODS}/a?gracePeriodSeconds={seconds}"
    for finalizers in [["a/a", "a/b"], None, None]:
        yield "PATCH", f"{PODS}/a", {"metadata": {"finalizers": finalizers}}, MERGE


TEXT, NUMBER = {"type": "string"}, {"type": "integer"}
# The fields of a custom kind.
PROPERTIES = {
    "replicas": NUMBER | {"default": 1, "minimum": 0, "maximum": 5, "exclusiveMaximum": True},
    "even": {"type": "number", "multipleOf": 2},
    "small": NUMBER | {"format": "int32"},
    "word": TEXT | {"minLength": 2, "maxLength": 3, "pattern": "^a"},
    "color": TEXT | {"enum": ["x", "y"], "nullable": True},
    "when": TEXT | {"format": "date-time"},
    "port": {"x-kubernetes-int-or-string": True},
    "any": {"x-kubernetes-preserve-unknown-fields": True},
    "inner": {"type": "object", "x-kubernetes-embedded-resource": True, "x-kubernetes-preserve-unknown-fields": True},
    "set": {"type": "array", "items": TEXT, "x-kubernetes-list-type": "set", "minItems": 1, "maxItems": 1},
    "keyed": {
        "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["a"],
        "items": {"type": "object", "required": ["a"], "properties": {"a": TEXT, "b": TEXT | {"default": "b"}}},
    },
    "map": {"type": "object", "additionalProperties": TEXT, "minProperties": 1, "maxProperties": 1},
    "filled": {"type": "object", "additionalProperties": TEXT | {"default": "y", "pattern": "y"}},
    "one": {"type": "object", "properties": {"a": TEXT, "b": TEXT}, "oneOf": [{"required": ["a"]}, {"required": ["b"]}]},
    "some": TEXT | {"anyOf": [{"pattern": "^y"}, {"minLength": 3}], "allOf": [{"maxLength": 1}], "not": {"enum": [""]}},
}


def definition():
    """A kind with all of them, and all that a kind may have."""
    status = {"type": "object", "properties": {"replicas": NUMBER, "selector": TEXT}}
    scale = {"specReplicasPath": ".spec.replicas", "statusReplicasPath": ".status.replicas", "labelSelectorPath": ".status.selector"}
    version = {
        "served": True,
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": {"type": "object", "properties": PROPERTIES}, "status": status}}},
        "subresources": {"status": {}, "scale": scale},
        "selectableFields": [{"jsonPath": ".spec.color"}],
        "additionalPrinterColumns": [{"name": kind, "type": kind, "jsonPath": ".spec.any"} for kind in ("string", "integer", "number", "boolean")],
    }
    versions = [version | {"name": "v1", "storage": True}, version | {"name": "v1beta1", "storage": False, "deprecated": True}]
    return named("things.example.com", spec={"group": "example.com", "scope": "Namespaced", "names": {"plural": "things", "kind": "Thing"}, "versions": versions})


def custom():
    """Objects of that kind."""
    def thing(**spec):
        return named("a", apiVersion="example.com/v1", kind="Thing", spec=spec)

    values = [None, True, -1, 5, 1.5, 2.0, 1 << 40, "", "x", "abcd", [], ["x", "x"], [None], [{}], [{"a": "x"}] * 2, {}, {"a": None}, {"a": "x", "b": "y"}]
    for name, value in itertools.product(PROPERTIES, values):
        yield "POST", f"{THINGS}?dryRun=All", thing(**{name: value})
    for other in [{"kind": "No"}, {"kind": ""}, {"apiVersion": "example.com/v1beta1"}, {"metadata": {"name": "A"}}, {"metadata": {"name": "a", "no": 1}}]:
        yield "POST", f"{THINGS}?dryRun=All", thing() | other
    yield "POST", THINGS, thing(color="x", any=1.5, no=1) | {"status": {"replicas": 1}}
    yield "PUT", f"{THINGS}/a", thing()
    yield "PATCH", f"{THINGS}/a", {}, STRATEGIC
    yield "PATCH", f"{THINGS}/a?fieldManager=one", thing(set=["a"], keyed=[{"a": "a"}], map={"a": "b"}), APPLY
    for replicas in [2, -1, 9, "x"]:
        yield "PATCH", f"{THINGS}/a/status", {"status": {"replicas": replicas, "selector": "a=b"}, "spec": {"color": "y"}}, MERGE
        yield "PATCH", f"{THINGS}/a/scale", {"spec": {"replicas": replicas}}, MERGE
    for path in ["/a", "/a/no", "/none", "?fieldSelector=spec.color=y", "?fieldSelector=spec.word=y"]:
        yield "GET", THINGS.replace("v1", "v1beta1") + path
    yield from (("GET", path) for path in ["/apis/example.com", "/apis/example.com/v1", f"{DEFINITIONS}/things.example.com"])
    yield "DELETE", f"{THINGS}/a?dryRun=All"
    yield "DELETE", f"{THINGS}?dryRun=All"


def prepare(server):
    """Makes the namespace and the kind, and waits until that is served."""
    server.send("POST", "/api/v1/namespaces", named("verbs"))
    server.send("POST", "/api/v1/namespaces/verbs/serviceaccounts", named("default"))
    server.send("POST", DEFINITIONS, definition())
    deadline = time.monotonic() + 60
    while server.send("GET", THINGS)[0].status != 200:
        assert time.monotonic() < deadline, "the custom kind is not served"
        time.sleep(0.1)


def questions(servers):
    """Names, and how a server is asked."""
    for server in servers:
        prepare(server)
    for area in (options, bodies, patches, applying, pods, custom):
        for request in area():
            words = " ".join(part if isinstance(part, str) else json.dumps(part) for part in request).replace("\n", " ")
            yield f"{area.__name__} {words}", lambda server, request=request: server.ask(*request)
    forms = [TABLE.replace("Table", kind) for kind in ("Table", "PartialObjectMetadata", "PartialObjectMetadataList", "No")]
    forms += [TABLE.replace("v1", "v1beta1"), "application/yaml", "text/html", "text/html, */*", "application/json;q=0.1, application/yaml"]
    paths = [f"{MAPS}/a", f"{MAPS}/a?includeObject=None", f"{MAPS}/a?includeObject=x", f"{MAPS}?{MINE}", f"{MAPS}/none", THINGS, f"{THINGS}/a/scale"]
    for form, path in itertools.product(forms, paths):
        yield f"forms {path} {form}", lambda server, form=form, path=path: server.ask("GET", path, accept=form)
    for text in ["no", "On", "y", "~", "0644", "1_000", "1:30", "1e3", "2020-01-01", "a: b", " a\n\nb \n", "a  b " * 40, "#", "\té\x01"]:
        new = named("d") | {"data": {"a": text, "no": "", "1": ""}}
        yield f"texts {text!r}", lambda server, new=new: server.ask("POST", f"{MAPS}?dryRun=All", new, accept="application/yaml")
