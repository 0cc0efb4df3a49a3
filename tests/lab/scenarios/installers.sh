# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# The steps of tests/lab/installers: Kubespray and Autobase as in docs/installers.md.

# What Ansible needs, and what the playbooks would otherwise download.
managed_packages=(python3 python3-apt python3-cryptography openssh-server sudo unzip acl ca-certificates gnupg apt-transport-https curl)

download_managed_root() {
    unpack_root
    debian_packages "${managed_packages[@]}" >/dev/null
}

# install_ansible INSTALLER DIRECTORY: the version that the installer pins, without the libraries for cloud providers.
install_ansible() {
    local pins venv
    pins=$(grep -E '^(ansible|jmespath|netaddr)==' "$2/requirements.txt")
    venv=$cache/ansible-$(cksum <<<"$pins" | cut -d' ' -f1)
    if [[ ! -e $venv/complete ]]; then
        python3 -m venv --clear --without-pip "$venv"
        xargs python3 -m pip --python "$venv/bin/python" install --quiet --no-compile <<<"$pins"
        touch "$venv/complete"
    fi
    mkdir -p "$work/$1/group_vars/all"
    ln -s "$venv" "$work/$1/venv"
    ln -s "$(realpath "$2")" "$work/$1/source"
}

ansible_for_kubespray() { install_ansible kubespray "$KUBESPRAY"; }

ansible_for_autobase() {
    install_ansible autobase "$AUTOBASE/automation"
    mkdir -p "$work/ansible/collections/ansible_collections/vitabaks"
    ln -s "$work/autobase/source" "$work/ansible/collections/ansible_collections/vitabaks/autobase"
}

# Installs the packages once, and makes the result the root of all machines.
build_managed_root() {
    add_disk m1
    boot m1 1
    sh_in m1 'rm -rf /packages /etc/apt/sources.list /etc/apt/sources.list.d/*; echo force-unsafe-io >/etc/dpkg/dpkg.cfg.d/lab'
    install_from_debian m1 "${managed_packages[@]}"
    halt m1
    ssh-keygen -q -t ed25519 -N '' -f "$work/key"
    install -D -m 0600 "$work/key.pub" "$work/m1.disk/root/.ssh/authorized_keys"
    : >"$work/m1.disk/etc/machine-id"
    rm -rf --one-file-system "${work:?}/$release"
    mv "$work/m1.disk" "$work/$release"
}

upstream_version() { "$UPSTREAM/etcd" --version | sed -n 's/^etcd Version: //p'; }
upstream_minor() { upstream_version | cut -d. -f1,2; }
upstream_name() { echo "etcd-v$(upstream_version)-linux-$architecture"; }

build_tarballs() {
    mkdir -p "$work"/www/{ours,upstream}
    if [[ -f $packages/SHA256SUMS ]]; then
        cp "$packages"/etcd-v*-linux-"$architecture".tar.gz "$work/www/ours/"
    else
        "$repo/packaging/tarball" "$architecture" "$(packaged_programs)" "$work/www/ours"
    fi
    install -D -t "$work/$release/root/$(upstream_name)" "$UPSTREAM"/{etcd,etcdctl,etcdutl}
    tar -C "$work/$release/root" -c "$(upstream_name)" | gzip -1 >"$work/www/upstream/$(upstream_name).tar.gz"
}

