"""What a server says of itself: resources, their columns and field selectors, paths and schemas in OpenAPI."""

from fields import TABLE

# Fields that some kind can be selected by.
SELECTORS = """metadata.namespace spec.nodeName status.phase status.podIP status.podIPs spec.hostNetwork spec.unschedulable type reason source
    spec.type spec.clusterIP status.replicas status.successful spec.signerName spec.driver involvedObject.name regarding.name name""".split()


def without_prose(value):
    """Descriptions are reworded from release to release; the order of lists, and how a reference is wrapped, mean nothing."""
    if isinstance(value, dict):
        value = {key: part for key, part in value.items() if key != "allOf"} | value["allOf"][0] if isinstance(value.get("allOf"), list) else value
        return {key: without_prose(part) for key, part in value.items() if not (key == "description" and isinstance(part, str))}
    if isinstance(value, list):
        parts = [without_prose(part) for part in value]
        is_named = parts and all(isinstance(part, dict) and "name" in part for part in parts)
        return {part["name"]: part for part in parts} if is_named else sorted(parts, key=str)
    return value


def openapi(root, upstream):
    """What generators of clients and kubectl take from a document. Types and fields that upstream does not have yet are left out."""
    known = upstream.get(f"/openapi/v3{root}")["components"].get("schemas", {})

    def pick(document):
        operations = {}
        for path, item in document["paths"].items():
            for method, operation in ((method, operation) for method, operation in item.items() if method != "parameters"):
                parameters = " ".join(sorted(one["name"] for one in item.get("parameters", []) + operation.get("parameters", [])))
                brief = {"parameters": parameters, "responses": " ".join(operation["responses"]), "requestBody": "requestBody" in operation}
                operations[f"{method} {path}"] = operation | brief
        schemas = {name: schema for name, schema in document["components"].get("schemas", {}).items() if name in known}
        for name, schema in schemas.items():
            schema["properties"] = {field: schema.get("properties", {}).get(field) for field in known[name].get("properties", {})}
        return {"operations": operations, "schemas": schemas, "security": document["components"]["securitySchemes"]}

    return described(f"/openapi/v3{root}", pick)


def outline(document):
    """What version 2 calls its operations, and how it has clients say who they are."""
    items = ((path, item) for path, item in document["paths"].items() if "example.com" not in path)
    names = {f"{method} {path}": one["operationId"] for path, item in items for method, one in item.items() if method != "parameters"}
    return names | {key: document[key] for key in ["security", "securityDefinitions"]}


def described(path, pick=lambda body: body, **headers):
    """The question for a part of a document."""
    return lambda server: {"code": 200, "body": without_prose(pick(server.get(path, **headers)))}


def questions(servers):
    """Names, and how a server is asked."""
    upstream = servers[-1]
    groups = [group for group in upstream.get("/apis")["groups"] if not group["name"].endswith("example.com")]
    yield "openapi /openapi/v2", described("/openapi/v2", outline)
    yield from ((f"openapi /{root}", openapi(f"/{root}", upstream)) for root in upstream.get("/openapi/v3")["paths"] if "example.com" not in root)
    for root in ["/api/v1"] + [f"/apis/{version['groupVersion']}" for group in groups for version in group["versions"]]:
        yield f"discovery {root}", described(root)
        for resource in upstream.get(root)["resources"]:
            if "watch" in resource["verbs"]:
                path = f"{root}/{resource['name']}?labelSelector=none"
                yield f"columns {path}", described(path, lambda table: dict(enumerate(table["columnDefinitions"])), accept=TABLE)
                for field in SELECTORS:
                    yield f"selectors {path} {field}", lambda server, path=f"{path}&fieldSelector={field}=x": server.ask("GET", path)
