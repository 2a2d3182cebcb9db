"""Definitions of custom kinds as operators write them, and what their schemas do to objects."""

import itertools
import json

from fields import TABLE
from verbs import APPLY, DEFINITIONS, JSON_PATCH, MERGE, NUMBER, TEXT, named

GROUP = "/apis/example.org/v1"
REGISTRATION = "/apis/apiregistration.k8s.io/v1/apiservices/v1.example.org"


def one(kind, /, **fields):
    """The one object of a kind."""
    return {"apiVersion": "example.org/v1", "kind": kind, "metadata": {"name": "a"}} | fields


def schemas():
    """Definitions with one field: of every sort, and with one more thing said of it."""
    whole = {"type": "object", "properties": {"a": TEXT}}
    either, unknown, embedded = (f"x-kubernetes-{name}" for name in ("int-or-string", "preserve-unknown-fields", "embedded-resource"))
    both = [{"type": "integer"}, TEXT]
    sorts = [{}, TEXT, NUMBER, whole, {"type": "object"}, {"type": "object", "additionalProperties": TEXT}, {either: True}, {unknown: True}]
    sorts += [{"type": "array", "items": TEXT}, {"type": "array", "items": whole | {"required": ["a"]}}, whole | {embedded: True}]
    more = [{}, {either: True}, {unknown: True}, {embedded: True}, {"nullable": True}, {"required": ["b"]}, {"enum": ["a", 1, None]}]
    more += [{"pattern": pattern} for pattern in ("(", "(?=a)", r"^\p{L}[\w-.]\d{1,3}$", "a{", "[[a]", r"\Qa\E")]
    more += [{"default": value} for value in ("a", 1, {}, {"a": "a"}, {"b": 1}, [], ["a", "a"])]
    more += [{"additionalProperties": value} for value in (True, False, {}, {unknown: True})]
    more += [{"x-kubernetes-list-type": kind} for kind in ("atomic", "set")] + [{"x-kubernetes-map-type": "atomic"}]
    more += [{"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": keys} for keys in (["a"], ["b"], ["a", "a"])]
    more += [{"anyOf": both}, {"oneOf": both}, {"allOf": [{"anyOf": both}, {"pattern": "a"}]}, {"anyOf": both[::-1]}]
    more += [{"oneOf": [part]} for part in ({"properties": {"a": {"pattern": "a"}}}, {"properties": {"b": {}}}, {"items": {"pattern": "a"}})]
    more += [{"not": part} for part in ({}, {"nullable": True}, {unknown: True}, {"additionalProperties": False}, {"properties": {"metadata": {}}})]
    more += [{"properties": {"metadata": {"type": "object", "properties": {"labels": whole | extra}}}} for extra in ({}, {"default": {"a": "a"}})]
    more += [{"properties": {"kind": NUMBER}}, {"items": {}}, {"minimum": 2, "maximum": 1}, {"multipleOf": 0}, {"maxLength": -1}]
    for sort, extra in itertools.product(sorts, more):
        yield json.dumps(sort | extra), ("POST", f"{DEFINITIONS}?dryRun=All", plain("Try", {"f": sort | extra}))
    wholes = [{"not": {}}, {"maxProperties": 9}, {"required": ["a"]}, {"additionalProperties": TEXT, "properties": {}}, {"enum": [{}]}]
    for whole, parts in itertools.product(wholes, [{}, {"status": {}}]):
        yield f"whole {json.dumps([whole, parts])}", ("POST", f"{DEFINITIONS}?dryRun=All", plain("Try", {"a": TEXT}, whole, subresources=parts))
    later = plain("Try", {"a": TEXT}, {"maxProperties": 9})
    later["spec"]["versions"] += [later["spec"]["versions"][0] | {"name": "v2", "storage": False, "subresources": {"status": {}}}]
    yield "a later version has a status", ("POST", f"{DEFINITIONS}?dryRun=All", later)
    for name, field in itertools.product(["name", "generateName", "namespace"], [TEXT, TEXT | {"default": "a"}]):
        narrowed = plain("Try", {"metadata": {"type": "object", "properties": {name: field}}})
        yield f"metadata {name} {json.dumps(field)}", ("POST", f"{DEFINITIONS}?dryRun=All", narrowed)


