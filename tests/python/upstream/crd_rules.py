"""CEL rules in CRDs: compile errors, cost errors, evaluation errors and ratcheting."""

import json
import re
from collections.abc import Callable, Iterator
from typing import Any

from server import Server

Json = dict[str, Any]
Question = tuple[str, Callable[[Server], Json]]

CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
OBJECTS = "/apis/rules.example.org/v1/widgets"
MERGE_PATCH = "application/merge-patch+json"
RULES = "x-kubernetes-validations"
INT: Json = {"type": "integer"}
STRING: Json = {"type": "string"}
SHORT: Json = STRING | {"maxLength": 20}
OPEN: Json = {"x-kubernetes-preserve-unknown-fields": True}


def ruled(schema: Json, *rules: str | Json) -> Json:
    """The schema with rules, each given as an expression or as a whole entry."""
    return schema | {RULES: [{"rule": rule} if isinstance(rule, str) else rule for rule in rules]}


def struct(**properties: Json) -> Json:
    return {"type": "object", "properties": properties}


def list_of(items: Json, **keywords: Any) -> Json:
    return {"type": "array", "items": items} | keywords


def map_of(values: Json, **keywords: Any) -> Json:
    return {"type": "object", "additionalProperties": values} | keywords


def map_list(items: Json) -> Json:
    return list_of(items | {"required": ["name"]}, maxItems=10) | {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]}


def crd(root: Json, plural: str = "widgets") -> Json:
    version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": root}, "subresources": {"status": {}}}
    names = {"plural": plural, "kind": plural.title()[:-1]}
    spec = {"group": "rules.example.org", "scope": "Cluster", "names": names, "versions": [version]}
    return {"metadata": {"name": f"{plural}.rules.example.org"}, "spec": spec}


def ask(server: Server, *request: Any) -> Json:
    """Asks so that every line of a compile error is compared, but not the number in upstream's name for the type of `self`."""
    answer: Json = server.ask(*request)
    body = answer["body"]
    if isinstance(body.get("message"), set):
        body["message"] = {re.sub(r"selfType\d+", "selfType", cause).replace("\n", " ") for cause in body["message"]}
    elif answer["code"] < 400:
        del body["metadata"]
    return answer


PAIR = struct(a=INT, b=SHORT)
NAMED = struct(name=SHORT, size=INT)
QUADRATIC = "self.all(a, self.all(b, a == b))"
EXPRESSIONS = [
    "self.a > 0", "self.c > 0", "self.a", "self.a > 'x'", "self.a >", "self == 1", "other", "dyn(self.a)", "has(self.a) && has(self.c)",
    "self.b.matches('[')", "self.b.unknown()", "duration('x') > duration('1s')", "[1, 'a'].size() > 0", "self.?a.orValue(1) > 0",
    "self == oldSelf", "oldSelf.hasValue()", "self.a > 0 &&\nself.a < 5", " ",
]  # fmt: skip
RULE_FIELDS: list[Json] = [
    *({"message": text} for text in (" ", "a\nb", "a\n")),
    *({"messageExpression": text} for text in (" ", "self.a", "self.c", "'a' +", "self.b", "'a' + string(self.a)", "oldSelf.b")),
    *({"reason": text} for text in ("FieldValueRequired", "InternalError")),
    *({"fieldPath": text} for text in (".a", "['a']", "a", ".c", ".a.b", ".", " ", ".a\n", "[a]", "['a'", r"['\x']")),
    *({"optionalOldSelf": flag} for flag in (True, False)),
]
# Each is the schema of `spec` in a CRD.
SPEC_SCHEMAS: list[Json] = [
    *(ruled(PAIR, expression) for expression in EXPRESSIONS),
    *(ruled(PAIR, {"rule": "self.a > 0"} | fields) for fields in RULE_FIELDS),
    *(ruled(PAIR, {"rule": rule, "optionalOldSelf": True}) for rule in ("oldSelf.hasValue()", "self == oldSelf")),
    # Types.
    ruled(OPEN, "true"),
    ruled(list_of(OPEN), "self.size() > 0"),
    ruled(PAIR | OPEN, "self.c > 0"),
    ruled(struct(a=OPEN), "has(self.a)"),
    ruled({"x-kubernetes-int-or-string": True}, "self == 1 || self == 'a'"),
    ruled(PAIR | {"x-kubernetes-embedded-resource": True}, "self.kind == self.metadata.name", "has(self.metadata.labels)"),
    ruled(struct(**{"a-b": INT, "namespace": INT, "1": ruled(INT, "self.a")}), "self.a__dash__b == self.__namespace__", "self.namespace > 0"),
    *(ruled(STRING | {"format": name}, "self == 'a'") for name in ("byte", "date", "date-time", "duration", "uuid")),
    # Where rules and `oldSelf` are allowed.
    *(PAIR | {keyword: [ruled({}, "true")]} for keyword in ("allOf", "anyOf", "oneOf")),
    list_of(list_of(ruled(INT, "self == oldSelf"), maxItems=5), maxItems=5),
    list_of(ruled(INT, "self == oldSelf"), maxItems=5) | {"x-kubernetes-list-type": "set"},
    map_list(ruled(NAMED, "self.size >= oldSelf.size")),
    map_of(ruled(INT, "self >= oldSelf"), maxProperties=5),
    # A malformed rule keeps those above it from being compiled, but not those beside it.
    ruled(struct(a=ruled(INT, {"rule": "true", "message": " "}), b=ruled(INT, "b")), "c"),
    # Defaults.
    *(ruled(INT | {"default": 1}, rule) for rule in ("self > 0", "self > 1", "self > oldSelf", "self.a", "self / 0 == 1")),
    ruled(INT | {"default": 1}, {"rule": "oldSelf.hasValue()", "optionalOldSelf": True}),
    struct(a=ruled(INT, "self > 1")) | {"default": {"a": 1}},
    map_of(ruled(INT | {"default": 1}, "self > 1"), maxProperties=5),
    # Estimated costs.
    *(ruled(list_of(INT, maxItems=limit), QUADRATIC) for limit in (100, 1400, 1500, 2000, 5000, 100_000)),
    ruled(list_of(INT), QUADRATIC),
    ruled(list_of(INT, maxItems=1100), *(f"{QUADRATIC} || self.size() == {number}" for number in range(4)), *["self.all(a, self.all(b, a <= b))"] * 14),
    *(list_of(ruled(items, "self.contains('abc')"), **bound) for items in (STRING, SHORT) for bound in ({}, {"maxItems": 50})),
    map_of(ruled(struct(a=STRING) | {"required": ["a"]}, "self.a.startsWith('a') && self.a.size() < 5")),
    map_of(list_of(ruled(SHORT, "self.matches('^[a-z]+$')"), maxItems=2000), maxProperties=1000),
    ruled(map_of(STRING), "self.all(key, self[key].contains(key))"),
    ruled(list_of(STRING | {"enum": ["a", "bb"]}), "self.all(item, item == 'a')"),
    ruled(list_of(INT, maxItems=2000), {"rule": "true", "messageExpression": f"{QUADRATIC} ? 'a' : 'b'"}),
]

