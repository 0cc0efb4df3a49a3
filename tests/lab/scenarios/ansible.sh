# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# The collection of docs/ansible.md, over SSH, with the Ansible on the path. The members are among m2 to m8. m1 is an
# application's host, where a client writes throughout.

# use_ssh_root [dnf]: sets $release to a root with Python and SSH, and optionally with dnf instead of apt.
use_ssh_root() {
    local base=$release
    release=$base-ssh${1:-}
    halt m1
    if [[ ! -d $work/$release ]]; then
        release=$base
        add_disk m1
        boot m1 1
        install_from_debian m1 python3 openssh-server ${1:+dnf createrepo-c cpio}
        if [[ -n ${1:-} ]]; then
            # Debian's rpm has its database in $HOME, which differs between SSH and the lab's commands.
            quietly m1 'mkdir -p /etc/rpm; echo "%_dbpath /var/lib/rpm" >/etc/rpm/macros; echo releasever=9 >>/etc/dnf/dnf.conf'
            rpm_base_system
        fi
        halt m1
        [[ -e $work/key ]] || ssh-keygen -q -t ed25519 -N '' -f "$work/key"
        install -D -m 0600 "$work/key.pub" "$work/m1.disk/root/.ssh/authorized_keys"
        : >"$work/m1.disk/etc/machine-id"
        release=$base-ssh${1:-}
        mv "$work/m1.disk" "$work/$release"
    fi
    boot m1 1
}

# prepare_ansible SOURCE [dnf]: installs the collection, and boots three empty hosts.
prepare_ansible() {
    local number
    use_ssh_root "${2:-}"
    rm -rf "$work/ansible"
    mkdir "$work/ansible"
    export LC_ALL=C.UTF-8 ANSIBLE_HOME=$work/ansible ANSIBLE_PIPELINING=true ANSIBLE_PYTHON_INTERPRETER=/usr/bin/python3 \
        ANSIBLE_HOST_KEY_CHECKING=false ANSIBLE_REMOTE_USER=root ANSIBLE_PRIVATE_KEY_FILE=$work/key \
        ANSIBLE_SSH_CONTROL_PATH_DIR=$work/ansible/cp \
        ANSIBLE_SSH_ARGS='-F none -o ControlMaster=auto -o ControlPersist=20 -o UserKnownHostsFile=/dev/null'
    ansible-galaxy collection install "$1" &>"$work/output" || fail "ansible-galaxy: $(<"$work/output")"
    ln -s "$work/$release/packages" "$work/ansible/packages"
    tar -C "$(packaged_programs)" -c etcdctl | run m1 tar -x -C /usr/bin
    start_store
    hosts=(2 3 4) settings='{}' client_settings=$as_web cluster_id='' prefixes=/web/ play_log=$work/ansible/log
    for number in "${hosts[@]}"; do boot "m$number" "$number"; done
}

# The guide's inventory with $hosts, further $settings, and the $prefixes of its application.
write_inventory() {
    local number
    echo "applications: {hosts: {m1: {ansible_host: $network.11}}}"
    printf '%s\n' etcd: '  hosts:'
    for number in "${hosts[@]}"; do echo "    m$number: {ansible_host: $network.1$number}"; done
    guide "ansible inventory" | sed -n '/vars:/,$p' | sed "s/app1/m1/; s|/web/|$prefixes|; /etcd_settings/s|}|, ${settings#\{}|"
    cat <<END
      - {name: patroni, kind: json, prefixes: [/service/], password: PATRONI-SECRET${password_suffix:-}, hosts: [m1], owner: nobody}
    etcd_backup:
      location: s3://bucket/etcd
      allow_unencrypted: true
      credentials: {AWS_ACCESS_KEY_ID: KEY-ID, AWS_SECRET_ACCESS_KEY: SECRET-KEY, AWS_REGION: lab,
        AWS_ALLOW_HTTP: true, AWS_ENDPOINT_URL: "http://$network.1:9000"}
END
}

# start_playbook ARGUMENT…: in a process group of its own, whose ID is $playbook.
start_playbook() {
    "${inventory:-write_inventory}" >"$work/ansible/inventory.yml"
    rm -rf "$work/ansible/cp"
    : >"$play_log"
    setsid timeout 1200 ansible-playbook -i "$work/ansible/inventory.yml" "${site:-etcd_systemd.cluster.apply}" -vvv --diff "$@" \
        &>"$play_log" &
    playbook=$!
}

