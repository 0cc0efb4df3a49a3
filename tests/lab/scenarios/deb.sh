# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# Installation, upgrade and removal of the Debian packages, and `make install`.

scenario_install() {
    local began=$EPOCHREALTIME took status
    install_and_start
    took=$((($(property ActiveEnterTimestampMonotonic) - $(property ExecMainStartTimestampMonotonic)) / 1000))
    note "dpkg -i and active $(ms_since "$began") ms, of that etcd from start to READY $took ms"
    assert_eq "$(property NRestarts)" 0 "restarts"
    assert_eq "$(run m1 systemctl is-enabled etcd)" enabled "is-enabled"
    assert_eq "$(run m1 getent passwd etcd | cut -d: -f6,7)" /var/lib/etcd:/usr/sbin/nologin "user"
    assert_eq "$(run m1 stat -c %U:%G:%a /var/lib/etcd /etc/etcd/pki | xargs)" "etcd:etcd:700 root:etcd:750" "directories"
    assert_settings_private
    assert_eq "$(run m1 systemctl cat etcd2.service | count ^ExecStart=)" 1 "alias etcd2"
    status=$(property StatusText)
    note "Status: $status"
    [[ $status == *term*rev* ]] || fail "the status text lacks term and revision"
    quietly m1 /packages/smoke
}

scenario_remove_purge() {
    install_and_start
    put a 1
    quietly m1 'dpkg -r etcd-server'
    ! run m1 pgrep -x etcd || fail "etcd still runs"
    run m1 test -d /var/lib/etcd/member || fail "remove deleted the data"
    install_and_start
    assert_value a 1
    quietly m1 'dpkg -P etcd-server etcd-client'
    sh_in m1 'test -d /var/lib/etcd/member; id etcd' >/dev/null || fail "purge deleted data or user"
    run m1 test ! -e /etc/etcd/config || fail "purge left configuration"
    install_and_start
    assert_value a 1
}

# apt_install FILE…: as configuration management does it, without a terminal or settings of debconf.
apt_install() {
    quietly m1 "env -u DEBIAN_FRONTEND apt-get install -y --no-install-recommends $*"
    assert_eq "$(run m1 dpkg-query -W -f '${db:Status-Abbrev}' etcd-server)" "ii " "state of the package"
    wait_active
}

# build_newer VERSION: a later release, whose settings files have another first line. Without +rs, it would be upstream's.
build_newer() {
    quietly m1 "rm -rf /tmp/tree; dpkg-deb -R /packages/etcd-server_*.deb /tmp/tree
        sed -i 's/^Version: .*/Version: $1+rs$1/' /tmp/tree/DEBIAN/control
        for name in etcd.conf backup.conf; do find /tmp/tree -name \$name -exec sed -i '1i# Version $1' {} +; done
        dpkg-deb -Znone -b /tmp/tree /tmp/newer-$1.deb"
}

# assert_edits_kept WHEN
assert_edits_kept() {
    assert_eq "$(sh_in m1 'cat /etc/default/etcd; tail -qn 1 /etc/etcd/config/etcd.conf /etc/etcd/backup.conf' | sort -u)" "# mine" \
        "settings after $1"
}

scenario_unattended() {
    build_newer 9.1
    build_newer 9.2
    sh_in m1 'mkdir -p /etc/etcd/config
        for file in default/etcd etcd/config/etcd.conf etcd/backup.conf; do echo "# mine" >/etc/$file; done'
    apt_install '/packages/etcd-{server,client}_*.deb'
    assert_edits_kept "the first installation"
    put a 1
    apt_install /tmp/newer-9.1.deb
    assert_edits_kept "an upgrade"
    quietly m1 'apt-get remove -y etcd-server'
    apt_install /tmp/newer-9.2.deb
    assert_edits_kept "a removal and another installation"
    quietly m1 'apt-get purge -y etcd-server'
    run m1 test ! -e /etc/etcd || fail "purge left settings: $(run m1 ls /etc/etcd)"
    # An unedited file is that of the installed version.
    local version
    for version in 9.1 9.2; do
        apt_install /tmp/newer-$version.deb
        assert_eq "$(run m1 head -qn 1 /etc/etcd/config/etcd.conf /etc/etcd/backup.conf | sort -u)" "# Version $version" "unedited settings"
        assert_settings_private
        run m1 chmod 0644 /etc/etcd/config/etcd.conf
    done
    assert_value a 1
}

