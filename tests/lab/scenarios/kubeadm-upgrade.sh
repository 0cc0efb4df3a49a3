# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# `kubeadm upgrade` across one minor version of Kubernetes, on the cluster of kubeadm.sh.

former_kubernetes_release=1.33
etcd_manifest=/etc/kubernetes/manifests/etcd.yaml
# The variables of the guide "Migrating a static pod".
as_node_operator() { guide "static pod variables"; }

# add_upstream_image PROGRAM RELEASE: kubeadm of that release gets this program as its etcd, whatever version the tag claims.
add_upstream_image() {
    install -D "$1" "$work/upstream-program/etcd"
    build_program_image "$work/upstream-program/etcd" "$(default_image "$2" etcd)" "$work/node/images/etcd-$2.tar"
}

# Creates a cluster of the former release of Kubernetes, with the last but one of upstream's programs. The upgrade brings the last one.
create_upstream_kubeadm() {
    local number
    require_upstream_etcds 2
    halt m1
    # runc gives each container a keyring.
    nspawn_options=(--system-call-filter=@keyring)
    build_node_files "$former_kubernetes_release"
    add_kubernetes "$kubernetes_release" /opt/upgrade
    add_upstream_image "${upstream_etcds[-2]}" "$former_kubernetes_release"
    add_upstream_image "${upstream_etcds[-1]}" "$kubernetes_release"
    for number in 1 2 3; do boot_node $number; done
    init_control_plane
    for number in 2 3; do join_control_plane $number; done
}

# running_etcd NUMBER: prints the version of that node's member, and then its arguments.
running_etcd() { sh_in "m$1" 'pid=$(pgrep -x etcd); /proc/$pid/exe --version; tr "\0" "\n" </proc/$pid/cmdline'; }

# await_node NUMBER: its member and its API server serve.
await_node() {
    until_in "m$1" "($(as_node_operator); etcdctl endpoint health) && $admin --server https://$network.1$1:6443 get --raw /readyz" 400 ||
        fail "m$1 does not serve: $(sh_in "m$1" 'tail -qn 3 /var/log/pods/kube-system_etcd-*/etcd/*')"
}

# set_etcd_image NUMBER IMAGE [FLAG]: edits the manifest, and waits for the new pod.
set_etcd_image() {
    local pid
    pid=$(run "m$1" pgrep -x etcd || :)
    quietly "m$1" "sed 's|image: .*|image: $2|; ${3:+s|^    - etcd\$|&\\n    - $3|}' $etcd_manifest >/root/etcd.yaml
        mv /root/etcd.yaml $etcd_manifest"
    until_in "m$1" "[ ! -d /proc/${pid:-none} ]" 400 || fail "the kubelet of m$1 does not stop etcd"
    await_node "$1"
}

# run_kubeadm_upgrade NUMBER [TIMEOUTS]: m1 is the first node. kubeadm's status is in $upgrade_status, and its output in $work/upgrade.log.
# The cluster has no CoreDNS, and its pause image cannot run the job of the health check.
run_kubeadm_upgrade() {
    local command=node
    until_in "m$1" "$admin wait --for=condition=Ready nodes --all" 400 || fail "a node is not ready"
    [[ $1 != 1 ]] || command="apply $(run m1 /opt/upgrade/kubeadm version -o short)"
    printf '%s\n' 'apiVersion: kubeadm.k8s.io/v1beta4' 'kind: UpgradeConfiguration' "timeouts: {${2:-}}" 'apply: {forceUpgrade: true}' |
        sh_in "m$1" 'cat >/root/upgrade.yaml'
    upgrade_status=0
    sh_in "m$1" "/opt/upgrade/kubeadm upgrade $command --config /root/upgrade.yaml \
        $lab_preflight,CoreDNSUnsupportedPlugins,CoreDNSMigration,CreateJob" 900 &>"$work/upgrade.log" || upgrade_status=$?
}

# upgrade_control_plane NUMBER
upgrade_control_plane() {
    run_kubeadm_upgrade "$1"
    [[ $upgrade_status -eq 0 ]] || fail "kubeadm upgrade on m$1: $(tail -n 15 "$work/upgrade.log")"
    await_node "$1"
    assert_prints "m$1" "$(run m1 /opt/upgrade/kubeadm version -o short)" bash -c "$admin --server https://$network.1$1:6443 get --raw /version"
}

# A new kubelet restarts the static pods some time after it is ready, which would interrupt kubeadm. The kubelets therefore come last.
upgrade_kubelets() {
    local number pid
    for number in 1 2 3; do
        pid=$(run m$number pgrep -x kube-apiserver)
        quietly m$number 'install /opt/upgrade/* /usr/bin/; systemctl restart kubelet'
        until_in m$number "[ ! -d /proc/$pid ]" 400 || fail "the kubelet of m$number does not restart the API server"
        await_node $number
        until_in m$number "$admin get node m$number | grep \" Ready .* \$(kubeadm version -o short)\"" || fail "the kubelet of m$number does not return"
    done
}

