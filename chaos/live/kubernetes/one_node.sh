#!/usr/bin/env bash
# A real Kubernetes of one node on a plain machine, as root, in a network namespace of its own: it reaches nothing else.
#
#     chaos/live/kubernetes/one_node.sh up quorate.tar    # an archive, as `podman save` writes it, of config/docker/Dockerfile
#     chaos/live/kubernetes/one_node.sh run kubectl get pods
#     chaos/live/kubernetes/one_node.sh down
#
# Its programs are Debian's and conda-forge's; `micromamba` has to be there.
set -euo pipefail
programs=/opt/quorate-kubernetes home=/var/lib/quorate-kubernetes space=quorate-kubernetes
socket=/run/$space/containerd.sock node=10.88.76.1 pods=10.88.77.0/24 services=10.96.0.0/16
export PATH=$programs/bin:$PATH KUBECONFIG=$home/kubeconfig

within() { nsenter --net="/run/netns/$space" "$@"; }
begin() {
  setsid nohup nsenter --net="/run/netns/$space" "$@" > "$home/log/$1.log" 2>&1 < /dev/null &
  echo $! > "$home/log/$1.pid"
}
until_true() {
  for _ in $(seq 200); do "$@" > /dev/null 2>&1 && return; sleep 0.3; done
  echo "never succeeded: $*" >&2
  return 1
}

install_programs() {
  test -x $programs/bin/coredns || micromamba create -y -q -p $programs -c conda-forge \
    kubernetes-server=1.33 kubernetes-node=1.33 kubernetes-client=1.33 etcd coredns
  command -v containerd iptables busybox > /dev/null && test -d /usr/lib/cni || RUNLEVEL=1 apt-get install -qq -y \
    --no-install-recommends containerd runc containernetworking-plugins iptables busybox-static
}

configure() {
  mkdir -p $home/{log,cni,kubelet,volumes} /run/$space
  openssl genrsa -out $home/accounts.key 2048 2> /dev/null
  openssl rsa -in $home/accounts.key -pubout -out $home/accounts.pub 2> /dev/null
  token=$(openssl rand -hex 16)
  echo "$token,admin,1,system:masters" > $home/tokens.csv
  cat > $KUBECONFIG <<X
{"apiVersion": "v1", "kind": "Config", "current-context": "it",
 "clusters": [{"name": "it", "cluster": {"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": true}}],
 "users": [{"name": "it", "user": {"token": "$token"}}],
 "contexts": [{"name": "it", "context": {"cluster": "it", "user": "it"}}]}
X
  cat > $home/containerd.toml <<X
version = 2
root = "$home/containerd"
state = "/run/$space/containerd"
[grpc]
  address = "$socket"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/busybox:1"
  restrict_oom_score_adj = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/usr/lib/cni"
    conf_dir = "$home/cni"
X
  cat > $home/cni/bridge.conflist <<X
{"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isGateway": true,
  "ipam": {"type": "host-local", "ranges": [[{"subnet": "$pods"}]], "routes": [{"dst": "0.0.0.0/0"}]}}]}
X
  cat > $home/kubelet.json <<X
{"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration", "address": "$node",
 "authentication": {"anonymous": {"enabled": true}, "webhook": {"enabled": false}},
 "authorization": {"mode": "AlwaysAllow"}, "cgroupDriver": "cgroupfs", "enforceNodeAllocatable": [],
 "failSwapOn": false, "failCgroupV1": false, "containerRuntimeEndpoint": "unix://$socket",
 "clusterDNS": ["$node"], "clusterDomain": "cluster.local", "resolvConf": "",
 "evictionHard": {"memory.available": "100Mi", "nodefs.available": "1%", "imagefs.available": "1%"}}
X
  cat > $home/proxy.json <<X
{"apiVersion": "kubeproxy.config.k8s.io/v1alpha1", "kind": "KubeProxyConfiguration", "bindAddress": "$node",
 "clientConnection": {"kubeconfig": "$KUBECONFIG"}, "hostnameOverride": "it", "mode": "iptables",
 "clusterCIDR": "$pods", "conntrack": {"maxPerCore": 0, "min": 0}}
X
  printf '.:53 {\n bind %s\n kubernetes cluster.local {\n  kubeconfig %s it\n  ttl 5\n }\n}\n' \
    $node $KUBECONFIG > $home/Corefile
}

