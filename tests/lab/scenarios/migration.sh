# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# Hosts with an etcd that no package has installed: docs/migration.md and docs/migration-tarball.md.

# tarball_member NUMBER UNIT USER DIRECTORY: a member of three, with the settings in /etc/etcd.env, which m1 gets as flags.
tarball_member() {
    tar -C "$work/upstream-$release" -c etcd etcdctl | sh_in "m$1" "mkdir -p $4; tar -x -C $4; install -d -m 0700 -o $3 /var/lib/etcd"
    printf '%s\n' "ETCD_NAME=m$1" ETCD_DATA_DIR=/var/lib/etcd ETCD_{LISTEN,INITIAL_ADVERTISE}_PEER_URLS="http://$network.1$1:2380" \
        ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 "ETCD_ADVERTISE_CLIENT_URLS=http://$network.1$1:2379" \
        "ETCD_INITIAL_CLUSTER=m1=http://$network.11:2380,m2=http://$network.12:2380,m3=http://$network.13:2380" |
        sh_in "m$1" 'cat >/etc/etcd.env'
    printf '%s\n' '[Service]' Type=notify "User=$3" EnvironmentFile=/etc/etcd.env "ExecStart=$4/etcd" '[Install]' WantedBy=multi-user.target |
        sh_in "m$1" "cat >/etc/systemd/system/$2.service"
    [[ $1 != 1 ]] || run m1 sed -i "/^Env/d; s|^Exec.*|& $(run m1 sed s/^ETCD_/--/ /etc/etcd.env | tr 'A-Z_\n' 'a-z- ')|" "/etc/systemd/system/$2.service"
    quietly "m$1" "systemctl enable --now --no-block $2"
    echo "/50-hardening/!s/etcd.service/$2.service/; s/root:/$3:/; s|/usr/local/bin|$4|g; \\|^ln .* /usr/bin/\$|d" >"$work/values.$1"
}

# follow_tarball NUMBER NAME [SED-SCRIPT]: with the values of that machine. doctor may warn, for example of the missing TLS.
follow_tarball() { follow_steps "m$1" "$2" "${3:-}; $(<"$work/values.$1"); "'s/doctor$/& || [ $? = 1 ]/'; }

# adopt_settings NUMBER: the check of the move must fail at first. Applies its fixes.
adopt_settings() {
    local check
    check=$(steps "tarball move" | sed -n "$(<"$work/values.$1"); /--packaged/p")
    ! sh_in "m$1" "$check" >"$work/output" || fail "m$1 may move without its settings"
    sed -n 's|^  fix: set `\(.*\)` in /etc/etcd/config/etcd.conf$|\1|p' "$work/output" | sh_in "m$1" 'cat >>/etc/etcd/config/etcd.conf'
}

# assert_server NUMBER PATH COUNT: the host's only etcd runs that program, which is ours if the count is 1.
assert_server() {
    assert_eq "$(sh_in "m$1" 'readlink /proc/$(pgrep -x etcd)/exe')" "$2" "the program on m$1"
    assert_eq "$(run "m$1" "$2" --version | count Rust)" "$3" "whether $2 on m$1 is ours"
    until_in "m$1" '/usr/libexec/etcd-tools/etcdctl endpoint health --cluster' 60 || fail "the cluster is unhealthy after m$1"
}

scenario_cluster_from_tarball() {
    local number bins=([1]=/usr/local/bin /opt/etcd/bin /usr/bin) pid
    local client_settings="export PATH=/tmp/upstream:/usr/bin ETCDCTL_ENDPOINTS=${all_endpoints//https/http}"
    copy_upstream_files
    if [[ $(run m1 /tmp/upstream/etcd --version) == *'Version: 3.4'* ]]; then
        note "the etcd of $release is too old for a rolling migration"
        return
    fi
    boot m2 2
    boot m3 3
    tarball_member 1 etcd root "${bins[1]}"
    tarball_member 2 store nobody "${bins[2]}"
    tarball_member 3 etcd root "${bins[3]}"
    until_in m1 '/tmp/upstream/etcdctl endpoint health --cluster' 60 || fail "upstream's cluster does not start"
    start_load "$client_settings"
    for number in 1 2 3; do
        quietly m$number 'dpkg -i /packages/tools/*.deb'
        follow_tarball $number "migration check"
        assert_server $number "${bins[number]}/etcd" 0
        follow_tarball $number "tarball switch"
        follow_tarball $number "migration verify"
        assert_server $number "${bins[number]}/etcd" 1
    done
    quietly m1 'printf "%s\n" [Unit] Requires=etcd.service [Service] "ExecStart=sleep 1d" >/etc/systemd/system/application.service
        systemctl start application'
    for number in 1 2 3; do
        pid=$(run m$number pgrep -x etcd)
        quietly m$number "$dpkg_install"
        adopt_settings $number
        assert_eq "$(run m$number pgrep -x etcd)" "$pid" "the process on m$number"
        follow_tarball $number "tarball move"
        quietly m$number 'echo ETCD_QUOTA_BACKEND_BYTES=3000000000 >>/etc/etcd/config/etcd.conf
            PATH=/usr/local/bin:$PATH; etcd config check --unit; systemctl restart etcd; journalctl --sync'
        assert_prints m$number 3000000000 journalctl -u etcd --all -o verbose
        assert_server $number /usr/bin/etcd 1
    done
    for number in 1 2 3; do
        follow_tarball $number "tarball move back"
        follow_tarball $number "tarball rollback"
        quietly m$number 'dpkg -P etcd-server etcd-client'
        assert_server $number "${bins[number]}/etcd" 0
    done
    assert_eq "$(property ActiveState application)" active "a unit that requires etcd"
    stop_load
}