# Writes through all members until /run/stop exists, and records the keys that were acknowledged.
start_stacked_writer() {
    sh_in m3 'cat >/root/writer' <<EOF
$(as_node_operator)
ETCDCTL_ENDPOINTS=https://$network.11:2379,https://$network.12:2379,https://$network.13:2379
while [ ! -e /run/stop ]; do
    key=/lab/written/\$((++count))
    if etcdctl put \$key value; then echo \$key >>/root/acknowledged; fi
    sleep 0.1
done
EOF
    run m3 systemd-run -q --unit=writer bash /root/writer
}

assert_stacked_writes_kept() {
    local number
    run m3 touch /run/stop
    until_in m3 '! systemctl is-active writer' || fail "the writer does not stop"
    run m3 sort /root/acknowledged >"$work/acknowledged"
    [[ $(wc -l <"$work/acknowledged") -gt 100 ]] || fail "hardly any write was acknowledged"
    for number in 1 2 3; do
        sh_in m$number "$(as_node_operator); etcdctl get --prefix --keys-only /lab/written/" | sort >"$work/stored"
        assert_eq "$(comm -23 "$work/acknowledged" "$work/stored" | xargs)" "" "acknowledged keys that m$number lacks"
    done
    note "$(wc -l <"$work/acknowledged") writes acknowledged"
}

# assert_stays_migrated NUMBER FLAG
assert_stays_migrated() {
    running_etcd "$1" >"$work/running"
    grep -q Rust "$work/running" || fail "m$1 runs upstream etcd"
    grep -qx -- "$2" "$work/running" || fail "m$1 has lost $2"
}

# upgrade_to_upstream_by_mistake FLAG: once to the end, and once interrupted. Without the image in the ConfigMap, a kubeadm whose etcd is
# newer installs upstream's. A lower tag of our image has the same effect.
upgrade_to_upstream_by_mistake() {
    local older=localhost/etcd:3.0.0-rs
    run m1 ctr -n k8s.io images tag "$(image_name)" $older >/dev/null
    set_etcd_image 1 $older
    run_kubeadm_upgrade 1 'upgradeManifests: 90s'
    grep -q 'Etcd was rolled back' "$work/upgrade.log" || fail "kubeadm did not try upstream's etcd: $(tail -n 15 "$work/upgrade.log")"
    await_node 1

    quietly m1 'rm -f /var/log/pods/kube-system_etcd-*/etcd/*'
    run m1 systemd-run -q sh -c 'until grep -qr "failed to open database" /var/log/pods/kube-system_etcd-*; do sleep 1; done; pkill -x kubeadm'
    run_kubeadm_upgrade 1
    assert_eq "$(run m1 sed -n 's/^ *image: //p' $etcd_manifest)" "$(default_image "$kubernetes_release" etcd)" "the image after an interruption"
    set_etcd_image 1 "$(image_name)" "$1"
}

# pin_etcd_image VERSION: the guide's edit of the ConfigMap.
pin_etcd_image() {
    local image settings
    image=$(image_name)
    settings=$(guide "static pod settings" | sed "s/imageTag: .*/imageTag: ${image##*:}/; s|localhost|${image%/*}|; s/\"3.6\"/\"$1\"/; s/^/    /")
    sh_in m1 "$admin -n kube-system get configmap kubeadm-config -o json" |
        jq --arg settings "$settings" '.data.ClusterConfiguration |= sub("  local:\n"; "  local:\n" + $settings + "\n")' |
        quietly m1 "$admin replace -f -"
}

# served_certificate NUMBER: prints its serial number.
served_certificate() { sh_in "m$1" 'openssl s_client -connect 127.0.0.1:2379 </dev/null 2>/dev/null | openssl x509 -noout -serial'; }

scenario_kubeadm_upgrade() {
    local number version flag certificate
    create_upstream_kubeadm
    create_deployment
    start_stacked_writer
    version=$(program_version "${upstream_etcds[-2]}" | cut -d. -f1,2)
    flag=--cluster-version-max=$version
    for number in 1 2 3; do set_etcd_image $number "$(image_name)" "$flag"; done

    upgrade_to_upstream_by_mistake "$flag"
    upgrade_control_plane 1
    grep -q 'Skipping etcd upgrade' "$work/upgrade.log" || fail "kubeadm does not skip a newer etcd: $(<"$work/upgrade.log")"
    assert_stays_migrated 1 "$flag"
    certificate=$(served_certificate 1)
    quietly m1 "$(guide "static pod certificates")"
    [[ $(served_certificate 1) != "$certificate" ]] || fail "the guide does not renew the certificate of m1"

    pin_etcd_image "$version"
    for number in 1 2 3; do
        certificate=$(served_certificate $number)
        upgrade_control_plane $number
        [[ $(served_certificate $number) != "$certificate" ]] || fail "m$number serves its old certificate: $(<"$work/upgrade.log")"
        assert_stays_migrated $number "$flag"
    done
    upgrade_kubelets
    scale_to m1 5
    assert_stacked_writes_kept
}