secrets='SECRET-KEY|PATRONI-SECRET|etcd1-[A-Za-z0-9_-]{20}|PRIVATE KEY|LS0tLS1CRUdJTi'

# play STATUS ARGUMENT…: the playbook ends with that exit status, and prints no secret.
play() {
    local status=0
    start_playbook "${@:2}"
    wait "$playbook" || status=$?
    # For an unreachable host, the status depends on the version of Ansible.
    [[ $status -ne 4 ]] || status=2
    assert_eq "$(count -E "$secrets" "$play_log")" 0 "secrets in the output"
    [[ $status -eq $1 ]] || fail "the playbook exits with $status: $(grep -E -A 70 '^(fatal|failed|\[?ERROR)' "$play_log" | cut -c-400 | head -n 70)"
}

# interrupt_at PATTERN SECONDS: kills the playbook that long after it has printed the pattern.
interrupt_at() {
    start_playbook
    timeout 600 sh -c 'until grep -q "$0" "$1"; do sleep 0.1; done' "$1" "$play_log" || fail "the playbook does not reach '$1'"
    sleep "$2"
    kill_playbook
}

# Since ansible-core 2.19, each worker has a session of its own. A stopped parent starts no further one.
kill_tree() {
    local child
    kill -STOP "$1" 2>/dev/null || return 0
    for child in $(pgrep -P "$1" || :); do kill_tree "$child"; done
    kill -KILL "$1" 2>/dev/null || :
}

kill_playbook() {
    kill_tree "$playbook"
    wait "$playbook" || :
}

changed_hosts() { sed -n 's/^\(m[0-9]\) *: ok=[0-9]* *changed=[1-9].*/\1/p' "$play_log" | xargs; }

# What a run may change on the hosts that are up.
host_states() {
    local number
    for number in "${hosts[@]}"; do
        [[ -s $work/machines/m$number ]] || continue
        sh_in "m$number" 'systemctl show -P InvocationID etcd; cksum /var/lib/dpkg/status /usr/bin/etcd || :; ls /var/lib/etcd || :; etcd cluster invite --list || :
            find /etc/etcd /etc/systemd/system -type f ! -path "*/pki/*" -exec cksum {} + || :' 2>/dev/null
    done
}

# unchanged_by STATUS PATTERN ARGUMENT…: the playbook prints the pattern, and changes nothing.
unchanged_by() {
    local before
    before=$(host_states)
    play "$1" "${@:3}"
    grep -v '"stdin"' "$play_log" | grep -e "$2" >/dev/null || fail "the playbook does not say '$2': $(grep '"msg"' "$play_log")"
    assert_eq "$(host_states)" "$before" "the hosts after '$2'"
}

# permissions_of NAME: prints the prefixes that the roles of a user can read.
permissions_of() {
    sh_in "m${hosts[0]}" "for role in \$(etcdctl user get $1 | sed -n 's/^Roles://p'); do etcdctl role get \$role; done" |
        sed -n 's/.*(prefix \(.*\))$/\1/p' | sort -u | xargs
}

