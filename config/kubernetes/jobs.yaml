# Lets workers run pods for jobs: `quorate worker --kubernetes jobs`, with `serviceAccountName: quorate-worker` in the
# pods of the Deployment quorate-worker, which is in the namespace `default` here.
#
#     kubectl create namespace jobs
#     kubectl apply -f config/kubernetes/jobs.yaml
#
# Anyone who can submit the task `kubernetes` can use all secrets, volumes and service accounts in the namespace
# `jobs`. Restrict the namespace with a ResourceQuota and the label pod-security.kubernetes.io/enforce=restricted.

apiVersion: v1
kind: ServiceAccount
metadata: {name: quorate-worker, namespace: default}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: quorate-worker, namespace: jobs}
rules:
  - {apiGroups: [batch], resources: [jobs], verbs: [create, get, list, delete]}
  - {apiGroups: [""], resources: [pods], verbs: [list, watch, delete]}
  - {apiGroups: [""], resources: [pods/log], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: quorate-worker, namespace: jobs}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: quorate-worker}
subjects:
  - {kind: ServiceAccount, name: quorate-worker, namespace: default}
