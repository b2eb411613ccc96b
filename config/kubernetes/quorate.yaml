# Three nodes and their workers. Build the image from config/docker/Dockerfile.
#
#     quorate cluster keygen keys
#     kubectl create secret generic quorate --from-file=cluster_secret=keys/cluster_secret \
#       --from-file=admin_key=keys/admin.key --from-file=worker_key=keys/worker.key
#     kubectl apply -f config/kubernetes/quorate.yaml
#
# The API requires a key. Use keys/admin.key yourself. The workers get only their own key.

apiVersion: v1
kind: Service
metadata: {name: quorate}
spec:
  clusterIP: None
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app: quorate}
  ports:
    - {name: raft, port: 7001}
    - {name: http, port: 8000}
---
apiVersion: v1
kind: Service
metadata: {name: quorate-api}
spec:
  selector: {app: quorate}
  ports:
    - {name: http, port: 8000}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: quorate}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: quorate}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: quorate}
spec:
  serviceName: quorate
  # Changing this number adds no member. See docs/run/members.md.
  replicas: 3
  # No node of a new cluster is ready until all run, so the nodes must start together.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: quorate}}
  template:
    metadata: {labels: {app: quorate}}
    spec:
      # Covers 5 s for new requests to stop, 2 s for the leadership transfer, and 5 s for requests in flight.
      terminationGracePeriodSeconds: 30
      # Service links would add QUORATE_* variables, which is also the prefix of the settings.
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, runAsUser: 10001, fsGroup: 10001}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: {matchLabels: {app: quorate}}
      containers:
        - name: node
          image: quorate
          args: ["node"]
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: QUORATE_LISTEN, value: "0.0.0.0:7001"}
            - {name: QUORATE_HTTP, value: "0.0.0.0:8000"}
            - {name: QUORATE_ADVERTISE, value: "$(POD).quorate:7001"}
            - {name: QUORATE_ADVERTISE_HTTP, value: "$(POD).quorate:8000"}
            - {name: QUORATE_PEERS, value: "quorate-0.quorate:7001,quorate-1.quorate:7001,quorate-2.quorate:7001"}
            - {name: QUORATE_CLUSTER_SECRET_FILE, value: /run/secrets/quorate/cluster_secret}
            - {name: QUORATE_ACCESS_KEY_FILE, value: /run/secrets/quorate/admin_key}
            - {name: QUORATE_WORKER_KEY_FILE, value: /run/secrets/quorate/worker_key}
            - {name: QUORATE_UNREADY_SECONDS, value: "5"}
          ports:
            - {name: raft, containerPort: 7001}
            - {name: http, containerPort: 8000}
          readinessProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 2}
          # Loading a large snapshot is slow. After startup, a stalled node exits by itself.
          startupProbe: {httpGet: {path: /livez, port: http}, periodSeconds: 5, failureThreshold: 120}
          livenessProbe: {httpGet: {path: /livez, port: http}, periodSeconds: 10, failureThreshold: 6}
          # At 90 % of the limit new jobs are refused.
          resources: {requests: {cpu: 500m, memory: 1Gi}, limits: {memory: 2Gi}}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: secret, mountPath: /run/secrets/quorate, readOnly: true}
      volumes:
        - {name: secret, secret: {secretName: quorate, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: quorate-worker}
spec:
  replicas: 2
  selector: {matchLabels: {app: quorate-worker}}
  template:
    metadata: {labels: {app: quorate-worker}}
    spec:
      # The jobs' grace period, plus 5 s to hand back unfinished jobs.
      terminationGracePeriodSeconds: 605
      # Service links would add QUORATE_* variables, which is also the prefix of the settings.
      enableServiceLinks: false
      containers:
        - name: worker
          # To run your own tasks, use an image that contains them and the command `worker tasks:app`.
          image: quorate
          # Keep the label: keda.yaml and scale.sh find these workers by their pool's name.
          args: ["worker", "--grace-seconds", "600", "--label", "pool=default"]
          env:
            - {name: QUORATE_WORKER_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: QUORATE_NODES, value: "http://quorate-0.quorate:8000,http://quorate-1.quorate:8000,http://quorate-2.quorate:8000"}
            - {name: QUORATE_KEY, valueFrom: {secretKeyRef: {name: quorate, key: worker_key}}}