# converge ARGUMENT…: afterwards, $hosts are the healthy members of the same cluster, the applications have the inventory's prefixes and
# $foreign ones, and no journal has a secret.
converge() {
    local number status
    play 0 "$@"
    for number in "${hosts[@]}"; do
        status=$(run "m$number" etcd cluster status --local -w json)
        cluster_id=${cluster_id:-$(jq -r .cluster_id <<<"$status")}
        assert_eq "$(jq -r '[.state, .cluster_id, .healthy, .restart_pending, (.members | length)] | join(" ")' <<<"$status")" \
            "member $cluster_id true false ${#hosts[@]}" "the status of m$number"
    done
    assert_eq "$(permissions_of web)" "$(xargs -n 1 <<<"${prefixes//,/ } ${foreign:-}" | sort | xargs)" "the permissions of web"
    assert_eq "$(permissions_of patroni)" /service/ "the permissions of patroni"
    for number in 1 "${hosts[@]}"; do
        assert_eq "$(run "m$number" journalctl -q -o export | count -aE "$secrets")" 0 "secrets in the journal of m$number"
    done
}

wipe() {
    power_off "m$1"
    sleep 1
    boot "m$1" "$1"
}

add_host() {
    hosts+=("$1")
    boot "m$1" "$1"
}

# with_setting PATTERN: prints the hosts whose member has it in its environment.
with_setting() {
    local number
    for number in "${hosts[@]}"; do
        if run "m$number" grep -qz "$1" "/proc/$(state "$number" MainPID)/environ"; then echo -n "$number"; fi
    done
}

# The client never waits as long as it would for a member's start. Each key has the time of its write.
assert_quorum_was_kept() {
    local pause
    pause=$(run m1 cat /var/tmp/acknowledged | awk -F/ 'NR > 1 && $3 - last > most { most = $3 - last } { last = $3 } END { print int(most) }')
    [[ $pause -le 15 ]] || fail "no write has succeeded for $pause s"
}

scenario_ansible_creates() {
    local began
    prepare_ansible "$packages"/etcd_systemd-cluster-*.tar.gz
    unchanged_by 2 'No host has data'
    settings='{ETCD_MAX_TXN_OPS: many}' unchanged_by 2 'invalid value.*ETCD_MAX_TXN_OPS' --check -e etcd_create=true
    settings='{ETCD_AUDIT_LOG: /var/log/etcd/audit.log, ETCD_AUDIT_LOG_EVENTS: admin}' \
        unchanged_by 0 'create the cluster' --check -e etcd_create=true
    began=$SECONDS
    converge -e etcd_create=true
    quietly m3 'etcdutl backup verify'
    note "a cluster with a verified backup after $((SECONDS - began)) s"
    assert_eq "$(run m2 etcd cluster invite --list | count -w open)" 0 "open tokens"
    quietly m1 "setpriv --reuid nobody bash -c '${as_web/web/patroni}; etcdctl put /service/a 1'"
    start_load "$as_web" 0.5
    hosts=(4 3 2)
    # The role and `etcd cluster set` leave each other's variables alone.
    assert_prints m3 'the Ansible role sets the archive' etcd cluster set ETCD_BACKUP_TO=/srv/other
    quietly m3 'etcd cluster set ETCD_BACKUP_WINDOW=30d ETCD_MAX_LEARNERS=2' 400
    assert_agree 2 3 4
    unchanged_by 0 RECAP
    assert_eq "$(changed_hosts)" "" "changes of a second run"
    unchanged_by 0 RECAP --check
    assert_eq "$(changed_hosts)" "" "predicted changes"

    settings='{ETCD_MAX_TXN_OPS: 200}' prefixes=/other/ unchanged_by 0 'would revoke the prefix .*/web/' --check
    assert_eq "$(count '"msg": "Would restart the member' "$play_log") $(permissions_of web)" "3 /web/" "predicted restarts, and permissions"

    unchanged_by 2 'set etcd_group.*Remove --limit' --limit m2,m3
    settings='{ETCD_DATA_DIR: /srv, ETCD_TYPO: 1}' unchanged_by 2 'may not set ETCD_DATA_DIR.*Correct ETCD_TYPO'
    hosts=(2 3)
    unchanged_by 2 'm4 at .* is not in the inventory.*etcd cluster leave'
    hosts=(2 3 4 5)
    unchanged_by 2 UNREACHABLE
    boot m5 5
    quietly m5 "$dpkg_install; etcdctl put own 1"
    unchanged_by 2 'not set up with etcd cluster'
    quietly m5 'etcd cluster init'
    unchanged_by 2 'different clusters'
    halt m5
    hosts=(2 3 4)

    quietly m1 'cp -a /etc/etcd/clients/web /tmp/'
    wipe 2
    unchanged_by 0 'remove the dead member m2' --check
    converge -e etcd_create=true
    quietly m1 "cd /tmp/web; etcdctl --endpoints https://$network.12:2379 --cacert ca.crt --cert client.crt --key client.key put /web/a 1"
    quietly m3 'systemctl stop etcd'
    unchanged_by 0 RECAP --check
    assert_eq "$(changed_hosts)" m3 "predicted changes"
    quietly m3 'rm -r /var/lib/etcd/member /etc/etcd/config/ansible.conf'
    unchanged_by 2 'Mount its disk'
    password_suffix=-2 unchanged_by 2 'patroni cannot log in' -e '{etcd_replace: {m3: m3}}'
    settings='{ETCD_HEARTBEAT_INTERVAL: 900}' unchanged_by 2 'failed to validate' -e '{etcd_replace: {m3: m3}}'
    ANSIBLE_PIPELINING=false converge -e '{etcd_replace: {m3: m3}}'
    quietly m1 "${as_web/web/patroni}; etcdctl get /service/a"
    stop_load
    assert_quorum_was_kept
    wipe 2
    wipe 3
    unchanged_by 2 'have no quorum' -e etcd_create=true
}

# fake_packages RELEASE: prints the argument that selects a server of that release.
fake_packages() {
    printf '%s\n' 'Package: etcd-server' "Version: $("$repo/packaging/identity" compatible)+rs$1" 'Architecture: all' \
        'Maintainer: none' 'Description: none' |
        install -D -m 0644 /dev/stdin "$work/ansible/fake/DEBIAN/control"
    dpkg-deb --build "$work/ansible/fake" >/dev/null
    echo "{etcd_packages: [$work/ansible/fake.deb]}"
}

scenario_ansible_upgrades() {
    local before
    prepare_ansible "git+file://$repo#/packaging/ansible/"
    at_once "dpkg -i $(first_packages)/etcd-{server,client}_*.deb" 2 3 4
    follow m2 "cluster init"
    together "cluster join" "$(with_token)" 3 4
    quietly m2 'etcd cert issue web --prefix /web/ --prefix /old/'
    foreign=/old/
    run m2 tar -cP /etc/etcd/clients | run m1 tar -xP
    start_load "$as_web" 0.5
    unchanged_by 2 'older than 0.7.0' -e "$(fake_packages 0.6.0)"
    unchanged_by 2 'would downgrade' -e "$(fake_packages 0.7.0)"
    unchanged_by 2 'would skip a release' -e "$(fake_packages 0.99.0)"
    add_host 5
    add_host 6
    unchanged_by 0 'join the cluster' --check
    start_playbook
    quietly m5 'until [ -e /etc/etcd/pki/cluster/peer.crt ]; do sleep 0.05; done; pkill -KILL -f "^/usr/bin/etcd cluster join"' 900
    kill_playbook
    assert_prints m5 'state: joining' etcd cluster status --local
    unchanged_by 0 'join the cluster' --check
    converge
    grep -q 'web keeps access to the prefix .*/old/' "$play_log" || fail "the earlier grant is not reported"
    assert_eq "$(run m2 dpkg-query -W etcd-server)" "$(run m6 dpkg-query -W etcd-server)" "the upgraded package"

    settings='{ETCD_MAX_TXN_OPS: 200, ETCD_HEARTBEAT_INTERVAL: 300, ETCD_ELECTION_TIMEOUT: 2000}'
    interrupt_at 'TASK.*can spare the member' 0
    unchanged_by 0 'Would restart' --check
    converge
    assert_eq "$(with_setting ETCD_MAX_TXN_OPS=200)" 23456 "members with the setting"
    # The default of the removed timeout is too short for this interval.
    settings='{ETCD_HEARTBEAT_INTERVAL: 300}' unchanged_by 2 'failed to validate'
    # The role's settings are unchanged, so only the check before the restart sees this one.
    before=$(state 2 InvocationID)
    quietly m2 'echo ETCD_AUDIT_LOG=/absent/audit.log >>/etc/etcd/config/etcd.conf'
    play 2
    grep -q 'was not restarted.*/absent' "$play_log" || fail "the reason is not shown"
    assert_eq "$(state 2 InvocationID)" "$before" "the member that would not start"
    quietly m2 'sed -i /absent/d /etc/etcd/config/etcd.conf'
    # This one passes the check, and fails at the start.
    quietly m2 'printf "%s\n" [Service] "ExecStartPre=test \${ETCD_MAX_TXN_OPS} != 13" >/etc/systemd/system/etcd.service.d/picky.conf'
    settings='{ETCD_MAX_TXN_OPS: 13}' play 2
    grep -q 'runs with its previous settings.*has reported' "$play_log" || fail "the failure is not explained"
    assert_eq "$(changed_hosts) $(with_setting ETCD_MAX_TXN_OPS=200)" "m2 23456" "changed hosts, and members with the previous setting"
    settings='{}'
    converge
    assert_eq "$(with_setting ETCD_MAX_TXN_OPS)" "" "members with the removed setting"
    stop_load
    assert_quorum_was_kept
}

scenario_ansible_recovers() {
    prepare_ansible "$packages"/etcd_systemd-cluster-*.tar.gz
    add_host 5
    add_host 6
    converge -e etcd_create=true
    start_load "$as_web" 0.5
    power_off m5
    power_off m6
    hosts=(2 3 4)
    add_host 7
    unchanged_by 2 'm6 at .* retire it with etcdctl member remove [0-9a-f]' -e '{etcd_replace: {m7: m5}}'
    add_host 8
    converge -e '{etcd_replace: {m7: m5, m8: m6}}'

    # From the client too: its writes to a member without a leader would look like a lost quorum.
    quietly m4 "for number in 1 2 3 7 8; do ip route add blackhole $network.1\$number; done"
    play 2
    grep -q 'member on m4 has not become healthy' "$play_log" || fail "the running member is not named"
    quietly m4 'systemctl stop etcd'
    play 2 -e etcd_timeout=20
    note "$(grep -o -m 1 'has reported: [^\\]*' "$play_log")"
    grep -qF "has reported: $(state 4 StatusText | cut -c-20)" "$play_log" || fail "the member's status is not shown"
    quietly m4 'ip route flush type blackhole'
    converge
    stop_load
    assert_quorum_was_kept
}

scenario_ansible_restores() {
    prepare_ansible "$packages"/etcd_systemd-cluster-*.tar.gz
    converge -e etcd_create=true
    quietly m1 "$as_web; etcdctl put /web/last 1; sleep 20"
    wipe 2
    wipe 3
    quietly m4 'systemctl stop etcd; rm -r /var/lib/etcd/member'
    cluster_id=''
    unchanged_by 2 'If all hosts are lost'
    quietly m4 'etcd cluster leave --force; rm -rf /etc/etcd/clients'
    quietly m3 "$dpkg_install"
    local store="AWS_ACCESS_KEY_ID=KEY-ID AWS_SECRET_ACCESS_KEY=SECRET-KEY AWS_REGION=lab AWS_ALLOW_HTTP=true"
    follow m3 "ansible restore" "s/n1/m3/; s/\.11/.13/; 1i export $store AWS_ENDPOINT_URL=http://$network.1:9000"
    converge
    assert_eq "$(sh_in m1 "$as_web; etcdctl get /web/last --print-value-only")" 1 "the restored key"
    quietly m1 "${as_web/web/patroni}; etcdctl put /service/a 1"
    quietly m2 'etcdutl backup verify'
}

# The guide's two clusters, with addresses from facts, and variables whose names a role might take for itself.
write_two_clusters() {
    guide "ansible groups" | awk -v network="$network" '{
        for (k = 1; k <= 4; k++) sub("n" k ": {}", "m" k + 1 ": {ansible_host: " network ".1" k + 1 "}"); print }'
    cat <<END
etcd: {children: {prod: {}, staging: {}}}
applications: {hosts: {m1: {ansible_host: $network.11}}}
all:
  vars:
    etcd_address: "{{ ansible_facts.host0.ipv4.address }}"
    etcd_packages: [$rpm_package]
    etcd_settings: $settings
    etcd_applications: [{name: web, prefixes: ["/{{ etcd_group }}/"], hosts: [${application_host:-}]}]
    etcd_hosts: own
    etcd_host: own
END
}