# assert_own_unit_serves COUNT: m1 runs our server if the count is 1, under the operator's unit, and has every key. Adds one.
assert_own_unit_serves() {
    assert_server 1 /usr/local/bin/etcd "$1"
    assert_eq "$(property UnitFileState) $(run m1 /tmp/upstream/etcdctl get --prefix key --keys-only | count key)" "enabled $keys" "unit and keys"
    keys=$((keys + 1))
    quietly m1 "/tmp/upstream/etcdctl put key$keys 1"
}

# The unit has never read its file of settings, so the data is in /default.etcd.
scenario_rollback_after_each_step() {
    local last keys=0
    copy_upstream_files
    if [[ $(run m1 /tmp/upstream/etcd --version) == *'Version: 3.4'* ]]; then
        note "the etcd of $release is too old for a rollback"
        return
    fi
    quietly m1 'install /tmp/upstream/etcd{,ctl} /usr/local/bin/; dpkg -i /packages/tools/*.deb
        printf "%s\n" [Unit] StartLimitIntervalSec=0 [Install] WantedBy=multi-user.target [Service] Type=notify EnvironmentFile=-/opt/missing.conf \
            Environment=ETCD_ENABLE_V2=true ExecStart=/usr/local/bin/etcd >/etc/systemd/system/etcd.service
        systemctl enable --now etcd'
    echo 's|/var/lib/etcd|/default.etcd|' >"$work/values.1"
    assert_own_unit_serves 0
    # A v2 key that arrives after the checks makes the server refuse the data.
    follow_tarball 1 "tarball switch" '$d'
    quietly m1 'ETCDCTL_API=2 /tmp/upstream/etcdctl set /old 1; ! systemctl restart etcd'
    follow_tarball 1 "tarball rollback"
    quietly m1 'ETCDCTL_API=2 /tmp/upstream/etcdctl rm /old'
    for last in $(seq "$(steps "tarball switch" | wc -l)"); do
        follow_tarball 1 "tarball switch" "1,$last!d"
        follow_tarball 1 "tarball rollback"
        assert_own_unit_serves 0
    done
    follow_tarball 1 "tarball switch"
    quietly m1 "$dpkg_install; echo ETCD_DATA_DIR=/var/lib/etcd >>/etc/etcd/config/etcd.conf"
    drop_in advice EnvironmentFile=/etc/etcd/config/etcd.conf
    ! sh_in m1 "$(guide "tarball rollback")" &>/dev/null || fail "the rollback accepts settings that would start the member empty"
    assert_own_unit_serves 1
    adopt_settings 1
    for last in $(seq "$(steps "tarball move" | wc -l)"); do
        install_packages
        follow_tarball 1 "tarball move" "1,$last!d"
        [[ $(property FragmentPath) == /etc/* ]] || quietly m1 'install -D -t /etc/systemd/system/etcd.service.d /usr/share/etcd/50-hardening.conf'
        follow_tarball 1 "tarball move back"
        assert_own_unit_serves 1
    done
    follow_tarball 1 "tarball rollback"
    assert_own_unit_serves 0
}

# Debian's package is installed, but the operator's own units are in use.
scenario_own_units_beside_debian() {
    install_from_debian m1 etcd-server etcd-client
    quietly m1 'printf "%s\n" [Service] ExecStart=true >/lib/systemd/system/etcd-backup.service'
    # When dpkg aborts an upgrade, Debian's own script restarts the member.
    assert_prints m1 'would overwrite' sh -c "$dpkg_install"
    assert_runs_upstream 1
    quietly m1 'mv /lib/systemd/system/etcd-backup.service /etc/systemd/system/; systemctl stop etcd; cp /usr/bin/etcd /usr/local/bin/
        printf "%s\n" [Service] Type=notify ExecStart=/usr/local/bin/etcd >/etc/systemd/system/store.service
        systemctl start store; etcdctl put old 1'
    assert_prints m1 'could take its port' sh -c "$dpkg_install"
    quietly m1 "systemctl disable --now etcd; $dpkg_install; systemctl stop store; sleep 3; systemctl start store"
    assert_eq "$(property UnitFileState) $(property MainPID)" "disabled 0" "the packaged unit"
    assert_value old 1
}

scenario_refused_upgrade_of_overwritten_unit() {
    halt m1
    add_disk m1
    boot m1 1
    install_and_start
    upstream_unit --data-dir=/var/lib/etcd/own --max-txn-ops=7 |
        quietly m1 'cat >/lib/systemd/system/etcd.service; systemctl daemon-reload; systemctl restart etcd'
    put old 1
    assert_refused 1 "$dpkg_install"
    reboot_m1
    wait_active 30
    assert_value old 1
}

# The tools replace nothing, whichever etcd is installed.
scenario_tools_beside_debian() {
    local pid
    install_from_debian m1 etcd-server etcd-client
    until_in m1 'etcdctl put old 1' 30 || fail "Debian's etcd does not accept a put"
    pid=$(property MainPID)
    echo 's|/var/lib/etcd|&/default|' >"$work/values.1"
    quietly m1 'dpkg -i /packages/tools/*.deb'
    follow_tarball 1 "migration check"
    quietly m1 'dpkg -P etcd-tools; rpm -i --nodeps /packages/tools/*.rpm'
    follow_tarball 1 "migration check"
    quietly m1 'rpm -e etcd-tools'
    assert_eq "$(run m1 dpkg --verify etcd-server etcd-client)$(property MainPID)" "$pid" "changed files, and the process"
}

# An installer deploys its unit and settings before the package.
scenario_unit_before_package() {
    upstream_unit --name=own --data-dir=/var/lib/etcd/own | sh_in m1 'cat >/etc/systemd/system/etcd.service'
    install_and_start
    assert_eq "$(run m1 etcdctl member list | cut -d' ' -f3)" "own," "name of the member"
    quietly m1 'dpkg -P etcd-server; systemctl disable etcd; rm -r /etc/systemd/system/etcd.service /var/lib/etcd'
    install_and_start
}

# Data of root, as a container leaves it, is not converted until the operator starts the unit.
scenario_data_of_root() {
    copy_upstream_files
    quietly m1 'systemd-run -u other -p Type=notify /tmp/upstream/etcd --data-dir /var/lib/etcd; /tmp/upstream/etcdctl put old 1
        systemctl stop other; printf "[Unit]\nWants=etcd.service\n" | install -D /dev/stdin /etc/systemd/system/application.service.d/a.conf'
    assert_refused 1 "$dpkg_install"
    quietly m1 "systemctl mask etcd; $dpkg_install; systemctl unmask etcd"
    assert_eq "$(property UnitFileState) $(run m1 stat -c %U /var/lib/etcd)" "disabled root" "the unit, and the owner of the data"
    quietly m1 'systemctl enable --now etcd'
    follow m1 "cluster init"
    assert_value old 1
    quietly m1 'dpkg -r etcd-server'
    run m1 test -s /etc/systemd/system/etcd.service.d/00-etcd-package.conf || fail "a later package would not find the data"
}

# dpkg still counts /etc/default/etcd as the package's.
scenario_tarball_after_debian() {
    install_from_debian m1 etcd-server etcd-client
    quietly m1 'cp /usr/bin/etcd{,ctl} /usr/local/bin/; systemctl disable etcd; dpkg -r etcd-server; echo ETCD_DATA_DIR=/srv/etcd >/etc/default/etcd
        printf "%s\n" [Service] Type=notify EnvironmentFile=-/etc/default/etcd ExecStart=/usr/local/bin/etcd >/etc/systemd/system/store.service
        systemctl start store; etcdctl put old 1'
    quietly m1 "$dpkg_install; dpkg -P etcd-server; systemctl restart store"
    assert_value old 1
}

scenario_reinstall_beside_second_unit() {
    install_and_start
    put a 1
    upstream_unit --name=events | quietly m1 'cat >/etc/systemd/system/etcd-events.service; dpkg -r etcd-server'
    install_and_start
    assert_value a 1
}

scenario_move_data() {
    install_from_debian m1 etcd-server etcd-client
    until_in m1 'etcdctl put old 1' 30 || fail "Debian's etcd does not accept a put"
    install_and_start
    sh_in m1 'mkdir /data; mount -t tmpfs none /data; echo ETCD_DATA_DIR=/data/typo >>/etc/etcd/config/etcd.conf'
    ! run m1 etcd config check --unit >/dev/null || fail "the check accepts an empty data directory"
    run m1 sed -i /typo/d /etc/etcd/config/etcd.conf
    drop_in invalid Type=oneshot
    ! run m1 etcd config check --unit >/dev/null || fail "the check accepts a unit that systemd cannot load"
    sh_in m1 'echo [Service] >/etc/systemd/system/etcd.service.d/invalid.conf'
    run m1 etcd config check --unit >/dev/null || fail "the check rejects a corrected unit before daemon-reload"
    drop_in invalid
    follow m1 "restrict the member"
    local nested='s|/var/lib/etcd|&/default|g' check='etcd config check --unit --new-data-dir=/data/etcd'
    follow_steps m1 "move data" 3q
    assert_prints m1 'add ReadWritePaths=/data/etcd' sh -c "$check"
    drop_in disk ReadWritePaths=/data/etcd
    follow_steps m1 "move data" "$nested; 7q"
    assert_prints m1 'must not continue' sh -c "$check"
    follow_steps m1 "move data" "$nested; 1,7d"
    assert_prints m1 /data/etcd/member/snap/db ls -l "/proc/$(property MainPID)/fd"
    assert_value old 1
}
