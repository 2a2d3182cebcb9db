"""What clients in other languages than Go send, and people with editors of their own."""

import re

from admission import container
from courses import Asked, answers, definition, steps, version
from verbs import APPLY, DEFINITIONS, MERGE, STRATEGIC, TEXT, named

HERE = "/api/v1/namespaces/habits"
MAPS, YAML = f"{HERE}/configmaps", "application/yaml"


def values():
    """Whole numbers with a point, amounts with spaces around them, base64 with bits to spare; an argument that is taken out."""
    def template(**fields):
        return {"apiVersion": "v1", "kind": "PodTemplate"} | named("a", template={"spec": {"containers": [container(**fields)]}})

    yield "POST", f"{HERE}/podtemplates", template()
    for fields in [{"ports": [{"containerPort": 80.0}]}, {"resources": {"limits": {"cpu": " 1", "memory": "1Gi "}}}]:
        for method, media in [("PUT", "application/json"), ("PUT", YAML), ("PATCH", MERGE), ("PATCH", STRATEGIC), ("PATCH", APPLY)]:
            yield method, f"{HERE}/podtemplates/a?dryRun=All&fieldManager=one", template(**fields), media
    for fields in [{"args": ["a", "b", "a", "c", "b"]}, {"$deleteFromPrimitiveList/args": ["b", "d"]}]:
        yield "PATCH", f"{HERE}/podtemplates/a", template(**fields), STRATEGIC
    for text in ["YR==", "YWJjYWJ=", "YWJj\nYR==\n", "YQ=="]:
        yield "POST", f"{HERE}/secrets?dryRun=All", named("a", data={"a": text})


def wrappings():
    """Capitals in a media type, a byte order mark, more headers than usual, a wildcard before what is wanted."""
    yield "POST", f"{MAPS}?dryRun=All", named("a"), "Application/JSON; Charset=UTF-8"
    marked = "\ufeffapiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\n"
    yield "POST", f"{MAPS}?dryRun=All", marked, YAML
    yield "PATCH", f"{MAPS}/a?fieldManager=one", marked, APPLY
    yield Asked("GET", f"{MAPS}/a", **{f"x_{number}": "a" for number in range(900)})
    yield Asked("GET", f"{MAPS}/a", accept=f"*/*, {YAML}")


def deletions():
    """Options that are none, said twice or only in the query; deletions by other means; a watch from before a restore."""
    for query, options in [("", "null"), ("propagationPolicy=Orphan", {"orphanDependents": False}), ("orphanDependents=1", {"propagationPolicy": "Background"})]:
        yield "POST", MAPS, named("b")
        yield "DELETE", f"{MAPS}/b?{query}", options
    yield "POST", MAPS, named("c")
    yield "DELETE", f"{MAPS}/c?uid=other"
    for said in [{"deletionTimestamp": "2020-01-01T00:00:00Z"}, {"deletionGracePeriodSeconds": 1}, {"deletionGracePeriodSeconds": 0}, {"deletionTimestamp": None}]:
        yield "PATCH", f"{MAPS}/c", {"metadata": said}, MERGE
        yield "PUT", f"{MAPS}/c", {"metadata": {"name": "c"} | said}
    yield "PATCH", f"{MAPS}/c?fieldManager=a", {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c", "deletionGracePeriodSeconds": 1}}, APPLY
    yield "GET", f"{MAPS}?watch=1&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true&resourceVersion=99999999"


def blanks():
    """Metadata of a custom kind for which a template had no value, and a schema with a point in a whole number."""
    path = "/apis/habits.example/v1/namespaces/habits/hats"
    hat = {"apiVersion": "habits.example/v1", "kind": "Hat", "metadata": {"name": "a", "labels": {"a": None}, "annotations": {"b": None}}}
    yield "POST", DEFINITIONS, definition("hats", "Hat", [version("v1", True, z=TEXT, n={"type": "number", "enum": [1.0, 2.5], "default": 1.0})], group="habits.example")
    yield answers(path)
    yield "PATCH", f"{path}/a?dryRun=All&fieldManager=one", hat, APPLY
    yield "POST", path, hat
    yield "PATCH", f"{path}/a", hat, MERGE
    yield "PATCH", f"{path}/a", {"metadata": {"resourceVersion": None}}, MERGE
    yield "PATCH", f"{path}/a", {"spec": {"n": 1}}, MERGE
    yield "PATCH", f"{path}/a", {"metadata": {"managedFields": [], "finalizers": ["orphan", "a.b/c"]}}, MERGE
    yield "DELETE", f"{path}/a?dryRun=All&propagationPolicy=Orphan"
    yield "PATCH", f"{path}/a", {"metadata": {"finalizers": None}}, MERGE


def order(server):
    """How the keys of maps come back. Who makes a hash of them sees that."""
    pairs = {"z": "1", "a": "2"}
    changes = {f"{MAPS}/a": {"data": pairs}, "/apis/habits.example/v1/namespaces/habits/hats/a": {"spec": pairs}}
    texts = [server.send("PATCH", path, change | {"metadata": {"labels": pairs}}, MERGE)[1] for path, change in changes.items()]
    return {"code": 200, "body": [re.findall('"[az]":', text) for text in texts]}


def questions(servers):
    """Names, and how a server is asked."""
    for server in servers:
        server.send("POST", "/api/v1/namespaces", named("habits"))
    yield from steps(values, wrappings, deletions, blanks)
    yield "order", order
    yield "precondition", lambda server: {"code": 200, "body": server.send("DELETE", f"{MAPS}/c?resourceVersion=1")[0].status}
    for server in servers:
        server.send("DELETE", f"{DEFINITIONS}/hats.habits.example")
        server.until("GET", "/apis/habits.example/v1", status=404)