def plain(kind, properties, whole=None, **more):
    """The definition of a kind with these fields, what else is said of the whole, and what else its version has."""
    schema = {"type": "object", "properties": properties} | (whole or {})
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}} | more
    names = {"plural": f"{kind.lower()}s", "kind": kind}
    return named(f"{kind.lower()}s.example.org", spec={"group": "example.org", "scope": "Cluster", "names": names, "versions": [version]})


PATTERNS = [r"^[\w-.]+$", r"^\d+$", r"^\S\s\S$", r"^\p{L}{$", r"^\p{^L}$", "^[[a]$", "^[]a]$", "^[a&&b~~]$", "^[+--]$", r"^\Qa.\E", r"\<a", r"^\101", r"a\b", "^[[:alpha:]-]+$"]
PATTERNS += ["^((?P<a>a)|(?P<a>1))$"]
FORMATS = "bsonobjectid uri email hostname ipv4 ipv6 cidr mac uuid uuid4 isbn creditcard ssn hexcolor rgbcolor byte password date duration datetime".split()
# The fields of another one, which are all texts.
WORDS = {f"p{number}": TEXT | {"pattern": pattern} for number, pattern in enumerate(PATTERNS)} | {name: TEXT | {"format": name} for name in FORMATS}
NARROWED = {"type": "object", "properties": {"name": TEXT | {"maxLength": 3}, "generateName": TEXT | {"pattern": "^a"}}}
INNER = {"type": "object", "x-kubernetes-embedded-resource": True, "properties": {"metadata": NARROWED, "kind": TEXT | {"enum": ["A"]}}}


def words():
    """Texts against patterns and formats, and names that a schema narrows."""
    def word(**fields):
        return "POST", f"{GROUP}/words?dryRun=All", one("Word", **fields)

    texts = ["", "a", "a-b.c", "é", "é{", "٣", "1", "[", "]", "&", ",", "a.", "ab", "aé", "<a", "A", "a b", "a-b-c", "a--b.example", "/a", "http://a/b", "a@b.c", "A <a@b.c>"]
    texts += ["1.2.3.4", "01.2.3.4", "::1", "1.2.3.4/8", "00:11:22:33:44:55", "0011.2233.4455", "123e4567-e89b-42d3-a456-426614174000", "123e4567e89b12d3a456426614174000"]
    texts += ["507f1f77bcf86cd799439011", "0321751043", "4111 1111 1111 1111", "111-11-1111", "#fff", "rgb(1,2,3)", "YQ==", "YQ", "2020-02-29", "2021-02-29"]
    texts += ["1h30m", "1.5s", "2 days", "2020-01-01T00:00:00Z", "2020-01-01t00:00:00.5+01:00", "2020-01-01T00:00:00", "2020-01-01T24:00:00Z"]
    texts += ["2020-01-01 00:00:00Z", "2020-01-01T23:59:60Z", "YR==", "::ffff:1.2.3.4", "a@b,c@d", '"a@b', '"a b"@c', "*", "a:", "file:///a", "urn:a:%", "db://u:p@a:1,b:2/c"]
    texts += [f"http://{rest}" for rest in ["a/b c", "a/?q=% b", "a:b/", "a/%zz", "{{x}}/", "[::1]", "[::1]:1/a#b", "a b", "é_*"]]
    for text in texts:
        yield json.dumps(text), word(spec=dict.fromkeys(WORDS, text))
    for metadata in [{"name": "abcd"}, {"name": "a", "generateName": "b"}, {"name": "a", "generateName": "a"}]:
        yield json.dumps(metadata), word(metadata=metadata)
    for inner in [{}, {"kind": "B"}, {"metadata": {"name": "abcd"}}, {"metadata": {"labels": {"a": "b"}}}]:
        yield f"inner {json.dumps(inner)}", word(inner={"apiVersion": "v1", "kind": "A"} | inner)


