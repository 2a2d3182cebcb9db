"""Asks our API server and Kubernetes' own the same, and fails where they answer differently, unless known.txt says why they do.

    python tests/python/upstream KUBECONFIG-OF-OURS KUBECONFIG-OF-UPSTREAM

Both servers must be new, and are of no other use afterwards. With AREAS="verbs chain" in the environment, only those are asked about.
"""

import collections
import os
import pathlib
import re
import sys

import admission
import chain
import chance
import conversion
import courses
import crd_rules
import definitions
import discovery
import fields
import habits
import itself
import policies
import published
import running
import sockets
import stories
import trust
import verbs
import webhooks
from differences import differences
from server import Server


def known_differences(minor):
    """The patterns of known.txt, without the sections whose heading names another release of kube-apiserver."""
    for section in (pathlib.Path(__file__).parent / "known.txt").read_text(encoding="utf-8").split("\n## "):
        heading, *lines = section.splitlines()
        if not heading.startswith("Only with 1.") or heading == f"Only with 1.{minor}":
            yield from (re.compile(line) for line in lines if line and not line.startswith("#"))


servers = [Server(path) for path in sys.argv[1:3]]
upstream_minor = int(servers[1].get("/version")["minor"].rstrip("+"))
known = list(known_differences(upstream_minor))
# Upstream's server runs without controllers. Ours would rewrite the statuses that the requests set, so these lose their roles.
DISABLED_CONTROLLERS = """cronjob-controller device-taint-eviction-controller disruption-controller persistent-volume-binder
    resource-claim-controller storage-version-migrator-controller validatingadmissionpolicy-status-controller"""
for controller in DISABLED_CONTROLLERS.split():
    deleted = servers[0].ask("DELETE", f"/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/system:controller:{controller}")
    if deleted["code"] != 200:
        sys.exit(f"failed to delete the role binding of {controller}: {deleted}")


def compared(name, ask):
    """The differences. On a busy machine upstream may begin no watch within a second: it is asked again then, and ours never."""
    ours = ask(servers[0])
    for _ in range(3 if "timeoutSeconds=1" in name else 1):
        lines = [f"{name} => {difference}" for difference in differences(ours, ask(servers[1]))]
        if all(any(pattern.search(line) for pattern in known) for line in lines):
            break
    return lines


counts, met = collections.Counter(), set()
areas = (itself, discovery, chain, verbs, definitions, crd_rules, conversion, stories, courses, admission, policies, trust, running, sockets, habits, published, fields, chance, webhooks)
if upstream_minor < 37:
    print("skipped: the comparison of CRD rules and admission policies needs kube-apiserver 1.37")
    areas = tuple(area for area in areas if area not in (crd_rules, policies))
    known = [pattern for pattern in known if not pattern.pattern.startswith(("^rules ", "^policies "))]
chosen = os.environ.get("AREAS", "").split()
for area in (area for area in areas if area.__name__ in chosen or not chosen):
    for name, ask in area.questions(servers):
        verdict = "alike"
        for line in compared(name, ask):
            excuses = {pattern for pattern in known if pattern.search(line)}
            met |= excuses
            if not excuses:
                print(line[:1000])
            verdict = "known" if excuses and verdict != "different" else "different"
        counts[verdict] += 1
stale = [pattern.pattern for pattern in known if pattern not in met and not chosen]
for pattern in stale:
    print(f"known.txt has a difference that is none any more: {pattern}")
print(", ".join(f"{count} {verdict}" for verdict, count in counts.items()))
sys.exit(1 if counts["different"] or stale else 0)
