"""Runs jobs as Kubernetes Jobs.

`KubernetesPayload` (task_payload.py) describes the pod, and `build_job_manifest` builds the Job
from it. `KubernetesEngine` (engine.py) implements `Engine` for one job. `KubernetesApi` is the HTTP
client, and credentials.py finds the API server and the credentials as kubectl does.

Each Job runs one pod with `backoffLimit: 0`, so Quorate decides about retries and Kubernetes does
not. A payload whose manifest changes that is rejected.
"""
