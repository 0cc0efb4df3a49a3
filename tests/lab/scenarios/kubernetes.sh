# shellcheck shell=bash disable=SC2034,SC2154

# restart_members: one by one, as an upgrade does.
restart_members() {
    local number
    for number in 1 2 3; do run m$number systemctl restart etcd || { wrong "restart of m$number: $(state $number StatusText)"; return 1; }; done
}

# An API server on the cluster, set up by kubeadm. There is no container runtime, so only those steps of `kubeadm init` are
# done that need none, and systemd starts the API server as kubeadm's manifest says.
scenario_kubernetes() {
    local programs said count kubectl='timeout 60 kubectl --kubeconfig=/etc/kubernetes/super-admin.conf'
    programs=$(kubernetes_programs) || { wrong "the programs of Kubernetes could not be fetched"; return 1; }
    create_cluster && follow m1 "kubernetes credentials" || return 1
    tar -C "$programs" -c . | run m1 tar -x --no-same-owner -C /usr/bin || { wrong "copy of the programs"; return 1; }
    # With version and addresses given, kubeadm asks nobody else for them.
    sh_in m1 "echo $network.11 m1 >>/etc/hosts
        kubeadm() {
            printf '%s\n' 'kubernetesVersion: $(run m1 kubeadm version -o short)' --- 'apiVersion: kubeadm.k8s.io/v1beta4' \
                'kind: InitConfiguration' 'localAPIEndpoint: {advertiseAddress: $network.11}' >>kubeadm.yaml
            command kubeadm init phase preflight --config kubeadm.yaml --ignore-preflight-errors=all 2>&1 | tee /tmp/preflight
            local phase
            for phase in 'certs all' 'kubeconfig all' 'control-plane apiserver'; do command kubeadm init phase \$phase --config kubeadm.yaml; done
        }
        set -e; cd /tmp; $(guide "kubernetes recipe")" >"$work/kubeadm.log" 2>&1 || { wrong "kubeadm: $(tail -n 5 "$work/kubeadm.log")"; return 1; }
    is "$(run m1 grep -e 'Running pre-flight' -e ExternalEtcd /tmp/preflight)" "[preflight] Running pre-flight checks" "kubeadm's check of etcd" || return 1
    sh_in m1 "systemd-run -q --unit=kube-apiserver \$(sed -n '/^  - command:/,/^    image:/s/^    - //p' /etc/kubernetes/manifests/kube-apiserver.yaml)"
    until_in m1 "$kubectl get --raw /readyz" ||
        { wrong "the API server is not ready: $(run m1 journalctl -u kube-apiserver -o cat -n 5 --no-pager)"; return 1; }

    sh_in m1 "$kubectl create namespace lab && $kubectl create configmap -n lab first --from-literal=a=1" >"$work/kubectl.log" 2>&1 ||
        { wrong "kubectl: $(tail -n 3 "$work/kubectl.log")"; return 1; }
    # The API server has watches of its own in etcd, from which it serves those of its clients: they go on afterwards.
    restart_members || return 1
    sh_in m1 "systemd-run -q --unit=watch ${kubectl#timeout 60 } get configmaps -n lab --watch --output-watch-events --no-headers" >"$work/kubectl.log" 2>&1 &&
        until_in m1 'journalctl -u watch -o cat | grep -q "^ADDED  *first"' || { wrong "kubectl get --watch: $(run m1 journalctl -u watch -o cat -n 3 --no-pager)"; return 1; }
    sh_in m1 "set -e; for i in \$(seq 20); do $kubectl create configmap -n lab many-\$i --from-literal=a=\$i; done
        $kubectl delete configmap -n lab first" >"$work/kubectl.log" 2>&1 || { wrong "kubectl after restarts of the members: $(tail -n 3 "$work/kubectl.log")"; return 1; }
    is "$(sh_in m1 "$kubectl get configmaps -n lab -o name | grep -c many-")" 20 "listed objects" || return 1
    until_in m1 'journalctl -u watch -o cat | grep -q "^DELETED  *first"'
    said=$(sh_in m1 "journalctl -u watch -o cat | awk '/^[A-Z]+ / { print \$1 }' | sort | uniq -c | xargs")
    is "$said" "21 ADDED 1 DELETED" "watched events" || return 1
    count=$(sh_in m1 "etcdctl get --prefix /registry --keys-only" | tee "$work/keys" | grep -c ^/registry/)
    is "$(grep -c '^/registry/configmaps/lab/many-' "$work/keys")/$(grep -c '^/registry/configmaps/lab/first' "$work/keys")" 20/0 "objects in etcd" || return 1
    say "    $(run m1 kubeadm version -o short): $count objects in etcd; watched $said"

    # What the guide says of --upload-certs.
    sh_in m1 'cd /tmp; timeout 120 kubeadm init phase upload-certs --upload-certs --config kubeadm.yaml' >"$work/kubeadm.log" 2>&1 ||
        { wrong "--upload-certs: $(tail -n 5 "$work/kubeadm.log")"; return 1; }
    is "$(sh_in m1 "$kubectl get secret -n kube-system kubeadm-certs -o yaml | grep -c '^  external-etcd.*: .'")" 3 "uploaded files"
}

