# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# A whole Kubernetes cluster: kubeadm creates three control plane nodes, whose stacked etcd is the image. It has neither kube-proxy
# nor CoreDNS, which do not use etcd.

# A node reaches the control plane through this name. It leads to m1 until the node has its own API server.
control_plane=control-plane.lab
admin='timeout 60 kubectl --kubeconfig=/etc/kubernetes/admin.conf'

# default_image RELEASE NAME: the image that kubeadm of that release chooses.
default_image() {
    local kubeadm
    kubeadm=$(kubernetes_programs "$1")/kubeadm
    "$kubeadm" config images list --kubernetes-version "$("$kubeadm" version -o short)" --image-repository localhost 2>/dev/null |
        grep "/$2:"
}

# add_kubernetes RELEASE DIRECTORY: adds its images to the nodes' files, and its programs in that directory.
add_kubernetes() {
    local programs program
    programs=$(kubernetes_programs "$1")
    install -D -t "$work/node$2" "$programs"/kube{adm,ctl,let}
    build_pause_image "$(default_image "$1" pause)" "$work/node/images/pause-$1.tar"
    for program in kube-{apiserver,controller-manager,scheduler}; do
        build_program_image "$programs/$program" "$(default_image "$1" $program)" "$work/node/images/$program-$1.tar"
    done
}

# build_node_files RELEASE: leaves in $work/node the files that each node gets.
build_node_files() {
    local root=$work/node cri='plugins."io.containerd.grpc.v1.cri"' pause
    pause=$(default_image "$1" pause)
    rm -rf "$root"
    mkdir -p "$root"/{images,etc/containerd,etc/systemd/system}
    add_kubernetes "$1" /usr/bin
    provide_image
    cp "$work/image.tar" "$root/images/"
    # A machine of the lab may have no cgroup controllers, so containers get no resource limits.
    printf '%s\n' version=2 "[$cri]" "sandbox_image=\"$pause\"" {disable_cgroup,disable_apparmor,restrict_oom_score_adj}=true \
        "[$cri.cni]" 'bin_dir="/usr/lib/cni"' >"$root/etc/containerd/config.toml"
    # The kubelet wants to read the kernel's log and to change its settings. The kernel is the host's, so it gets ordinary files.
    printf '%s\n' '[ ! -e /dev/kmsg ] || exit 0' 'mount --make-rshared /' \
        'pretend() { echo "$2" >"/run/${1##*/}"; mount --bind "/run/${1##*/}" "/proc/sys/$1"; }' \
        'pretend '{'vm/overcommit_memory 1','vm/panic_on_oom 0','kernel/panic 10','kernel/panic_on_oops 1'} \
        'pretend kernel/keys/root_max'{'keys 1000000','bytes 25000000'} 'ln -s null /dev/kmsg' >"$root/etc/lab-node"
    printf '%s\n' '[Service]' 'ExecStartPre=sh -e /etc/lab-node' EnvironmentFile=-/var/lib/kubelet/kubeadm-flags.env Restart=always RestartSec=2 \
        "ExecStart=/usr/bin/kubelet --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf \
            --kubeconfig=/etc/kubernetes/kubelet.conf --config=/var/lib/kubelet/config.yaml \$KUBELET_KUBEADM_ARGS" \
        '[Install]' WantedBy=multi-user.target >"$root/etc/systemd/system/kubelet.service"
}