make_install='cd /tmp/tree; make install ETCD_BINARIES=/tmp/package/usr/bin CARGO_TARGET_DIR=/tmp/target'

# `make install` in the sources, with the packages' programs; then the same again, as an upgrade.
scenario_by_hand() {
    git -C "$repo" archive HEAD | sh_in m1 'mkdir /tmp/tree; tar -x -C /tmp/tree
        for package in /packages/etcd-{server,client}_*.deb; do dpkg-deb -x $package /tmp/package; done'
    quietly m1 "$make_install; systemctl enable --now etcd"
    assert_catalog_installed
    assert_settings_private
    put a 1
    quietly m1 "echo '# mine' >>/etc/etcd/config/etcd.conf; $make_install; systemctl restart etcd"
    assert_eq "$(run m1 tail -n 1 /etc/etcd/config/etcd.conf)" "# mine" "edited settings"
    assert_value a 1
    quietly m1 "echo ETCD_HEARTBEAT_INTERVAL=often >>/etc/etcd/config/etcd.conf; $make_install"
    grep -q 'etcd.service still runs the previous program' "$work/output" || fail "the failed check is not reported"
    assert_needrestart_spares etcd
}

dpkg_rollback='dpkg -i --force-confold /tmp/debian/etcd-server_*.deb'

scenario_upgrade_from_debian() {
    install_from_debian m1 etcd-server etcd-client
    sh_in m1 'echo "# mine" >>/etc/default/etcd'
    until_in m1 'ETCDCTL_API=3 etcdctl put old 1' 30 || fail "Debian's etcd does not accept a put"
    local version
    version=$(run m1 dpkg-query -W -f '${Version}' etcd-server)
    install_packages
    wait_active 30
    assert_value old 1
    put new 2
    note "from $version: $(property ActiveState), Status: $(property StatusText)"
    assert_eq "$(run m1 tail -n 1 /etc/default/etcd)" "# mine" "settings of Debian's etcd"
    assert_eq "$(run m1 find /var/lib/etcd -name member)" /var/lib/etcd/default/member "data directories"
    run m1 test -s /etc/systemd/system/etcd.service.d/00-etcd-package.conf || fail "no drop-in keeps Debian's data directory"
    install_packages
    wait_active 30
    assert_value new 2
    run m1 test ! -e /etc/init.d/etcd || fail "/etc/init.d/etcd is left"
    if [[ $version == 3.4.* ]]; then
        assert_refused 1 "$dpkg_rollback"
    else
        quietly m1 "$dpkg_rollback"
        assert_runs_upstream 1
    fi
    run m1 systemctl restart etcd
    assert_value old 1
    assert_value new 2
}

# A drop-in runs upstream's program, and an application shares the directory of keys.
scenario_customized_debian() {
    install_from_debian m1 etcd-server etcd-client
    until_in m1 'etcdctl put old 1' 30 || fail "Debian's etcd does not accept a put"
    quietly m1 'cp /usr/bin/etcd /usr/local/bin/; install -D -o nobody -m 0600 /etc/hosts /etc/etcd/pki/client.key'
    drop_in program ExecStart= ExecStart=/usr/local/bin/etcd
    install_packages
    run m1 systemctl restart etcd
    assert_value old 1
    assert_eq "$(property WatchdogUSec)" 0 "the watchdog, which upstream etcd does not feed"
    quietly m1 'systemd-tmpfiles --create --prefix=/etc/etcd --prefix=/var/lib/etcd; runuser -u nobody cat /etc/etcd/pki/client.key'
}

