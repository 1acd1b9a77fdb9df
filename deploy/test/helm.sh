#!/bin/bash
# Usage: helm.sh BINARY
#
# Tests the Helm chart against a real etcd, API server and controller manager, which it starts on loopback. It never
# uses an existing cluster or kubeconfig. There is no kubelet, so the test sets the status of pods itself.
#
# micromamba installs the programs from conda-forge in target/kubernetes. Also needs OpenSSL and Python 3. Exits with 77
# if a requirement is missing.
set -euo pipefail
starling=$(realpath "${1:?path of the starling binary}")
cd "$(dirname "$0")"
chart=$(realpath ../helm) values=$PWD/all-values.yaml tools=$(realpath -m ../../target/kubernetes)

skip() { echo "SKIPPED the chart on an API server: $1"; exit 77; }
for program in openssl python3; do command -v "$program" > /dev/null || skip "$program is not installed"; done
if [ ! -x "$tools/bin/kube-apiserver" ]; then
  command -v micromamba > /dev/null || skip "micromamba is not installed"
  micromamba create --yes --quiet --prefix "$tools" --channel conda-forge \
    kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm=4 etcd || skip "conda-forge's packages cannot be installed"
fi

dir=$(mktemp -d) servers=()
cleanup() {
  local status=$?
  [ "$status" = 0 ] || tail -n 5 "$dir"/*.log
  # The servers hold only temporary data, and a graceful shutdown of the API server is slow.
  { kill -KILL "${servers[@]}"; wait; } 2> /dev/null || true
  rm -rf "$dir"
}
trap cleanup EXIT
cd "$dir"
unset "${!HELM_@}" "${!KUBERNETES_@}" "${!STARLING_@}" "${!ETCD_@}"
export PATH=$tools/bin:$PATH KUBECONFIG=$dir/kubeconfig HOME=$dir no_proxy=127.0.0.1 NO_PROXY=127.0.0.1

fail() { echo "FAILED  $1"; exit 1; }
# eventually DESCRIPTION COMMAND...: waits until the command succeeds.
eventually() {
  local deadline=$((SECONDS + 180))
  until "${@:2}" > output 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || fail "$1: $(cat output)"
    sleep 1
  done
  echo "ok      $1"
}
# refused DESCRIPTION MESSAGE COMMAND...: the command must fail with the message.
refused() {
  if "${@:3}" > output 2>&1 || ! grep -qF -- "$2" output; then fail "$1: $(cat output)"; fi
  echo "ok      $1"
}
field() { kubectl get "$1" --output "jsonpath={$2}"; }
# has OBJECT JSONPATH VALUE: succeeds if the field has the value.
has() { local found; found=$(field "$1" "$2"); [ "$found" = "$3" ] || { echo "$1 $2 is '$found', not '$3'"; false; }; }
upgrade() { helm upgrade --install fed "$chart" "$@" > notes; }
# set_ready POD True|False: reports a running pod, as a kubelet would.
set_ready() {
  kubectl patch pod "$1" --subresource status --type merge \
    --patch '{"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "'"$2"'"}]}}' > /dev/null
}
# evict POD: asks whether `kubectl drain` could evict the pod.
evict() {
  echo '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "'"$1"'"}}' |
    kubectl create --raw "/api/v1/namespaces/learning/pods/$1/eviction?dryRun=All" --filename -
}

start_cluster() {
  local etcd_port peer_port api_port token
  read -r etcd_port peer_port api_port < <(python3 -c '
import socket
sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
for each in sockets:
    # This leaves the port in the state TIME_WAIT, in which the system assigns it to no other socket.
    with socket.create_connection(each.getsockname()):
        each.accept()[0].close()
print(*(each.getsockname()[1] for each in sockets))')
  local etcd=http://127.0.0.1:$etcd_port peer=http://127.0.0.1:$peer_port
  token=$(openssl rand -hex 16)
  echo "$token,admin,admin,system:masters" > tokens.csv
  openssl req -x509 -newkey rsa:2048 -nodes -days 1 -subj /CN=test -addext subjectAltName=IP:127.0.0.1 \
    -keyout server.key -out server.crt 2> /dev/null
  etcd --data-dir etcd --listen-client-urls "$etcd" --advertise-client-urls "$etcd" --listen-peer-urls "$peer" \
    --initial-advertise-peer-urls "$peer" --initial-cluster "default=$peer" > etcd.log 2>&1 &
  servers+=($!)
  kube-apiserver --etcd-servers "$etcd" --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --secure-port "$api_port" \
    --endpoint-reconciler-type none --service-cluster-ip-range 10.0.0.0/24 --authorization-mode RBAC \
    --token-auth-file tokens.csv --tls-cert-file server.crt --tls-private-key-file server.key \
    --service-account-issuer test --service-account-key-file server.key --service-account-signing-key-file server.key \
    > api-server.log 2>&1 &
  servers+=($!)
  cat > kubeconfig <<YAML
apiVersion: v1
kind: Config
current-context: test
clusters: [{ name: test, cluster: { server: "https://127.0.0.1:$api_port", certificate-authority: $dir/server.crt } }]
users: [{ name: admin, user: { token: "$token" } }]
contexts: [{ name: test, context: { cluster: test, user: admin, namespace: learning } }]
YAML
  chmod 600 kubeconfig
  eventually "the API server starts" kubectl get --raw /readyz
  kube-controller-manager --kubeconfig kubeconfig --secure-port 0 --leader-elect=false \
    --controllers statefulset,disruption,garbagecollector > controllers.log 2>&1 &
  servers+=($!)
  kubectl create namespace learning > /dev/null
  kubectl label namespace learning pod-security.kubernetes.io/enforce=restricted > /dev/null
  kubectl create serviceaccount default > /dev/null
}

test_upgrade_of_an_ordered_coordinator() {
  cp -r "$chart" ordered
  sed -i '/podManagementPolicy/d' ordered/templates/coordinator.yaml
  helm install fed ordered > /dev/null
  eventually "pods are admitted at the level \"restricted\"" kubectl get pod fed-coordinator-0 fed-worker-{0,1,2}
  local pod claim command
  pod=$(field pod/fed-coordinator-0 .metadata.uid) claim=$(field pvc/data-fed-coordinator-0 .metadata.uid)
  upgrade
  has statefulset/fed-coordinator .spec.podManagementPolicy OrderedReady
  read -ra command < <(grep '^ *kubectl delete' notes)
  "${command[@]}" > /dev/null
  upgrade
  has statefulset/fed-coordinator .spec.podManagementPolicy Parallel
  eventually "the step in the notes changes the immutable policy" has pod/fed-coordinator-0 '.metadata.ownerReferences[0].name' fed-coordinator
  has pod/fed-coordinator-0 .metadata.uid "$pod"
  has pvc/data-fed-coordinator-0 .metadata.uid "$claim"
}

test_eviction() {
  for pod in fed-worker-{0,1,2}; do set_ready "$pod" False; done
  set_ready fed-worker-2 True
  eventually "the disruption budget counts one ready worker" has pdb/fed-worker .status.currentHealthy 1
  evict fed-worker-0 > /dev/null || fail "an unready worker blocks a drain"
  echo "ok      an unready worker does not block a drain"
  refused "the last ready worker is protected" "disruption budget" evict fed-worker-2
}

test_unready_coordinator() {
  set_ready fed-coordinator-0 False
  upgrade --set image.tag=corrected
  eventually "an upgrade replaces an unready coordinator" has pod/fed-coordinator-0 '.spec.containers[0].image' starling:corrected
}

test_larger_volume() {
  refused "a larger volume needs a new StatefulSet" "updates to statefulset spec" upgrade --set coordinator.storage=20Gi
  kubectl delete statefulset fed-coordinator --cascade=orphan > /dev/null
  upgrade --set coordinator.storage=20Gi
  eventually "the documented step allows a larger volume" \
    has statefulset/fed-coordinator '.spec.volumeClaimTemplates[0].spec.resources.requests.storage' 20Gi
}

# Starts the binary with the ConfigMaps of a release. Variables move only paths and addresses.
test_configuration() {
  local release=$1 role address
  for role in coordinator worker; do field "configmap/$release-$role" ".data.$role\\.toml" > "$role.toml"; done
  "$starling" ca init --dir ca > /dev/null 2>&1
  export STARLING__HEALTH=127.0.0.1:0
  STARLING__DATA_DIR=data STARLING__TLS__AUTHORITY=ca/authority.pem "$starling" coordinator --config coordinator.toml \
    --listen 127.0.0.1:0 --page 127.0.0.1:0 --address-file address > coordinator.log 2>&1 &
  servers+=($!)
  eventually "a coordinator starts with top-level keys in its config" test -s address
  address=https://$(cat address)
  local client=(--coordinator "$address" --identity ca/operator.pem)
  "$starling" token create --name worker "${client[@]}" > join-token 2> token.log
  STARLING__STATE_DIR=state STARLING__TOKEN_FILE=join-token "$starling" worker --config worker.toml --coordinator "$address" \
    > worker.log 2>&1 &
  servers+=($!)
  eventually "a worker connects with top-level keys in its config" \
    bash -c '"$@" | grep " connected "' - "$starling" worker list "${client[@]}"
}

test_values() {
  # This is the longest release name that works.
  local release; release=$(printf 'a%.0s' {1..40})
  refused "a release name that would get no pod is refused" "use at most 40" helm template "${release}a" "$chart"
  refused "a section that the chart defines is refused" "share.KEY" helm template fed "$chart" --set-string 'workers.config=[share]'
  helm install "$release" "$chart" --values "$values" > /dev/null
  local coordinator=pod/$release-coordinator-0 worker=pod/$release-worker-0 container='.spec.containers[0]'
  eventually "pods with every value are admitted" kubectl get "$coordinator" "$worker"
  has "$coordinator" "$container.env[0].value} {$container.envFrom[0].secretRef.name" "debug coordinator-variables"
  has "$coordinator" "$container.volumeMounts[3].mountPath} {.spec.volumes[-1].persistentVolumeClaim.claimName" "/data held-out"
  has "$coordinator" '.spec.tolerations[0].key} {.spec.nodeSelector.pool} {.spec.affinity..key' "control control zone"
  has "$coordinator" '.spec.imagePullSecrets[0].name} {.metadata.annotations.example\.org/team' "registry-login operations"
  has "$worker" "$container.env[2]..secretKeyRef.name} {$container.envFrom[0].configMapRef.name" "federation worker-variables"
  has "$worker" "$container.volumeMounts[3].mountPath} {.spec.volumes[-1].persistentVolumeClaim.claimName" "/data records"
  has "$worker" '.spec.tolerations[0].key} {.spec.nodeSelector.pool' "nvidia.com/gpu gpu"
  has "$worker" '.spec.imagePullSecrets[0].name} {.metadata.annotations.example\.org/team' "registry-login research"
  echo "ok      values reach the pods"
  test_configuration "$release"
}

test_two_coordinators() {
  local store=(--set coordinator.store.url=postgresql://starling@db:6432/starling --set coordinator.store.objects.url=s3://models)
  local container='.spec.containers[0]' pod
  refused "two coordinators need a shared store" "coordinator.store.url" helm template ha "$chart" --set coordinator.replicas=2
  refused "a password in the URL is refused" "contains a password" \
    helm template ha "$chart" "${store[@]}" --set coordinator.store.url=postgresql://starling:secret@db/starling
  helm upgrade fed "$chart" --reuse-values "${store[@]}" > /dev/null
  eventually "an installed release gains a second coordinator" kubectl get pod fed-coordinator-1
  helm install ha "$chart" "${store[@]}" > /dev/null
  eventually "two coordinators are admitted" kubectl get {pod,service}/ha-coordinator-{0,1}
  has networkpolicy/ha-coordinator '.spec.egress[1].ports[*].port' "6432 443"
  # A standby that could take over serves this health service, so a kubelet would report both pods as ready.
  has pod/ha-coordinator-1 "$container.readinessProbe.grpc.service" ready
  for pod in ha-coordinator-{0,1}; do set_ready "$pod" True; done
  helm upgrade ha "$chart" "${store[@]}" --set image.tag=next > /dev/null
  eventually "an upgrade replaces one coordinator first" has pod/ha-coordinator-1 "$container.image" starling:next
  has pod/ha-coordinator-0 "$container.image" starling:latest
  eventually "the disruption budget counts one ready coordinator" has pdb/ha-coordinator .status.currentHealthy 1
  refused "the last ready coordinator is protected" "disruption budget" evict ha-coordinator-0
  set_ready ha-coordinator-1 True
  eventually "a ready standby lets the upgrade continue" has pod/ha-coordinator-0 "$container.image" starling:next
}

start_cluster
test_upgrade_of_an_ordered_coordinator
test_eviction
test_unready_coordinator
test_larger_volume
test_values
test_two_coordinators
