# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# Kubernetes with an external and with a stacked etcd. There is no container runtime, so only those phases of `kubeadm init` run
# that need none, and systemd starts the programs as kubeadm's manifests say.

kubectl='timeout 60 kubectl --kubeconfig=/etc/kubernetes/super-admin.conf'

# With version and address given, kubeadm asks nobody else for them.
kubeadm_settings() {
    printf '%s\n' "kubernetesVersion: $(run m1 kubeadm version -o short)" --- 'apiVersion: kubeadm.k8s.io/v1beta4' \
        'kind: InitConfiguration' "localAPIEndpoint: {advertiseAddress: $network.11}"
}

start_api_server() {
    sh_in m1 'systemd-run -q --unit=kube-apiserver \
        $(sed -n "/^  - command:/,/^    image:/s/^    - //p" /etc/kubernetes/manifests/kube-apiserver.yaml)'
    until_in m1 "$kubectl get --raw /readyz" || fail "the API server is not ready"
}

# One by one, as an upgrade does.
restart_members() {
    local number
    for number in 1 2 3; do run m$number systemctl restart etcd; done
}

scenario_kubernetes() {
    install_kubernetes
    create_cluster
    follow m1 "kubernetes credentials"
    kubeadm_settings | sh_in m1 'cat >/tmp/lab.yaml'
    quietly m1 "echo $network.11 m1 >>/etc/hosts
        kubeadm() {
            cat /tmp/lab.yaml >>kubeadm.yaml
            command kubeadm init phase preflight --config kubeadm.yaml --ignore-preflight-errors=all 2>&1 | tee /tmp/preflight
            local phase
            for phase in 'certs all' 'kubeconfig all' 'control-plane apiserver'; do
                command kubeadm init phase \$phase --config kubeadm.yaml
            done
        }
        cd /tmp; $(guide "kubernetes recipe")"
    assert_eq "$(run m1 grep -e 'Running pre-flight' -e ExternalEtcd /tmp/preflight)" "[preflight] Running pre-flight checks" \
        "kubeadm's check of etcd"
    start_api_server
    quietly m1 "$kubectl create namespace lab; $kubectl create configmap -n lab first --from-literal=a=1"

    # The API server serves its clients' watches from its own watches in etcd, which must survive this.
    restart_members
    quietly m1 "systemd-run -q --unit=watch ${kubectl#timeout 60 } get configmaps -n lab --watch --output-watch-events --no-headers"
    until_in m1 'journalctl -u watch -o cat | grep -q "^ADDED  *first"' || fail "kubectl: $(run m1 journalctl -u watch -o cat -n 3)"
    quietly m1 "for i in \$(seq 20); do $kubectl create configmap -n lab many-\$i --from-literal=a=\$i; done
        $kubectl delete configmap -n lab first"
    assert_eq "$(sh_in m1 "$kubectl get configmaps -n lab -o name" | count many-)" 20 "listed objects"
    until_in m1 'journalctl -u watch -o cat | grep -q "^DELETED  *first"' || fail "the watch misses the deletion"
    local events keys=$work/keys
    events=$(run m1 journalctl -u watch -o cat | awk '/^[A-Z]+ / { print $1 }' | sort | uniq -c | xargs)
    assert_eq "$events" "21 ADDED 1 DELETED" "watched events"
    run m1 etcdctl get --prefix /registry --keys-only >"$keys"
    assert_eq "$(count ^/registry/configmaps/lab/many- "$keys")/$(count ^/registry/configmaps/lab/first "$keys")" 20/0 "objects in etcd"
    note "$(run m1 kubeadm version -o short): $(count ^/registry/ "$keys") objects in etcd; watched $events"

    # What the manual says of --upload-certs.
    quietly m1 'cd /tmp; kubeadm init phase upload-certs --upload-certs --config kubeadm.yaml' 120
    assert_eq "$(sh_in m1 "$kubectl get secret -n kube-system kubeadm-certs -o yaml" | count '^  external-etcd.*: .')" 3 "uploaded files"
}

# pod FILTER: reads kubeadm's manifest of etcd.
pod() { jq -r ".spec | .containers[0] as \$etcd | $1" "$work/pod.json"; }

# Starts the manifest's command with its volumes, and waits for its probes.
start_pod() {
    local command volumes probes probe
    mapfile -t command < <(pod '$etcd.command[]')
    mapfile -t volumes < <(pod '.volumes[] as $volume | $etcd.volumeMounts[] | select(.name == $volume.name) |
        "--property=BindPaths=\($volume.hostPath.path):\(.mountPath)"')
    mapfile -t probes < <(pod '$etcd | (.startupProbe, .livenessProbe, .readinessProbe).httpGet as $get |
        "http://\($get.host):\((.ports[]? | select(.name == $get.port).containerPort) // $get.port)\($get.path)"')
    assert_eq "${#probes[@]}" 3 probes
    container --unit=etcd "${volumes[@]}" -- "${command[@]}"
    for probe in "${probes[@]}"; do until_in m1 "curl -fsS $probe" || fail "the probe $probe fails"; done
    note "probes: ${probes[*]}"
}

# kubeadm's own manifest and certificates, with the image.
scenario_static_pod() {
    install_kubernetes
    install_from_debian m1 curl
    unpack_image
    { guide "stacked etcd"; kubeadm_settings; } | sh_in m1 'cat >/tmp/kubeadm.yaml'
    quietly m1 "for phase in 'certs all' 'kubeconfig all' 'etcd local' 'control-plane apiserver'; do
        kubeadm init phase \$phase --config /tmp/kubeadm.yaml; done"
    run m1 kubectl patch --local -f /etc/kubernetes/manifests/etcd.yaml -p '{}' -o json >"$work/pod.json"
    [[ $(pod '$etcd.image') == localhost/etcd:*-rs* ]] || fail "the manifest has the image $(pod '$etcd.image')"
    local pki=/etc/kubernetes/pki/etcd keys
    assert_eq "$(run m1 stat -c %U:%a /var/lib/etcd $pki/server.key | xargs)" "root:700 root:600" "kubeadm's files"
    start_pod
    start_api_server
    until_in m1 "$kubectl create configmap before --from-literal=a=1" || fail "the API server accepts no writes"

    run m1 systemctl kill --signal=KILL etcd
    until_in m1 'systemctl is-failed etcd' || fail "the pod survives SIGKILL"
    run m1 systemctl reset-failed etcd
    start_pod
    until_in m1 "$kubectl create configmap after --from-literal=a=2" || fail "no writes after the pod's restart"
    # What `kubectl exec` would run.
    keys=$(container --wait --pipe -p BindPaths=$pki -- etcdctl --endpoints=https://127.0.0.1:2379 --cacert=$pki/ca.crt \
        --cert=$pki/healthcheck-client.crt --key=$pki/healthcheck-client.key get --prefix --keys-only /registry/configmaps/default/)
    assert_eq "$(xargs <<<"$keys")" "/registry/configmaps/default/after /registry/configmaps/default/before" "objects in etcd"
    note "$(run m1 kubeadm version -o short)"
}
