"""What OpenAPI says of custom kinds, in both of its versions: kubectl checks some manifests by that."""

import json

from chain import soon
from courses import definition
from discovery import without_prose
from verbs import DEFINITIONS, NUMBER, TEXT

GROUP = "published.example"
OPEN, EMBEDDED, EITHER = ({f"x-kubernetes-{word}": True} for word in ["preserve-unknown-fields", "embedded-resource", "int-or-string"])
NULLABLE = {"nullable": True}


def structure(**fields):
    """An object with these fields."""
    return {"type": "object", "properties": fields}


SOME, TEXTS = structure(a=TEXT), {"type": "array", "items": TEXT}
SCHEMAS = {
    "Open": {"type": "object"} | OPEN,
    "Ajar": SOME | OPEN,
    "Inner": structure(a=SOME | OPEN, b=TEXTS | OPEN, c=OPEN, d=TEXT | OPEN, e={"type": "array", "items": SOME | OPEN}),
    "Null": structure(a=TEXT | NULLABLE, b=SOME | NULLABLE, c=TEXTS | NULLABLE, d=TEXT) | {"required": ["a", "d"]},
    "Map": structure(a={"type": "object", "additionalProperties": TEXT | NULLABLE, "required": ["x"]}, b={"type": "object", "additionalProperties": True}),
    "Nest": structure(a=SOME | EMBEDDED, b={"type": "object"} | EMBEDDED | OPEN, c=SOME | EMBEDDED | {"required": ["a", "kind"]}),
    "Either": structure(a=EITHER, b=EITHER | {"anyOf": [NUMBER, TEXT]}, c=EITHER | {"anyOf": [{"minimum": 1}]}, d=EITHER | {"allOf": [{"anyOf": [NUMBER, TEXT]}]}),
    "Choice": structure(a=SOME | {"oneOf": [{"required": ["a"]}], "not": {"maxProperties": 0}}, b=TEXT | {"enum": ["x"], "pattern": "x", "format": "uri"}),
    "Word": structure(default=TEXT | {"default": "x", "example": "y", "title": "z"}, example=OPEN | {"default": {"$ref": "a/b", "c": 1}}),
    "Selected": SOME,
}


def described(server, kind, is_v2):
    """The type of a kind, and that of its lists."""
    path = "/openapi/v2" if is_v2 else f"/openapi/v3/apis/{GROUP}/v1"
    name = f"example.published.v1.{kind}"
    document = soon(lambda: (text := server.send("GET", path)[1]).count(f'"{name}"') and json.loads(text))
    types = document["definitions"] if is_v2 else document["components"]["schemas"]
    return {"code": 200, "body": without_prose({"one": types[name], "list": types.get(f"{name}List")})}


def questions(servers):
    """Names, and how a server is asked."""
    for server in servers:
        for kind, schema in SCHEMAS.items():
            version = {"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}
            version["selectableFields"] = [{"jsonPath": ".a"}] if kind == "Selected" else None
            head, text = server.send("POST", DEFINITIONS, definition(f"{kind.lower()}s", kind, [version], GROUP))
            assert head.status == 201, text
    for kind in SCHEMAS:
        for is_v2 in (True, False):
            yield f"published {kind} v{3 - is_v2}", lambda server, kind=kind, is_v2=is_v2: described(server, kind, is_v2)