# boot_node NUMBER
boot_node() {
    local name=m$1
    # containerd's overlay mounts cannot lie on the overlay of a temporary root.
    add_disk "$name"
    boot "$name" "$1"
    install_from_debian "$name" containerd containernetworking-plugins
    tar -C "$work/node" -c . | run "$name" tar -x --no-same-owner --no-overwrite-dir -C /
    jq -n --arg subnet "10.244.$1.0/24" '{cniVersion: "0.4.0", name: "lab", plugins: [{type: "bridge", ipam: {type: "host-local", $subnet}}]}' |
        sh_in "$name" 'mkdir -p /etc/cni/net.d; cat >/etc/cni/net.d/lab.conflist'
    quietly "$name" "printf '%s\n' '$network.1$1 $name' '$network.11 $control_plane' >>/etc/hosts
        rm -f /etc/resolv.conf; touch /etc/resolv.conf
        dpkg -i /packages/tools/etcd-tools_*.deb
        systemctl daemon-reload; systemctl restart containerd; systemctl enable kubelet
        for image in /images/*; do ctr -n k8s.io images import \$image; done
        cd /images; $(guide "image import" | sed "s|etcd-v.*tar|image.tar|; s|localhost/etcd:[^ ]*|$(image_name)|"); rm -r /images" 600
}

# init_control_plane [ETCD-IMAGE]: the default is kubeadm's choice.
init_control_plane() {
    local image=${1:-} edit='/^etcd:/,$d'
    [[ -z $image ]] || edit="s|imageRepository: .*|imageRepository: ${image%/*}|; s|imageTag: .*|imageTag: ${image##*:}|"
    {
        guide "stacked etcd" | sed "$edit"
        printf '%s\n' 'imageRepository: localhost' "controlPlaneEndpoint: $control_plane:6443" {dns,proxy}': {disabled: true}'
        kubeadm_settings
        printf '%s\n' --- 'apiVersion: kubelet.config.k8s.io/v1beta1' 'kind: KubeletConfiguration' \
            'cgroupDriver: cgroupfs' 'cgroupsPerQOS: false' 'enforceNodeAllocatable: [none]' 'failSwapOn: false' \
            'makeIPTablesUtilChains: false' 'localStorageCapacityIsolation: false' 'imageGCHighThresholdPercent: 100' \
            'evictionHard: {nodefs.available: 0%}'
    } | sh_in m1 'cat >/root/kubeadm.yaml'
    quietly m1 "kubeadm init --config /root/kubeadm.yaml --upload-certs $lab_preflight" 600
}

# These checks are about the kernel, which belongs to the host.
lab_preflight=--ignore-preflight-errors=SystemVerification,FileContent--proc-sys-net-ipv4-ip_forward,Swap

# join_control_plane NUMBER
join_control_plane() {
    local key command
    key=$(run m1 kubeadm init phase upload-certs --upload-certs --config /root/kubeadm.yaml | tail -n 1)
    command=$(run m1 kubeadm token create --kubeconfig /etc/kubernetes/admin.conf --print-join-command --certificate-key "$key" 2>/dev/null)
    quietly "m$1" "$command --apiserver-advertise-address $network.1$1 $lab_preflight
        sed -i 's/.* $control_plane/$network.1$1 $control_plane/' /etc/hosts" 600
}

# stacked_etcdctl MACHINE ARGUMENTS: runs etcdctl in that node's pod.
stacked_etcdctl() {
    local pki=/etc/kubernetes/pki/etcd
    sh_in "$1" "$admin -n kube-system exec etcd-$1 -- etcdctl --endpoints=https://127.0.0.1:2379 --cacert=$pki/ca.crt \
        --cert=$pki/healthcheck-client.crt --key=$pki/healthcheck-client.key --dial-timeout=30s --command-timeout=30s $2"
}

# await_replicas MACHINE COUNT: so many pods of the Deployment run.
await_replicas() {
    until_in "$1" "[ \"\$($admin get deployment app -o jsonpath={.status.readyReplicas}/{.status.replicas})\" = $2/$2 ]" 400 ||
        fail "the Deployment does not have $2 ready pods: $(sh_in "$1" "$admin get pods -A -o wide" 2>&1)"
}

# scale_to MACHINE COUNT
scale_to() {
    until_in "$1" "$admin scale deployment app --replicas=$2" || fail "the API server on $1 accepts no writes"
    await_replicas "$@"
}

# The name of the node whose member leads.
stacked_leader() {
    local address
    address=$(stacked_etcdctl m1 'endpoint status --cluster -w json' | jq -er '.[] | select(.Status | .leader == .header.member_id).Endpoint')
    address=${address%:*}
    echo "m${address: -1}"
}

# restore_stacked_etcd: every node has /var/lib/etcd/snapshot.db. Only etcd stops, so the other components must notice by themselves.
restore_stacked_etcd() {
    local cluster=m1=https://$network.11:2380,m2=https://$network.12:2380,m3=https://$network.13:2380
    at_once 'mv /etc/kubernetes/manifests/etcd.yaml /root/; while pgrep -x etcd; do sleep 1; done' 1 2 3
    at_once "cd /var/lib/etcd
        /usr/libexec/etcd-tools/etcdutl snapshot restore snapshot.db --bump-revision=auto --data-dir restored --initial-cluster $cluster \
            --name \$(hostname) --initial-advertise-peer-urls https://$network.1\$(hostname | tr -d m):2380 --initial-cluster-token restored
        mv -T member member.before-restore; mv restored/member .; rmdir restored
        mv /root/etcd.yaml /etc/kubernetes/manifests/" 1 2 3
}

# A pod leaves a lost node after a second instead of five minutes.
create_deployment() {
    local image
    image=$(run m1 ctr -n k8s.io images list -q | grep /pause: | sed -n 1p)
    jq -n --arg image "$image" '{matchLabels: {app: "app"}} as $selector | {apiVersion: "apps/v1", kind: "Deployment", metadata: {name: "app"},
        spec: {replicas: 3, $selector, template: {metadata: {labels: $selector.matchLabels}, spec: {
            containers: [{name: "app", $image}], terminationGracePeriodSeconds: 0,
            tolerations: [{key: "node-role.kubernetes.io/control-plane", operator: "Exists"},
                {key: "node.kubernetes.io/unreachable", operator: "Exists", effect: "NoExecute", tolerationSeconds: 1}]}}}}' |
        quietly m1 "$admin create -f -"
    await_replicas m1 3
}

lose_leading_node() {
    local lost survivor
    lost=$(stacked_leader)
    survivor=m$((${lost#m} % 3 + 1))
    power_off "$lost"
    until_in $survivor "$admin get node $lost | grep NotReady" 300 || fail "the controllers have not noticed the loss of $lost"
    scale_to $survivor 5
    boot "$lost" "${lost#m}"
    until_in "$lost" "$admin wait --for=condition=Ready node/$lost pod/etcd-$lost -n kube-system" 300 || fail "$lost does not return"
    await_replicas "$lost" 5
    note "$lost, whose member led, was lost and has returned"
}

restore_deleted_deployment() {
    local number
    stacked_etcdctl m1 'snapshot save /var/lib/etcd/snapshot.db' &>/dev/null
    for number in 2 3; do run m1 cat /var/lib/etcd/snapshot.db | sh_in m$number 'cat >/var/lib/etcd/snapshot.db'; done
    quietly m1 "$admin delete deployment app --cascade=foreground; $admin create configmap discarded"
    restore_stacked_etcd
    for number in 1 2 3; do
        await_replicas m$number 5
        # The kubelet may still restart an API server that has failed its probes without etcd. A new one refuses requests at first.
        until_in m$number "$admin get configmaps -o name >/root/configmaps" || fail "the API server on m$number lists no objects"
        assert_eq "$(run m$number cat /root/configmaps | count discarded)" 0 "objects from after the snapshot on m$number"
    done
    # Only controllers, a scheduler and kubelets that have followed the restore can do this.
    scale_to m1 6
}

scenario_kubeadm() {
    local number
    halt m1
    # runc gives each container a keyring.
    nspawn_options=(--system-call-filter=@keyring)
    build_node_files "$kubernetes_release"
    for number in 1 2 3; do boot_node $number; done
    init_control_plane "$(image_name)"
    for number in 2 3; do join_control_plane $number; done
    assert_eq "$(stacked_etcdctl m1 'member list' | count ', started, m[123], .*, false$')" 3 "voting members"
    assert_eq "$(sh_in m1 "$admin get pods -n kube-system -l component=etcd -o jsonpath={.items[*].spec.containers[0].image}" |
        xargs -n 1 | sort -u)" "$(image_name)" "the image of etcd"
    note "$(run m1 kubeadm version -o short), containerd $(run m1 dpkg-query -Wf '${Version}' containerd)"
    create_deployment
    lose_leading_node
    restore_deleted_deployment
}
