"""Protobuf and CBOR: upstream reads what each server writes, and each server reads what upstream writes. What they make of it is compared as JSON."""

PROTOBUF, CBOR = "application/vnd.kubernetes.protobuf", "application/cbor"
# The tags of the object in its envelope, of its metadata, and of two of these.
RAW, METADATA, UID, VERSION = 2, 1, 5, 6


def varint(number):
    """A number as protobuf writes it."""
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def number_at(message, at):
    """A number, and where it ends."""
    end = next(end for end in range(at, len(message)) if message[end] < 128) + 1
    return sum((byte & 127) << 7 * place for place, byte in enumerate(message[at:end])), end


def replaced(message, tags, change):
    """A message in which the field at the end of the tags is what `change` makes of it. It has numbers and strings of bytes, as all of Kubernetes'."""
    if not tags:
        return change(message)
    at = 0
    while at < len(message):
        key, start = number_at(message, at)
        length, inner = number_at(message, start)
        at = inner + length * (key & 7 == 2)
        if key >> 3 == tags[0]:
            field = replaced(message[inner:at], tags[1:], change)
            return message[:start] + varint(len(field)) + field + message[at:]
    return message


def both_ways(servers, media, what, written, read):
    """The two questions, if both servers have taken the object. If only one has, the other must refuse it in JSON too: that is compared elsewhere."""
    upstream, what = servers[-1], f"{media} {what}"
    answers = {server: written(server, media) for server in servers}
    taken = [head.status < 400 for head, _ in answers.values()]
    if any(taken) and not all(taken):
        yield f"refused {what}", lambda server: {"code": 200, "body": {"as in JSON": written(server, "application/json")[0].status == answers[server][0].status}}
    if all(taken):
        yield f"written {what}", lambda server: read(upstream, answers[server][1])
        yield f"read {what}", lambda server: read(server, answers[upstream][1])


def unowned(answer):
    """Owners are compared elsewhere."""
    answer["body"].get("metadata", {}).pop("managedFields", None)
    return answer


def objects(servers, what, path, new):
    """What a new object is answered with is made once more."""
    if path.endswith("/services"):
        # The address and the ports that upstream gives in a dry run cannot be asked for.
        new["spec"].setdefault("clusterIP", "10.43.200.200")
        for number, port in enumerate(new["spec"].get("ports", []) if new["spec"].get("type") in ("NodePort", "LoadBalancer") else []):
            port.setdefault("nodePort", 30123 + number)
    path += "?dryRun=All"
    for media in (PROTOBUF, CBOR):
        yield from both_ways(
            servers,
            media,
            what,
            lambda server, media: server.exchange("POST", path, new, accept=media),
            lambda server, body, media=media: unowned(server.ask("POST", path, body, media)),
        )


def statuses(servers, what, path, status):
    """What a change of a status is answered with is written over the reader's own object."""
    def read(server, body, tries=5):
        own = server.get(path)["metadata"]
        for tag, field in [(UID, "uid"), (VERSION, "resourceVersion")]:
            body = body[:4] + replaced(body[4:], [RAW, METADATA, tag], lambda _, field=field: own[field].encode())
        answer = server.ask("PUT", f"{path}?dryRun=All", body, PROTOBUF)
        if answer["code"] == 409 and tries > 0:
            # A controller of ours was faster.
            return read(server, body, tries - 1)
        return answer | {"body": answer["body"]["status"]} if answer["code"] < 400 else answer

    patch = [{"op": "add", "path": "/status", "value": status}]
    yield from both_ways(
        servers, PROTOBUF, what, lambda server, media: server.exchange("PATCH", f"{path}?dryRun=All", patch, "application/json-patch+json", accept=media), read
    )