scenario_tarball_of_another_user() {
    copy_upstream_files
    quietly m1 'cp /tmp/upstream/etcd /usr/local/bin/; install -d -o nobody /var/lib/etcd
        printf "%s\n" [Service] Type=notify User=nobody "ExecStart=/usr/local/bin/etcd --data-dir /var/lib/etcd" >/etc/systemd/system/etcd.service
        systemctl start etcd; /tmp/upstream/etcdctl put old 1'
    install_packages
    quietly m1 'systemd-tmpfiles --create --prefix=/etc/etcd --prefix=/var/lib/etcd; systemctl restart etcd'
    assert_value old 1
}

# As on a node of kubeadm whose static pod is down.
scenario_beside_another_etcd() {
    copy_upstream_files
    quietly m1 'install -d -o nobody /var/lib/etcd
        printf "%s\n" [Service] Type=notify User=nobody "ExecStart=/tmp/upstream/etcd --data-dir /var/lib/etcd" >/etc/systemd/system/other.service
        systemctl start other; /tmp/upstream/etcdctl put old 1; systemctl stop other'
    quietly m1 'dpkg --unpack /packages/etcd-server_*.deb'
    install_packages
    install_packages
    assert_eq "$(property UnitFileState) $(property ActiveState)" "disabled inactive" "the packaged unit"
    quietly m1 'systemctl start etcd-directories; systemctl start other'
    assert_value old 1
}

scenario_rollback_while_unpacked() {
    install_from_debian m1 etcd-server etcd-client
    quietly m1 "dpkg -P etcd-server; $dpkg_install; systemctl start etcd"
    put old 1
    quietly m1 'dpkg --unpack /packages/etcd-server_*.deb'
    assert_refused 1 "$dpkg_rollback"
    quietly m1 'dpkg --configure -a; systemctl restart etcd'
    assert_value old 1
    # A link in the place of a directory must not fail a purge.
    quietly m1 'systemctl stop etcd; mv /var/lib/etcd /srv/; ln -s /srv/etcd /var/lib/; dpkg -P etcd-server; test -d /srv/etcd/member'
}

scenario_rollback_without_packages() {
    local version pid
    copy_upstream_files
    version=$(run m1 /tmp/upstream/etcd --version | sed -n 's/^etcd Version: \(3\.[0-9]*\).*/\1/p')
    sh_in m1 'echo ETCD_CLUSTER_VERSION_MAX=3.5 >/etc/default/etcd'
    install_and_start
    put old 1
    guide "rollback settings" | sh_in m1 'cat >>/etc/etcd/config/etcd.conf; install -D /tmp/upstream/etcd /opt/etcd/etcd'
    ! sh_in m1 "$(guide "rollback without packages" | sed s/--to=3.7/--to=3.4/)" &>/dev/null || fail "a rollback to 3.4 is accepted"
    quietly m1 'test ! -e /etc/systemd/system/etcd.service.d/upstream.conf; systemctl start etcd'
    assert_value old 1
    if [[ $version == 3.4 ]]; then
        note "the etcd of $release is too old for a rollback"
        return
    fi
    follow m1 "rollback without packages" "s/--to=3.7/--to=$version/"
    assert_runs_upstream 1
    assert_value old 1
    pid=$(property MainPID)
    # Longer than the unit's WatchdogSec.
    sleep 70
    assert_eq "$(property MainPID)" "$pid" "upstream's process"
    put new 2
    quietly m1 'rm /etc/systemd/system/etcd.service.d/upstream.conf; systemctl daemon-reload; systemctl restart etcd'
    assert_value new 2
}

# The other member's host is upgraded later.
scenario_upgrade_without_quorum() {
    install_packages
    quietly m1 'systemctl start etcd; etcdctl member add b --peer-urls=http://127.0.0.1:12380; systemctl stop etcd'
    quietly m1 "$dpkg_install" 80
    assert_eq "$(property ActiveState)" activating "the member"
}