scenario_ansible_own_play_with_dnf() {
    local number first version inventory=write_two_clusters site=$work/ansible/site.yml
    prepare_ansible "$packages"/etcd_systemd-cluster-*.tar.gz dnf
    first=$(first_packages)
    add_host 5
    rpm_package=$(echo "$work/$release$first"/etcd-*.rpm)
    guide "ansible play" >"$site"
    echo "  environment: {https_proxy: 'http://127.0.0.1:9'}" >>"$site"
    echo "  tasks: [assert: {that: etcd_hosts == 'own' and etcd_host == 'own'}]" >>"$site"
    # The collection's own playbook creates the clusters.
    site='' play 0 -e etcd_create=true -e etcd_group=prod
    site='' play 0 -e etcd_create=true
    assert_eq "$(changed_hosts)" m5 "changed hosts"
    assert_eq "$(run m2 etcdctl member list | wc -l) $(run m5 etcdctl member list | wc -l)" "3 1" "the sizes of the clusters"
    assert_eq "$(permissions_of web) $(hosts=(5); permissions_of web)" "/prod/ /staging/" "the permissions"

    version=$(run m1 bash -c "rpm -qp --queryformat '%{VERSION}' /packages/etcd-*.rpm")
    wipe 4
    for number in "${hosts[@]}"; do
        # dnf has cached the repository before the release was published.
        quietly "m$number" 'mkdir -p /srv/etcd /etc/yum.repos.d; createrepo_c /srv/etcd
            systemd-run -q python3 -m http.server -b 127.0.0.1 -d /srv/etcd 8000; until : </dev/tcp/127.0.0.1/8000; do sleep 0.2; done
            printf "%s\n" "[etcd]" name=etcd baseurl=http://127.0.0.1:8000 gpgcheck=0 >/etc/yum.repos.d/etcd.repo
            dnf makecache; cp /packages/etcd-*.rpm /srv/etcd; createrepo_c /srv/etcd' 120
        follow "m$number" "dnf pin"
    done
    rpm_package=etcd=$version settings='{ETCD_MAX_TXN_OPS: 200}'
    unchanged_by 0 'install the packages' --check
    play 0
    for number in "${hosts[@]}"; do
        assert_eq "$(run "m$number" rpm -q --queryformat '%{VERSION}' etcd)" "$version" "the package on m$number"
        assert_eq "$(run "m$number" etcd cluster status --local -w json | jq -c '[.healthy, .restart_pending]')" '[true,false]' "m$number"
    done
    assert_eq "$(with_setting ETCD_MAX_TXN_OPS=200)" 2345 "members with the setting"
    unchanged_by 0 RECAP
    assert_eq "$(changed_hosts)" "" "changes of a second run"

    application_host=m1 unchanged_by 2 'another name in each cluster'
    application_host=m1 play 0 --limit staging
    application_host=m1 unchanged_by 2 'credentials of another cluster' --limit prod

    # This play has no any_errors_fatal, so only the role keeps a failure from spreading.
    quietly m2 'printf "%s\n" [Service] "ExecStartPre=test \${ETCD_MAX_TXN_OPS} != 13" >/etc/systemd/system/etcd.service.d/picky.conf'
    settings='{ETCD_MAX_TXN_OPS: 13}' play 2 --limit prod
    assert_eq "$(changed_hosts) $(with_setting ETCD_MAX_TXN_OPS=200)" "m2 2345" "changed hosts, and members with the previous setting"
    settings='{}'
    echo "  check_mode: true" >>"$site"
    unchanged_by 0 'Would restart'
    sed -i 's/check_mode: true/serial: 1/' "$site"
    unchanged_by 2 'Remove --limit, serial'
}

