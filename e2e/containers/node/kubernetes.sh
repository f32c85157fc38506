#!/bin/bash
# Starts a one-node Kubernetes cluster. It runs in the node's namespaces and directory.
set -euo pipefail
here=$(dirname "$0")
# shellcheck source=e2e/containers/node/processes.sh
source "$here/processes.sh"
require_isolation

address=192.0.2.1 gateway=10.88.0.1 pods=10.88.0.0/24 services=10.96.0.0/24

create_pod_network() {
  # Without a fixed MAC address, the bridge would change it as pods come and go.
  ip link add cni0 address 02:00:00:00:00:01 up type bridge
  ip address add $gateway/24 dev cni0
  ip route add $services dev cni0
  printf 'search cluster.local\noptions ndots:5\n' >>/etc/resolv.conf
  mkdir -p /etc/cni/net.d
  cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{
  "type": "bridge", "bridge": "cni0", "isDefaultGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "$pods"}
}]}
END
}

start_api_server() {
  local token
  token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" >tokens
  openssl genrsa -out accounts.key 2048 2>/dev/null
  cat >kubeconfig <<END
apiVersion: v1
kind: Config
current-context: node
contexts: [{name: node, context: {cluster: node, user: admin}}]
clusters: [{name: node, cluster: {server: "https://$address:6443", insecure-skip-tls-verify: true}}]
users: [{name: admin, user: {token: "$token"}}]
END
  chmod 600 kubeconfig
  daemon etcd --data-dir /run/etcd
  daemon kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address $address --cert-dir certs \
    --token-auth-file tokens --authorization-mode RBAC --service-cluster-ip-range $services \
    --service-account-key-file accounts.key --service-account-signing-key-file accounts.key \
    --service-account-issuer https://kubernetes.default.svc.cluster.local
}

start_containerd() {
  daemon containerd --config "$here/containerd.toml"
  printf '#!/bin/sh\nexec sleep 999999\n' >pause
  chmod +x pause
  "$here/../image.sh" localhost/pause:1 pause.tar ./pause
  retry ctr --namespace k8s.io images import pause.tar
}

start_kubelet() {
  cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$gateway]
clusterDomain: cluster.local
resolvConf: ""
protectKernelDefaults: true # fail rather than set a sysctl
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
failSwapOn: false
volumePluginDir: /var/lib/volume-plugins
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 1Gi}
# Restart crashed containers and update mounted secrets sooner than by default.
featureGates: {KubeletCrashLoopBackOffMax: true}
crashLoopBackOff: {maxContainerRestartPeriod: 5s}
syncFrequency: 5s
END
  daemon kubelet --kubeconfig kubeconfig --config kubelet.yaml --node-ip $address
}

start_controllers() {
  daemon kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 \
    --root-ca-file certs/apiserver.crt --flex-volume-plugin-dir /var/lib/volume-plugins --kube-api-qps 100
  daemon kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0
  daemon kube-proxy --kubeconfig kubeconfig --cluster-cidr $pods --oom-score-adj 0 --conntrack-max-per-core 0
}

# Answers are cached for 30 s, as in many clusters.
start_dns() {
  cat >Corefile <<END
.:53 {
  bind $gateway
  kubernetes cluster.local {
    kubeconfig kubeconfig
    ttl 30
  }
  cache 30
}
END
  daemon coredns -conf Corefile
}

# No volume is recycled, so a new claim always gets an empty one.
create_volumes() {
  local n
  for n in {1..100}; do
    mkdir -p "/var/lib/volumes/$n"
    cat <<END
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: v$n}
spec:
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /var/lib/volumes/$n}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: In, values: [node]}]}]
END
  done | kubectl create --validate=false -f - >/dev/null
}

create_pod_network
start_api_server
start_containerd
retry kubectl get --raw /readyz
start_kubelet
start_controllers
start_dns
create_volumes
retry kubectl wait --for condition=Ready node/node
retry kubectl get serviceaccount default
