"""What clients in other languages than Go send, and people with editors of their own."""

from admission import container
from courses import Asked, answers, definition, steps
from verbs import APPLY, DEFINITIONS, MERGE, STRATEGIC, named

HERE = "/api/v1/namespaces/habits"
MAPS, YAML = f"{HERE}/configmaps", "application/yaml"


def values():
    """Whole numbers with a point, amounts with spaces around them, base64 with bits to spare."""
    def template(**fields):
        return {"apiVersion": "v1", "kind": "PodTemplate"} | named("a", template={"spec": {"containers": [container(**fields)]}})

    yield "POST", f"{HERE}/podtemplates", template()
    for fields in [{"ports": [{"containerPort": 80.0}]}, {"resources": {"limits": {"cpu": " 1", "memory": "1Gi "}}}]:
        for method, media in [("PUT", "application/json"), ("PUT", YAML), ("PATCH", MERGE), ("PATCH", STRATEGIC), ("PATCH", APPLY)]:
            yield method, f"{HERE}/podtemplates/a?dryRun=All&fieldManager=one", template(**fields), media
    for text in ["YR==", "YWJjYWJ=", "YWJj\nYR==\n", "YQ=="]:
        yield "POST", f"{HERE}/secrets?dryRun=All", named("a", data={"a": text})


def wrappings():
    """Capitals in a media type, a byte order mark, more headers than usual."""
    yield "POST", f"{MAPS}?dryRun=All", named("a"), "Application/JSON; Charset=UTF-8"
    marked = "\ufeffapiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: a\n"
    yield "POST", f"{MAPS}?dryRun=All", marked, YAML
    yield "PATCH", f"{MAPS}/a?fieldManager=one", marked, APPLY
    yield Asked("GET", f"{MAPS}/a", **{f"x_{number}": "a" for number in range(900)})


def deletions():
    """Options that are none, and those that are said twice."""
    for query, options in [("", "null"), ("propagationPolicy=Orphan", {"orphanDependents": False}), ("orphanDependents=1", {"propagationPolicy": "Background"})]:
        yield "POST", MAPS, named("b")
        yield "DELETE", f"{MAPS}/b?{query}", options


def blanks():
    """Labels of a custom kind for which a template had no value."""
    path = "/apis/habits.example/v1/namespaces/habits/hats"
    hat = {"apiVersion": "habits.example/v1", "kind": "Hat", "metadata": {"name": "a", "labels": {"a": None}, "annotations": {"b": None}}}
    yield "POST", DEFINITIONS, definition("hats", "Hat", group="habits.example")
    yield answers(path)
    yield "PATCH", f"{path}/a?dryRun=All&fieldManager=one", hat, APPLY
    yield "POST", path, hat
    yield "PATCH", f"{path}/a", hat, MERGE


def questions(servers):
    """Names, and how a server is asked."""
    for server in servers:
        server.send("POST", "/api/v1/namespaces", named("habits"))
    yield from steps(values, wrappings, deletions, blanks)
    for server in servers:
        server.send("DELETE", f"{DEFINITIONS}/hats.habits.example")
        server.until("GET", "/apis/habits.example/v1", status=404)
