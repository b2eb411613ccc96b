#!/bin/sh
# Scales the Deployment $DEPLOYMENT (default: quorate-worker). Pods of draining workers are removed first.
# They finish their jobs within `--grace-seconds` of the workers and `terminationGracePeriodSeconds` of the pods.
#
#     quorate scaling run --pool default --command 'config/kubernetes/scale.sh {workers} {released}'
#
# For a pool of the Helm chart, set `replicas: external` and DEPLOYMENT=quorate-worker-POOL.
set -efu
IFS=,
workers=$1 released=${2-}
set --
for pod in $released; do
  set -- "$@" "pod/$pod"
done
# One call, for speed: a drained worker's container restarts and would take jobs again. Some pods may already be gone.
test $# -eq 0 || kubectl annotate --overwrite "$@" controller.kubernetes.io/pod-deletion-cost=-100 || true
exec kubectl scale "deployment/${DEPLOYMENT:-quorate-worker}" "--replicas=$workers"