# The image of an empty machine with busybox, whose `sleep` also holds the network of each pod.
import_busybox() {
  local root
  root=$(mktemp -d)
  mkdir -p "$root"/{bin,tmp,etc}
  cp /bin/busybox "$root/bin/"
  busybox --list | grep -vx busybox | while read -r name; do ln -s busybox "$root/bin/$name"; done
  python3 - "$root" <<'X' | within ctr -a $socket -n k8s.io images import - > /dev/null
import hashlib, io, json, sys, tarfile

layer = io.BytesIO()
with tarfile.open(fileobj=layer, mode="w") as files:
    files.add(sys.argv[1], arcname=".")
digest = hashlib.sha256(layer.getvalue()).hexdigest()
about = {"Env": ["PATH=/bin"], "Cmd": ["sleep", "2147483647"]}
config = {"architecture": "amd64", "os": "linux", "config": about,
          "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]}}
manifest = [{"Config": "config.json", "RepoTags": ["localhost/busybox:1"], "Layers": ["layer.tar"]}]
parts = {"config.json": json.dumps(config).encode(), "layer.tar": layer.getvalue(),
         "manifest.json": json.dumps(manifest).encode()}
with tarfile.open(fileobj=sys.stdout.buffer, mode="w|") as archive:
    for name, content in parts.items():
        entry = tarfile.TarInfo(name)
        entry.size = len(content)
        archive.addfile(entry, io.BytesIO(content))
X
  rm -r "$root"
}

up() {
  install_programs
  configure
  ip netns add $space
  ip -n $space link set lo up
  ip -n $space address add $node/32 dev lo
  local store=http://127.0.0.1:2379
  begin etcd --data-dir $home/etcd --unsafe-no-fsync --listen-client-urls $store --advertise-client-urls $store
  begin kube-apiserver --etcd-servers=$store --advertise-address=$node --cert-dir=$home/certificates \
    --token-auth-file=$home/tokens.csv --authorization-mode=RBAC --service-account-issuer=https://$node:6443 \
    --service-account-key-file=$home/accounts.pub --service-account-signing-key-file=$home/accounts.key \
    --service-cluster-ip-range=$services --kubelet-preferred-address-types=InternalIP
  begin containerd -c $home/containerd.toml
  until_true within ctr -a $socket version
  import_busybox
  for archive in "$@"; do within ctr -a $socket -n k8s.io images import "$archive"; done
  # What Podman has built is found by its short name as well, as an image of a registry is.
  within ctr -a $socket -n k8s.io images list -q | sed -n 's#^localhost/##p' | while read -r name; do
    within ctr -a $socket -n k8s.io images tag "localhost/$name" "docker.io/library/$name"
  done
  until_true within kubectl get --raw /readyz
  begin kube-controller-manager --kubeconfig=$KUBECONFIG --leader-elect=false --use-service-account-credentials \
    --service-account-private-key-file=$home/accounts.key --root-ca-file=$home/certificates/apiserver.crt
  begin kube-scheduler --kubeconfig=$KUBECONFIG --leader-elect=false
  begin kubelet --kubeconfig=$KUBECONFIG --config=$home/kubelet.json --root-dir=$home/kubelet \
    --hostname-override=it --node-ip=$node
  begin coredns -conf $home/Corefile
  begin kube-proxy --config=$home/proxy.json
  until_true within kubectl get serviceaccount default
  within kubectl wait --for=condition=Ready node/it --timeout=60s
  # Volumes for three nodes, which may be written by the user of the image.
  for number in 0 1 2; do
    install -d -o 10001 "$home/volumes/$number"
    printf '{"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "volume-%s"}, "spec": {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "%s"}}}' \
      "$number" "$home/volumes/$number" | within kubectl apply -f -
  done
  # Pods make the bridge; from then on the node reaches services as well.
  within kubectl run first --image=localhost/busybox:1 --restart=Never -- true
  until_true ip -n $space route add $services dev pods src "${pods%.0/24}.1"
}

# Waits for the process to exit, because the API server hangs in its shutdown if etcd goes first.
finish() {
  kill "$1" 2> /dev/null || return 0
  for _ in $(seq 50); do kill -0 "$1" 2> /dev/null || return 0; sleep 0.2; done
  kill -KILL "$1" 2> /dev/null || true
}

down() {
  within kubectl delete --all --all-namespaces --grace-period=1 --timeout=60s \
    deployments,statefulsets,jobs,pods > /dev/null 2>&1 || true
  for program in kubelet kube-proxy coredns kube-scheduler kube-controller-manager kube-apiserver etcd; do
    finish "$(cat $home/log/$program.pid)"
  done
  for number in $(pgrep -f "containerd-shim.* -address $socket"); do kill "$number"; done
  kill "$(cat $home/log/containerd.pid)" 2> /dev/null || true
  { grep -o "\(/run/$space\|$home\)/[^ ]*" /proc/mounts || true; } | sort -r | xargs -r umount -l
  rm -rf "$home" "/run/$space"
  ip netns delete $space
}

case ${1-} in
  up) shift; up "$@" ;;
  run) shift; within "$@" ;;
  down) down ;;
  *) sed -n '2,8s/^# \{0,1\}//p' "$0"; exit 2 ;;
esac