wait_healthy() { until_in m1 'etcdctl endpoint health --cluster' 90 || fail "the cluster is unhealthy $1"; }

# Three members of Debian's etcd migrate and roll back, but only while the cluster can spare one.
scenario_cluster_from_debian() {
    local number version pid
    boot m2 2
    boot m3 3
    for number in 1 2 3; do
        install_from_debian m$number etcd-server etcd-client
        printf '%s\n' ETCD_{LISTEN,INITIAL_ADVERTISE}_PEER_URLS="http://$network.1$number:2380" \
            ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 "ETCD_ADVERTISE_CLIENT_URLS=http://$network.1$number:2379" \
            "ETCD_INITIAL_CLUSTER=m1=http://$network.11:2380,m2=http://$network.12:2380,m3=http://$network.13:2380" |
            sh_in m$number 'cat >>/etc/default/etcd; systemctl stop etcd; rm -r /var/lib/etcd/default'
    done
    at_once 'systemctl start etcd' 1 2 3
    put old 1
    version=$(run m1 dpkg-query -W -f '${Version}' etcd-server)
    if [[ $version == 3.4.* ]]; then
        migrate_stopped_cluster
        return
    fi
    at_once 'mkdir -p /etc/etcd/config; echo ETCD_CLUSTER_VERSION_MAX=3.5 >/etc/etcd/config/etcd.conf' 1 2 3

    run m3 systemctl stop etcd
    pid=$(property MainPID)
    quietly m1 "$dpkg_install"
    assert_eq "$(property MainPID)" "$pid" "the process on m1 while m3 is down"
    grep -q quorum "$work/output" || fail "m1 gives no reason: $(tail -n 5 "$work/output")"
    run m3 systemctl start etcd
    wait_healthy "after the start of m3"
    for number in 1 2 3; do
        at_once "$dpkg_install" $number
        assert_runs_installed $number
        wait_healthy "after the migration of m$number"
    done
    assert_value old 1
    put new 2

    run m3 systemctl stop etcd
    assert_refused 1 "$dpkg_rollback"
    run m3 systemctl start etcd
    wait_healthy "after the start of m3"
    for number in 1 2 3; do
        quietly m$number "$dpkg_rollback"
        assert_runs_upstream $number
        wait_healthy "after the rollback of m$number"
    done
    assert_value old 1
    assert_value new 2

    # Without the pin, the cluster version rises.
    for number in 1 2 3; do
        quietly m$number "sed -i /VERSION_MAX/d /etc/etcd/config/etcd.conf; $dpkg_install"
        wait_healthy "after the second migration of m$number"
    done
    until_in m1 "etcdctl endpoint status -w fields | grep -q 'StorageVersion.*3\.7'" 60 || fail "the cluster version does not rise"
    assert_refused 1 "$dpkg_rollback"
    assert_value new 2
}

# etcd 3.4 cannot run beside this server.
migrate_stopped_cluster() {
    local number
    assert_refused 1 "$dpkg_install"
    grep -q 'runs etcd 3.4' "$work/output" || fail "m1 gives another reason: $(tail -n 5 "$work/output")"
    # As after a power failure: m1 starts first, and finds no peer whose version it could check.
    at_once 'systemctl stop etcd' 1 2 3
    run m1 systemctl start --no-block etcd
    until_in m1 'ss -Hltn sport 2380 | grep -q .' 30 || fail "m1 does not start after the refusal"
    at_once 'systemctl start etcd' 2 3
    assert_runs_upstream 1
    until_in m2 'etcdctl put new 2' 60 || fail "the other members do not serve"
    at_once 'systemctl stop etcd' 1 2 3
    for number in 1 2 3; do at_once "$dpkg_install" $number; done
    wait_healthy "after the migration"
    assert_value old 1
    assert_value new 2
}