PAIR = {"type": "object", "properties": {"a": TEXT, "b": TEXT}}
ANY = {"x-kubernetes-preserve-unknown-fields": True}
# Fields that are merged in different ways, and what two managers say of each.
SHAPES = {
    "struct": (PAIR, {"a": "1"}, {"b": "2"}),
    "whole": (PAIR | {"x-kubernetes-map-type": "atomic"}, {"a": "1"}, {"b": "2"}),
    "map": ({"type": "object", "additionalProperties": PAIR}, {"k": {"a": "1"}}, {"k": {"b": "2"}, "l": {}}),
    "list": ({"type": "array", "items": PAIR}, [{"a": "1"}], [{"b": "2"}]),
    "set": ({"type": "array", "items": NUMBER, "x-kubernetes-list-type": "set"}, [2, 1], [3, 2]),
    "bare": ({"type": "object"}, {"a": "1"}, {"b": "2"}),
    "keyed": (
        {
            "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["a", "n"],
            "items": {"type": "object", "required": ["a"], "properties": {"a": TEXT, "n": NUMBER | {"default": 1}, "b": TEXT}},
        },
        [{"a": "x"}, {"a": "y", "n": 2}], [{"a": "z"}, {"a": "x", "n": 1, "b": "2"}],
    ),
    "any": (ANY, {"a": {"b": [1]}}, {"a": {"c": [2]}}),
    "open": (PAIR | ANY, {"a": "1", "x": {"y": 1}}, {"x": {"z": 2}}),
    "inner": (
        {"type": "object", "x-kubernetes-embedded-resource": True} | ANY,
        {"apiVersion": "v1", "kind": "A", "metadata": {"finalizers": ["a/a"]}}, {"metadata": {"finalizers": ["a/b"], "labels": {"a": "b"}}},
    ),
    "filled": ({"type": "object", "default": {}, "properties": {"a": TEXT | {"default": "d"}, "b": TEXT}}, {"a": "1"}, {"b": "2"}),
    "port": ({"x-kubernetes-int-or-string": True}, 1, "a"),
    "real": ({"type": "number"}, 1, 1.0),
}


def shapes():
    """Two managers come and go, and one who does not apply."""
    for name, (_, first, second) in SHAPES.items():
        def apply(query, **spec):
            return "PATCH", f"{GROUP}/shapes/{name}?fieldManager={query}", one("Shape", metadata={"name": name}, spec=spec), APPLY

        yield f"{name} first", apply("one", **{name: first})
        yield f"{name} second", apply("two", **{name: second})
        yield f"{name} forced", apply("two&force=true", **{name: second})
        yield f"{name} emptied", apply("one&dryRun=All", **{name: type(first)()})
        yield f"{name} null", apply("one&dryRun=All", **{name: None})
        yield f"{name} merged", ("PATCH", f"{GROUP}/shapes/{name}?fieldManager=zed&dryRun=All", {"spec": {name: first}}, MERGE)
        yield f"{name} second left", apply("two")
        yield f"{name} first left", apply("one")


PATHS = """.spec.n .spec.list .spec.list[*].a .spec.list[-1:].a .spec.list[?(@.a=="y")].n .spec.list[?(@.n>1)].a .spec.list[0] .spec..a .spec.none .spec.when
    .spec.yes .spec.real .spec.a\\.b .metadata.labels['mine']""".split()
COLUMNS = [{"name": f"{kind} {path}", "type": kind, "jsonPath": path} for path in PATHS for kind in ("string", "integer", "number", "boolean")]


def lives():
    """What counts as a change, who writes the status, what is printed, and how an object ends."""
    path = f"{GROUP}/lifes/a"
    spec = {"n": 1, "list": [{"a": "x", "n": 1}, {"a": "y", "n": 2}], "when": "2020-01-01T00:00:00Z", "yes": True, "real": 1.5, "a.b": "c", "big": (1 << 63) - 1}
    yield "made", ("POST", f"{GROUP}/lifes", one("Life", **named("a"), spec=spec, status={"a": "1"}))
    yield "printed", ("GET", f"{path}?includeObject=None"), {"accept": TABLE}
    changes = [{"spec": {"n": 1}}, {"spec": {"n": 2}}, {"status": {"a": "2"}}, {"no": 1}, {"status": None}, {"metadata": {"generation": 9}}]
    for change, part in itertools.product(changes, ["/status", ""]):
        yield f"{part} {json.dumps(change)}", ("PATCH", path + part, change, MERGE)
    # Upstream's slips are kept out of what later questions find: it notes owners of what it leaves out, and forgets all over a wrong type.
    for change in [{"other": 1}, {"metadata": {"annotations": {"a": "b"}}}, {"metadata": {"finalizers": ["plain", "a.b"]}}, {"status": {"a": 1}}]:
        yield f"astray {json.dumps(change)}", ("PATCH", f"{path}/status?dryRun=All", change, MERGE)
        if "status" not in change:
            yield json.dumps(change), ("PATCH", path, change, MERGE)
    yield "status applied", ("PATCH", f"{path}/status?fieldManager=one", one("Life", spec={"n": 5}, status={"b": "1"}), APPLY)
    yield "applied", ("PATCH", f"{path}?fieldManager=one", one("Life", spec={"m": 5}, status={"b": "2"}), APPLY)
    yield "status of nothing", ("PATCH", f"{GROUP}/lifes/b/status?fieldManager=one", one("Life", metadata={"name": "b"}), APPLY)
    yield "tested", ("PATCH", path, [{"op": "test", "path": "/spec/n", "value": 2}, {"op": "remove", "path": "/spec/list/0"}], JSON_PATCH)
    yield "without a spec", ("POST", f"{GROUP}/lifes?dryRun=All", one("Life", metadata={"name": "b"}))
    yield "deleted", ("DELETE", path)
    yield "held longer", ("PATCH", path, {"metadata": {"finalizers": ["plain", "a/b"]}}, MERGE)
    yield "let go", ("PATCH", path, {"metadata": {"finalizers": None}}, MERGE)
    yield "gone", ("GET", path)


