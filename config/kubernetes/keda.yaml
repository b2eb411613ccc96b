# Lets KEDA (2.8 or later) run as many workers as `quorate scaling` asks for.
#
#     kubectl create secret generic quorate-viewer --from-literal=key="$(quorate access create keda --role viewer --no-json)"
#     kubectl apply -f config/kubernetes/keda.yaml
#
# This file has not run on a real KEDA. `python -m chaos.sim.scaling keda` simulates it from the KEDA and Kubernetes docs.
# It scales one pool. `quorate scaling` lists the pools, and `quorate worker --label pool=NAME` names one.
# Scaling down may stop busy pods, so set the workers' `--grace-seconds` and `terminationGracePeriodSeconds`
# to cover the longest job, or use scale.sh, which removes idle workers first.

apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata: {name: quorate}
spec:
  secretTargetRef:
    - {parameter: apiKey, name: quorate-viewer, key: key}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {name: quorate-worker}
spec:
  scaleTargetRef: {name: quorate-worker}
  minReplicaCount: 0
  maxReplicaCount: 100
  pollingInterval: 5
  # Scale up immediately. Scale down, also to zero, after ten minutes of lower demand.
  cooldownPeriod: 600
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleUp:
          stabilizationWindowSeconds: 0
          # By default the number of pods only doubles every 15 s, which is too slow for a burst.
          policies: [{type: Pods, value: 100, periodSeconds: 15}]
        scaleDown: {stabilizationWindowSeconds: 600}
  triggers:
    - type: metrics-api
      metadata:
        # KEDA runs in its own namespace. Replace `default` in `default.svc` with the nodes' namespace.
        url: "http://quorate-api.default.svc:8000/v1/scaling?pool=default&target_seconds=60"
        valueLocation: "items.0.wanted_workers"
        targetValue: "1"
        authMode: apiKey
        method: header
        keyParamName: X-Quorate-Key
      authenticationRef: {name: quorate}
    # An alternative trigger, if Prometheus scrapes all nodes:
    # - type: prometheus
    #   metadata:
    #     serverAddress: http://prometheus.monitoring.svc:9090
    #     query: max(max_over_time(quorate_pool_workers{pool="default",kind="wanted"}[1m]))
    #     threshold: "1"
