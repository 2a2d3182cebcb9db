"""Where two answers differ, as lines that a person can read and a pattern can match."""

import json
import re

# Upstream shows structures, and how they have changed, by the names that they have inside of it.
INSIDES = [
    (re.compile(r"(?<= value: )(null|[{\[].*[}\]])(?=: |$)|(?<=^patch: Invalid value: )\"\{.*\}\""), "…"),
    (re.compile(r"\n.*", re.DOTALL), ""),
]


def outside(complaint):
    """A complaint without the structure that it is about."""
    for pattern, stand_in in INSIDES:
        complaint = pattern.sub(stand_in, complaint)
    return complaint


def between(ours, upstream, path=""):
    """`PATH: OURS != UPSTREAM`; of sets, `only ours: …` and `only upstream: …`. A field that is null is one that is not there."""
    if ours == upstream:
        return
    if isinstance(ours, set) and isinstance(upstream, set):
        ours, upstream = set(map(outside, ours)), set(map(outside, upstream))
        yield from (f"only ours: {one}" for one in sorted(ours - upstream))
        yield from (f"only upstream: {one}" for one in sorted(upstream - ours))
    elif isinstance(ours, dict) and isinstance(upstream, dict):
        for key in sorted(ours.keys() | upstream.keys()):
            yield from between(ours.get(key), upstream.get(key), f"{path}.{key}")
    elif isinstance(ours, list) and isinstance(upstream, list) and len(ours) == len(upstream):
        for index, pair in enumerate(zip(ours, upstream)):
            yield from between(*pair, f"{path}.{index}")
    else:
        yield f"{path}: {json.dumps(ours, default=sorted)} != {json.dumps(upstream, default=sorted)}"


def complaints(answer):
    """What an answer holds against its request."""
    if answer["code"] < 400:
        return set()
    message = answer["body"].get("message") if isinstance(answer["body"], dict) else answer["body"]
    return message if isinstance(message, set) else {f"{answer['code']} {message}"}


def differences(ours, upstream):
    """Where one refuses and the other does not, the reasons say all."""
    if ours["code"] != upstream["code"]:
        reasons = list(between(complaints(ours), complaints(upstream))) or ["for no other reason"]
        return [f"{ours['code']} != {upstream['code']}, {reason}" for reason in reasons]
    return list(between(ours, upstream))
