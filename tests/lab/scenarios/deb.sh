# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# Installation, upgrade and removal of the Debian packages, and `make install`.

scenario_install() {
    local began=$EPOCHREALTIME took status
    install_and_start
    took=$((($(property ActiveEnterTimestampMonotonic) - $(property ExecMainStartTimestampMonotonic)) / 1000))
    note "dpkg -i and active $(ms_since "$began") ms, of that etcd from start to READY $took ms"
    [[ $took -lt 5000 ]] || fail "READY took $took ms"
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

# build_newer VERSION: a package of that version, whose settings files have another first line.
build_newer() {
    quietly m1 "rm -rf /tmp/tree; dpkg-deb -R /packages/etcd-server_*.deb /tmp/tree
        sed -i 's/^Version: .*/Version: $1/' /tmp/tree/DEBIAN/control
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
}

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
    # An explicit data directory is not migrated.
    sh_in m1 'systemctl stop etcd; mv /var/lib/etcd/member /var/lib/etcd/default/member
        echo ETCD_DATA_DIR=/var/lib/etcd/default >>/etc/etcd/config/etcd.conf'
    install_packages
    wait_active 30
    assert_value new 2
    sh_in m1 'systemctl stop etcd; mv /var/lib/etcd/default/member /var/lib/etcd/member
        sed -i /ETCD_DATA_DIR=.var/d /etc/etcd/config/etcd.conf; systemctl start etcd'
    run m1 test ! -e /etc/init.d/etcd || fail "/etc/init.d/etcd is left"
    quietly m1 'dpkg -i --force-downgrade --force-confold /tmp/debian/*.deb'
    if [[ $version == 3.4.* ]]; then
        grep -q "etcd $version cannot read the data" "$work/output" || fail "no warning about the data: $(tail -n 5 "$work/output")"
        run m1 test -s /var/lib/etcd/member/state.redb || fail "the data is gone"
    else
        wait_active 30
        assert_value old 1
        assert_value new 2
    fi
}