# Twenty operations in the order of $LAB_SEED. An interruption hits the run that applies the operation before it.
scenario_ansible_sequence() {
    local round operation=none done=''
    prepare_ansible "$packages"/etcd_systemd-cluster-*.tar.gz
    converge -e etcd_create=true
    start_load "$as_web" 0.5
    RANDOM=${LAB_SEED:-1}
    for round in {1..20}; do
        if [[ $operation != none && $((RANDOM % 3)) -gt 0 ]]; then
            operation=interrupt
            if [[ $((RANDOM % 3)) -gt 0 ]]; then
                interrupt_at 'TASK.*one host at a time' $((RANDOM % 15))
            else
                # What this run has granted is not in the next inventory.
                operation=regrant prefixes+=,/round$round/
                interrupt_at 'TASK.*Read the files' 0
                prefixes=${prefixes%,*}
            fi
        else
            [[ $operation == none ]] || converge -e etcd_create=true
            prefixes=/web/,/$((RANDOM % 3))/,/web/$((RANDOM % 3))
            if [[ $((RANDOM % 3)) -eq 0 && ${#hosts[@]} -lt 5 ]]; then
                operation=grow
                add_host $((${#hosts[@]} + 2))
            elif [[ $((RANDOM % 2)) -eq 0 ]]; then
                operation=wipe
                wipe "${hosts[RANDOM % ${#hosts[@]}]}"
            else
                operation=change settings="{ETCD_MAX_TXN_OPS: $((200 + round))}"
            fi
        fi
        done+=" $operation"
    done
    note "seed ${LAB_SEED:-1}:$done"
    converge
    stop_load
    for operation in grow wipe change interrupt regrant; do [[ $done == *$operation* ]] || fail "this seed never reaches: $operation"; done
}