POSITIVE = ruled(INT, "self > 0")
IMMUTABLE = "self == oldSelf"
MESSAGES = ("'a is %d'.format([self.a])", "self.b", "string(1 / (self.a - self.a))", "' '", r"'a\nb'", "oldSelf.b")
# This search has a quadratic cost but takes no time. An enum bounds the estimate more tightly than maxLength does.
SEARCH = "self.contains(self)"
LONG: Json = STRING | {"enum": ["a" * 9000, "a" * 11_000]}
# The fields of a Widget's spec: each with its schema, and values. Each value is created, and is updated to each of the others.
FIELDS: dict[str, tuple[Json, list[Any]]] = {
    "positive": (POSITIVE, [1, 0, -1]),
    "nullable": (ruled(INT | {"nullable": True}, "self > 0", "self >= oldSelf"), [None, 2, 0]),
    "number": (ruled({"type": "number"}, "self > 1.0"), [1, 0.5, 2]),
    "either": (ruled({"x-kubernetes-int-or-string": True}, "self > 1", "type(self) == string"), [1, "a"]),
    "time": (ruled(STRING | {"format": "date-time"}, "self.getFullYear() > 2019"), ["2020-01-01T00:00:00Z", "2020-01-01T00:00:00+02:00", "a"]),
    "duration": (ruled(STRING | {"format": "duration"}, "self < duration('1h')"), ["1m", "2h"]),
    "missing": (ruled(PAIR, "self.a > 0", {"rule": "10 / self.a > 1", "message": "too large"}), [{}, {"a": 0}, {"a": 1}]),
    "messages": (
        ruled(PAIR, *({"rule": f"self.a > {index}", "message": f"static {index}", "messageExpression": text} for index, text in enumerate(MESSAGES))),
        [{"a": 0}, {"a": 0, "b": " text "}],
    ),
    "reasons": (ruled(INT, *({"rule": "self > 0", "reason": f"FieldValue{name}"} for name in ("Required", "Forbidden", "Duplicate", "Invalid"))), [0]),
    "paths": (ruled(struct(a=PAIR, m=map_of(INT)), *({"rule": "false", "fieldPath": path} for path in (".a.b", ".m['x.y']", ".m.x"))), [{}]),
    "key": (ruled(map_of(INT), {"rule": "'x' in self", "fieldPath": ".x", "reason": "FieldValueDuplicate"}), [{"y": 1}]),
    "immutable": (ruled(PAIR, IMMUTABLE), [{"a": 1}, {"a": 1, "b": ""}]),
    "optional": (
        ruled(INT, {"rule": "self > oldSelf.orValue(0)", "optionalOldSelf": True, "messageExpression": "string(oldSelf.value())"}),
        [0, 1],
    ),
    "set": (ruled(list_of(INT, maxItems=5) | {"x-kubernetes-list-type": "set"}, IMMUTABLE), [[1, 2], [2, 1], [1]]),
    "map": (map_of(ruled(INT, "self > 0", "self >= oldSelf"), maxProperties=5), [{"a": 0}, {"a": 0, "b": 2}, {"b": 1}]),
    "atomic": (list_of(POSITIVE, maxItems=3), [[0, 1], [0, 2], [0, 0, 0, 0]]),
    "keyed": (
        ruled(map_list(ruled(NAMED, "self.size > 0", "self.size >= oldSelf.size")), "self.size() < 2"),
        [[{"name": name, "size": size} for name, size in items] for items in ([("a", 0), ("b", 2)], [("b", 2), ("a", 0)], [("a", 0), ("b", 1)], [("c", 0)])],
    ),
    "open": (ruled(PAIR | OPEN, "self.a > 0"), [{"a": 0}, {"a": 0, "unknown": 1}]),
    "blocked": (ruled(struct(a=INT | {"minimum": 0}, b=SHORT | {"enum": ["b"]}) | {"required": ["a"]}, "false"), [{"a": -1}, {}, {"a": "a"}, {"a": 1, "b": "c"}]),
    "calllimit": (ruled(LONG, SEARCH, "false"), ["a" * 11_000]),
    "messagelimit": (ruled(LONG, {"rule": "false", "messageExpression": f"{SEARCH} ? 'a' : 'b'"}), ["a" * 11_000]),
    "budget": (ruled(LONG, *[SEARCH] * 15), ["a" * 9000]),
}
# Updates of these are not compared, because upstream ratchets the exceeded limit of a message expression.
EXPENSIVE = ("calllimit", "messagelimit", "budget")
ROOT = ruled(
    struct(spec=struct(**{name: schema for name, (schema, _) in FIELDS.items()}), status=struct(ready=POSITIVE)),
    "self.metadata.name != 'refused'",
    {"rule": "self.kind + self.apiVersion == 'Widgetrules.example.org/v1'"},
    {"rule": "self.?status.ready.orValue(0) < 5", "fieldPath": ".status.ready"},
)


