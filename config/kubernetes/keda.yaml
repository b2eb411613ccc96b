# Lets KEDA (2.8 or later) run as many workers as `quorate scaling` asks for.
#
#     kubectl apply -f config/kubernetes/keda.yaml
#
# `python -m chaos.sim.scaling keda` runs this file by the rules in the documents of KEDA and Kubernetes; it has not run there.
# For one pool: `quorate scaling` shows its name, `quorate worker --label pool=NAME` gives it one. The key needs the role
# viewer. KEDA picks the pods that end: let `--grace-seconds` and `terminationGracePeriodSeconds` of the workers be as long
# as their jobs, or use scale.sh, which lets idle ones go first.

apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata: {name: quorate}
spec:
  secretTargetRef:
    - {parameter: apiKey, name: quorate, key: admin_key}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {name: quorate-worker}
spec:
  scaleTargetRef: {name: quorate-worker}
  minReplicaCount: 0
  maxReplicaCount: 100
  pollingInterval: 5
  # Up at once, down after ten calm minutes; from one to none as well.
  cooldownPeriod: 600
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleUp:
          stabilizationWindowSeconds: 0
          # Else the pods double every 15 s at most, and nine o'clock is over.
          policies: [{type: Pods, value: 100, periodSeconds: 15}]
        scaleDown: {stabilizationWindowSeconds: 600}
  triggers:
    - type: metrics-api
      metadata:
        # KEDA asks from a namespace of its own: in place of `default.svc` name that of the nodes.
        url: "http://quorate-api.default.svc:8000/v1/scaling?pool=default&target_seconds=60"
        valueLocation: "items.0.wanted_workers"
        targetValue: "1"
        authMode: apiKey
        method: header
        keyParamName: X-Quorate-Key
      authenticationRef: {name: quorate}
    # In place of the first, where Prometheus scrapes all nodes:
    # - type: prometheus
    #   metadata:
    #     serverAddress: http://prometheus.monitoring.svc:9090
    #     query: max(max_over_time(quorate_pool_workers{pool="default",kind="wanted"}[1m]))
    #     threshold: "1"
