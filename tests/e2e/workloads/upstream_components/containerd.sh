#!/usr/bin/env bash
# Starts containerd on an empty host, with the configuration and the images of a worker: containerd.sh WORKER_DIR OWN_DIR CGROUP IMAGE_ARCHIVE...
set -euo pipefail
worker=$1/agent/containerd own=$2/agent/containerd cgroup=$3

mkdir -p "$own" "$2/agent/cni/conf"
sed "s|$1/|$2/|g" "$worker/config.toml" >"$own/config.toml"
shift 3
# The kubelet does not create the parent cgroup of its pods.
findmnt --noheadings --list --types cgroup,cgroup2 --output TARGET | while read -r hierarchy; do mkdir -p "$hierarchy$cgroup"; done
setsid --fork containerd --config "$own/config.toml" >"$own/containerd.log" 2>&1 </dev/null
until ctr --address "$own/c.sock" version >/dev/null 2>&1; do sleep 0.1; done

ctr --address "$worker/c.sock" --namespace k8s.io images export "$own/pause.tar" tricorn.local/pause:1
for archive in "$own/pause.tar" "$@"; do
    ctr --address "$own/c.sock" --namespace k8s.io images import "$archive"
done