def widget(name: str, spec: Json) -> Json:
    return {"apiVersion": "rules.example.org/v1", "kind": "Widget", "metadata": {"name": name}, "spec": spec}


def install(server: Server) -> None:
    """Stores an object for each value while the CRD has no rules, and then adds the rules."""
    server.until("POST", CRDS, crd(struct() | OPEN), status=201)
    server.until("POST", OBJECTS, widget("refused", {}), status=201)
    for name, (_, values) in FIELDS.items():
        for index, value in enumerate(values):
            server.until("POST", OBJECTS, widget(f"{name}-{index}", {name: value}), status=201)
    server.until("PATCH", f"{CRDS}/widgets.rules.example.org", {"spec": crd(ROOT)["spec"]}, MERGE_PATCH)
    server.until("POST", f"{OBJECTS}?dryRun=All", widget("new", {"positive": 0}), status=422)


def requests() -> Iterator[tuple[str, tuple[Any, ...]]]:
    for schema in SPEC_SCHEMAS:
        yield f"CRD {json.dumps(schema)[:300]}", ("POST", f"{CRDS}?dryRun=All", crd(struct(spec=schema), "gadgets"))
    for name, (_, values) in FIELDS.items():
        for index, new in enumerate(values):
            yield f"create {name}-{index}", ("POST", f"{OBJECTS}?dryRun=All", widget("new", {name: new}))
            patch = [{"op": "replace", "path": "/spec", "value": {name: new}}, {"op": "add", "path": "/metadata/labels", "value": {"a": "b"}}]
            for old in range(0 if name in EXPENSIVE else len(values)):
                yield f"update {name}-{old} to {index}", ("PATCH", f"{OBJECTS}/{name}-{old}?dryRun=All", patch, "application/json-patch+json")
    yield "update against a root rule", ("PATCH", f"{OBJECTS}/refused?dryRun=All", {"metadata": {"labels": {"a": "b"}}}, MERGE_PATCH)
    for name in ("positive-0", "positive-1"):
        for ready in (0, 1, 5):
            yield f"status {name} {ready}", ("PATCH", f"{OBJECTS}/{name}/status?dryRun=All", {"status": {"ready": ready}}, MERGE_PATCH)
    wrong = crd(ruled(ROOT, "self.unknown"))["spec"]
    yield "CRD update", ("PATCH", f"{CRDS}/widgets.rules.example.org?dryRun=All", {"spec": wrong}, MERGE_PATCH)


def questions(servers: list[Server]) -> Iterator[Question]:
    for server in servers:
        install(server)
    for name, request in requests():
        yield f"rules {name}", lambda server, request=request: ask(server, *request)
    for server in servers:
        server.until("DELETE", f"{CRDS}/widgets.rules.example.org")
        server.until("GET", f"{CRDS}/widgets.rules.example.org", status=404)