def rules(strict):
    """A kind before and after its rules have become stricter."""
    text = TEXT | ({"maxLength": 1} if strict else {})
    item = {"type": "object", "required": ["k"], "properties": {"k": TEXT, "v": text}}
    keyed = {"type": "array", "items": item, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"]}
    fields = {"a": text, "b": text, "keyed": keyed, "list": {"type": "array", "items": item}}
    fields |= {"new": TEXT | {"default": "d"}} if strict else {"gone": TEXT}
    return plain("Rule", {"spec": {"type": "object", "properties": fields}, "other": NUMBER, "must": NUMBER}, {"required": ["must"]} if strict else {})


LOOSE = {"a": "long", "keyed": [{"k": "1", "v": "long"}], "list": [{"k": "1", "v": "long"}], "gone": "x"}


def ratchets():
    """What was right once holds nobody up who changes something else."""
    yield "read", ("GET", f"{GROUP}/rules/a")
    more = [{"k": "2"}, {"k": "1", "v": "long"}]
    for spec in [{}, {"b": "b"}, {"b": "long"}, {"a": "longer"}, {"keyed": more}, {"list": more}, {"gone": "y"}]:
        yield json.dumps(spec), ("PATCH", f"{GROUP}/rules/a?dryRun=All", {"must": 1, "spec": spec}, MERGE)
    for change in [{}, {"other": 1}, {"metadata": {"labels": {"a": "b"}}}]:
        yield f"whole {json.dumps(change)}", ("PATCH", f"{GROUP}/rules/a?dryRun=All", change, MERGE)


def prepare(server):
    """Makes the kinds, and waits until they are served."""
    life = {"spec": ANY, "status": PAIR, "other": NUMBER}
    for definition in [
        plain("Word", {"metadata": NARROWED, "inner": INNER, "spec": {"type": "object", "properties": WORDS}}),
        plain("Shape", {"spec": {"type": "object", "properties": {name: shape[0] for name, shape in SHAPES.items()}}}),
        plain("Life", life, {"required": ["spec"]}, subresources={"status": {}}, additionalPrinterColumns=COLUMNS),
        rules(strict=False),
    ]:
        server.until("POST", DEFINITIONS, definition, status=201)
        server.until("GET", f"{GROUP}/{definition['spec']['names']['plural']}")
    server.until("POST", f"{GROUP}/rules", one("Rule", spec=LOOSE), status=201)
    server.until("PATCH", f"{DEFINITIONS}/rules.example.org", rules(strict=True), MERGE)
    server.until("POST", f"{GROUP}/rules?dryRun=All", one("Rule", metadata={"name": "b"}), status=422)
    server.until("GET", REGISTRATION)


def questions(servers):
    """Names, and how a server is asked."""
    for server in servers:
        prepare(server)
    yield "registered", lambda server: server.ask("GET", REGISTRATION)
    for area in (schemas, words, shapes, lives, ratchets):
        for name, request, *headers in area():
            yield f"{area.__name__} {name}", lambda server, request=request, headers=dict(*headers): server.ask(*request, **headers)