# pod FILTER: reads kubeadm's manifest of etcd.
pod() { jq -r ".spec | .containers[0] as \$etcd | $1" "$work/pod.json"; }

# Starts the manifest's command with its volumes, and waits for its probes. There is no kubelet in the lab.
start_pod() {
    local command volumes probes probe
    mapfile -t command < <(pod '$etcd.command[]')
    mapfile -t volumes < <(pod '.volumes[] as $volume | $etcd.volumeMounts[] | select(.name == $volume.name) |
        "--property=BindPaths=\($volume.hostPath.path):\(.mountPath)"')
    mapfile -t probes < <(pod '$etcd | (.startupProbe, .livenessProbe, .readinessProbe).httpGet as $get |
        "http://\($get.host):\((.ports[]? | select(.name == $get.port).containerPort) // $get.port)\($get.path)"')
    is "${#probes[@]}" 3 probes && container --unit=etcd "${volumes[@]}" -- "${command[@]}" || return 1
    for probe in "${probes[@]}"; do
        until_in m1 "curl -fsS $probe" || { wrong "$probe: $(run m1 journalctl -u etcd -o cat -n 3 --no-pager)"; return 1; }
    done
    say "    probes: ${probes[*]}"
}

# kubeadm's stacked etcd: its own manifest and certificates, with the image.
scenario_static_pod() {
    local programs kubectl='timeout 60 kubectl --kubeconfig=/etc/kubernetes/super-admin.conf'
    programs=$(kubernetes_programs) || { wrong "the programs of Kubernetes could not be fetched"; return 1; }
    install_debians m1 curl && unpack_image && tar -C "$programs" -c . | run m1 tar -x --no-same-owner -C /usr/bin || return 1
    { guide "stacked etcd" && printf '%s\n' "kubernetesVersion: $(run m1 kubeadm version -o short)" --- 'apiVersion: kubeadm.k8s.io/v1beta4' \
        'kind: InitConfiguration' "localAPIEndpoint: {advertiseAddress: $network.11}"; } | sh_in m1 'cat >/tmp/kubeadm.yaml'
    sh_in m1 "set -e; for phase in 'certs all' 'kubeconfig all' 'etcd local' 'control-plane apiserver'; do
        kubeadm init phase \$phase --config /tmp/kubeadm.yaml; done" >"$work/kubeadm.log" 2>&1 || { wrong "kubeadm: $(tail -n 5 "$work/kubeadm.log")"; return 1; }
    run m1 kubectl patch --local -f /etc/kubernetes/manifests/etcd.yaml -p '{}' -o json >"$work/pod.json"
    [[ $(pod '$etcd.image') == localhost/etcd:*-rs* ]] || { wrong "the manifest has the image $(pod '$etcd.image')"; return 1; }
    is "$(run m1 stat -c %U:%a /var/lib/etcd /etc/kubernetes/pki/etcd/server.key | xargs)" "root:700 root:600" "kubeadm's files" && start_pod || return 1

    sh_in m1 "systemd-run -q --unit=kube-apiserver \$(sed -n '/^  - command:/,/^    image:/s/^    - //p' /etc/kubernetes/manifests/kube-apiserver.yaml)"
    until_in m1 "$kubectl get --raw /readyz" && until_in m1 "$kubectl create configmap before --from-literal=a=1" ||
        { wrong "the API server is not ready: $(run m1 journalctl -u kube-apiserver -o cat -n 5 --no-pager)"; return 1; }
    run m1 systemctl kill --signal=KILL etcd && until_in m1 'systemctl is-failed etcd' && run m1 systemctl reset-failed etcd && start_pod || return 1
    until_in m1 "$kubectl create configmap after --from-literal=a=2" || { wrong "no writes after the pod's restart"; return 1; }
    # What `kubectl exec` would run.
    local pki=/etc/kubernetes/pki/etcd
    is "$(container --wait --pipe -p BindPaths=$pki -- etcdctl --endpoints=https://127.0.0.1:2379 --cacert=$pki/ca.crt \
        --cert=$pki/healthcheck-client.crt --key=$pki/healthcheck-client.key get --prefix --keys-only /registry/configmaps/default/ | xargs)" \
        "/registry/configmaps/default/after /registry/configmaps/default/before" "objects in etcd" || return 1
    say "    $(run m1 kubeadm version -o short)"
}