# tarball_checksum ours|upstream
tarball_checksum() { sha256sum "$work/www/$1"/*.tar.gz | cut -d' ' -f1; }

# Prints a sed script that fills in the manual's code blocks.
for_installer() {
    echo "s|https://packages.example.org/etcd/[^/]*|http://$network.1:8080/ours|; s/CHECKSUM/$(tarball_checksum ours)/
        s/amd64/$architecture/; s/3\.5\b/$(upstream_minor)/"
}

boot_managed_hosts() {
    local number
    python3 -m http.server --bind "$network.1" --directory "$work/www" 8080 &>/dev/null &
    disown
    for number in "${members[@]}"; do
        boot "m$number" "$number" starting
        until_in "m$number" ": </dev/tcp/$network.1/8080 && systemctl is-active multi-user.target" ||
            fail "m$number has not booted, or finds no web server"
    done
}

# inventory_group NAME VARIABLE: all machines, each with its address in that variable.
inventory_group() {
    local number
    echo "[$1]"
    for number in "${members[@]}"; do echo "m$number ansible_host=$network.1$number $2=$network.1$number"; done
}

# run_playbook INSTALLER LABEL ARGUMENT…: reads the inventory's variables for etcd from standard input.
run_playbook() {
    local log=$logs/$1-$2.log began=$SECONDS
    cat >"$work/$1/group_vars/all/etcd.yml"
    # Kubespray would cache the facts in /tmp, and both would keep their connections for half an hour.
    env -i -C "$work/$1/source" PATH="$PATH" HOME="$work" LC_ALL=C.UTF-8 ANSIBLE_HOME="$work/ansible" ANSIBLE_CACHE_PLUGIN=memory \
        ANSIBLE_SSH_ARGS='-F none -o ControlMaster=auto -o ControlPersist=30 -o ServerAliveInterval=10 -o UserKnownHostsFile=/dev/null' \
        ANSIBLE_SSH_CONTROL_PATH_DIR="$work/$1" ANSIBLE_PYTHON_INTERPRETER=/usr/bin/python3 \
        "$work/$1/venv/bin/ansible-playbook" -i "$work/$1/hosts" -u root --private-key "$work/key" "${@:3}" </dev/null &>"$log" ||
        fail "the playbook failed, see $log: $(grep -E '^(fatal|failed|\[?ERROR)' "$log" | tail -n 1 | cut -c-600)"
    note "$1 $2: $((SECONDS - began)) s"
}

# use_credentials CA CERTIFICATE KEY: files on m1, for the two functions below.
use_credentials() { echo "--cacert $1 --cert $2 --key $3" >"$work/credentials"; }
# ask_member NUMBER ARGUMENTS: with the etcdctl that is installed on m1.
ask_member() { sh_in m1 "/usr/local/bin/etcdctl $(<"$work/credentials") --command-timeout 30s --endpoints https://$network.1$1:2379 $2" 60; }
cluster_version_of() { sh_in m1 "curl -fsS $(<"$work/credentials") https://$network.1$1:2379/version" 60 | jq -r .etcdcluster; }

# contents_of NUMBER: the cluster ID, the revision, and all keys with their revisions. jq would round the ID.
contents_of() { ask_member "$1" "get --prefix '' -w fields" | grep -E '^"(ClusterID|(Create|Mod)?Revision|Key|Version|Value)"'; }

# record_keys PREFIX: writes keys, and records what every member must serve from now on.
record_keys() {
    local key
    for key in {1..20}; do ask_member 1 "put /$1/$key $RANDOM" >/dev/null; done
    contents_of 1 >"$work/contents"
    assert_eq "$(count -e '^"ClusterID"' -e "\"/$1/" "$work/contents")" 21 "recorded cluster ID and keys"
}

# assert_members_run PROGRAM: all run it, serve the recorded contents, and have upstream's cluster version.
assert_members_run() {
    local number
    for number in "${members[@]}"; do
        sh_in "m$number" 'cmp /proc/$(systemctl show -P MainPID etcd)/exe' <"$1" || fail "m$number does not run $1"
        contents_of "$number" | diff "$work/contents" -
        assert_eq "$(cluster_version_of "$number")" "$(upstream_minor).0" "cluster version on m$number"
    done
}

assert_migrated_with_pin() {
    tar -xzOf "$work"/www/ours/*.tar.gz --wildcards --no-wildcards-match-slash '*/etcd' >"$work/etcd"
    # Without the pin, the cluster version rises after an election of up to 10 s and another 4 s.
    sleep 20
    assert_members_run "$work/etcd"
    record_keys migrated
}

# follow_on_members NAME: runs a code block on one member at a time, in root's home directory and with root's usual path.
follow_on_members() {
    local number
    for number in "${members[@]}"; do follow "m$number" "$1" "$(for_installer); 1s|^|cd /root; PATH=/usr/local/bin:\$PATH; |"; done
}

# roll_back_with INSTALLER: afterwards, the playbook must accept the converted members.
roll_back_with() {
    follow_on_members "installer rollback"
    assert_members_run "$UPSTREAM/etcd"
    record_keys returned
    "$1_upstream" | "$1_playbook" rollback
    assert_members_run "$UPSTREAM/etcd"
}

kubespray_playbook() { run_playbook kubespray "$1" cluster.yml --become --tags download,etcd; }

kubespray_upstream() {
    printf '%s\n' "etcd_version: $(upstream_version)" "etcd_binary_checksum: sha256:$(tarball_checksum upstream)" \
        "etcd_download_url: http://$network.1:8080/upstream/$(upstream_name).tar.gz"
}

kubespray_install() {
    inventory_group etcd ip >"$work/kubespray/hosts"
    printf '[%s]\n' kube_control_plane kube_node k8s_cluster >>"$work/kubespray/hosts"
    # Kubespray otherwise insists on a control plane.
    echo 'ignore_assert_errors: true' >"$work/kubespray/group_vars/all/lab.yml"
    kubespray_upstream | kubespray_playbook install
    use_credentials /etc/ssl/etcd/ssl/{ca,admin-m1,admin-m1-key}.pem
    record_keys installed
    assert_members_run "$UPSTREAM/etcd"
}

kubespray_migrate() {
    guide "kubespray variables" | sed "$(for_installer)" | kubespray_playbook migration
    assert_migrated_with_pin
}

kubespray_roll_back() { roll_back_with kubespray; }

autobase_playbook() { run_playbook autobase "$1" vitabaks.autobase.etcd_cluster; }

autobase_upstream() {
    printf '%s\n' "etcd_version: $(upstream_version)" "etcd_package_repo: http://$network.1:8080/upstream/$(upstream_name).tar.gz"
}

autobase_install() {
    inventory_group etcd_cluster bind_address >"$work/autobase/hosts"
    inventory_group postgres_cluster bind_address >>"$work/autobase/hosts"
    # The machines share this host's clock.
    echo 'ntp_enabled: false' >"$work/autobase/group_vars/all/lab.yml"
    autobase_upstream | autobase_playbook install
    use_credentials /etc/etcd/tls/{ca.crt,server.crt,server.key}
    record_keys installed
    assert_members_run "$UPSTREAM/etcd"
}

autobase_migrate() {
    follow_on_members "autobase pin"
    guide "autobase variables" | sed "$(for_installer)" | autobase_playbook migration
    # The manual says that the playbook restarts no member.
    assert_members_run "$UPSTREAM/etcd"
    follow_on_members "autobase restart"
    assert_migrated_with_pin
}

autobase_roll_back() { roll_back_with autobase; }
