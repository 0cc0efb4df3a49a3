# shellcheck shell=bash disable=SC2034,SC2154

scenario_install() {
    local began=$EPOCHREALTIME took
    install_ours || return 1
    wait_active || return 1
    took=$(sh_in m1 'a=$(systemctl show -P ExecMainStartTimestampMonotonic etcd); b=$(systemctl show -P ActiveEnterTimestampMonotonic etcd); echo $(((b - a) / 1000))')
    say "    dpkg -i and active $(bc_ms "$began") ms, of that etcd from start to READY $took ms"
    [[ $took -lt 5000 ]] || { wrong "READY took $took ms"; return 1; }
    is "$(sh_in m1 'systemctl is-enabled etcd')" enabled "is-enabled" &&
        is "$(sh_in m1 'getent passwd etcd | cut -d: -f6,7')" /var/lib/etcd:/usr/sbin/nologin "user" &&
        is "$(sh_in m1 'stat -c %U:%G:%a /var/lib/etcd /etc/etcd/pki | xargs')" "etcd:etcd:700 root:etcd:750" directories &&
        is "$(sh_in m1 "$settings_mode")" "root:etcd:640 root:root:600" "settings" &&
        is "$(sh_in m1 'systemctl cat etcd2.service | grep -c ^ExecStart=')" 1 "alias etcd2" || return 1
    local status
    status=$(property StatusText)
    say "    Status: $status"
    [[ $status == *term*rev* ]] || { wrong "status text"; return 1; }
    run m1 /packages/smoke >"$work/smoke" 2>&1 || wrong "smoke: $(tail -n 4 "$work/smoke")"
}

scenario_remove_purge() {
    install_ours && wait_active || return 1
    put a 1 || return 1
    sh_in m1 'dpkg -r etcd-server' >/dev/null 2>&1 || { wrong "dpkg -r"; return 1; }
    sh_in m1 'pgrep -x etcd' && { wrong "still runs"; return 1; }
    sh_in m1 'test -d /var/lib/etcd/member' || { wrong "remove deleted the data"; return 1; }
    install_ours && wait_active && holds a 1 || return 1
    sh_in m1 'dpkg -P etcd-server etcd-client' >"$work/purge.log" 2>&1 || { wrong "dpkg -P: $(tail -n 3 "$work/purge.log")"; return 1; }
    sh_in m1 'test -d /var/lib/etcd/member && id etcd' >/dev/null || { wrong "purge deleted data or user"; return 1; }
    sh_in m1 'ls /etc/etcd/config 2>/dev/null' && { wrong "purge left configuration"; return 1; }
    install_ours && wait_active && holds a 1
}

# apt_in_m1 FILE…: as a program does that rolls out packages, without a terminal or settings of debconf.
apt_in_m1() {
    sh_in m1 "env -u DEBIAN_FRONTEND apt-get install -y --no-install-recommends $* </dev/null" >"$work/apt.log" 2>&1 ||
        { wrong "apt-get install: $(tail -n 5 "$work/apt.log")"; return 1; }
    is "$(sh_in m1 'dpkg-query -W -f "\${db:Status-Abbrev}" etcd-server')" "ii " "state of the package" && wait_active
}

# newer VERSION: a package of that version, whose files of settings are described differently.
newer() {
    sh_in m1 "set -e; rm -rf /tmp/tree; dpkg-deb -R /packages/etcd-server_*.deb /tmp/tree; sed -i 's/^Version: .*/Version: $1/' /tmp/tree/DEBIAN/control
        for name in etcd.conf backup.conf; do find /tmp/tree -name \$name -exec sed -i '1i# Version $1' {} +; done
        dpkg-deb -Znone -b /tmp/tree /tmp/newer-$1.deb" >"$work/newer.log" 2>&1 || wrong "newer package: $(tail -n 3 "$work/newer.log")"
}

# settings_are TEXT: the last line of all files of settings.
settings_are() {
    is "$(sh_in m1 'cat /etc/default/etcd; tail -qn 1 /etc/etcd/config/etcd.conf /etc/etcd/backup.conf' | sort -u)" "$1" "settings after $2"
}

scenario_unattended() {
    newer 9.1 && newer 9.2 || return 1
    sh_in m1 'mkdir -p /etc/etcd/config && for file in default/etcd etcd/config/etcd.conf etcd/backup.conf; do echo "# mine" >/etc/$file; done'
    apt_in_m1 /packages/etcd-{server,client}_*.deb && settings_are "# mine" "the first installation" || return 1
    put a 1 || return 1
    apt_in_m1 /tmp/newer-9.1.deb && settings_are "# mine" "an upgrade" || return 1
    sh_in m1 'apt-get remove -y etcd-server </dev/null' >"$work/apt.log" 2>&1 || { wrong "remove: $(tail -n 5 "$work/apt.log")"; return 1; }
    apt_in_m1 /tmp/newer-9.2.deb && settings_are "# mine" "a removal and another installation" || return 1
    sh_in m1 'apt-get purge -y etcd-server </dev/null' >"$work/apt.log" 2>&1 || { wrong "purge: $(tail -n 5 "$work/apt.log")"; return 1; }
    sh_in m1 'ls /etc/etcd' 2>/dev/null && { wrong "purge left settings"; return 1; }
    # An unedited file is that of the installed version.
    local version
    for version in 9.1 9.2; do
        apt_in_m1 /tmp/newer-$version.deb || return 1
        is "$(sh_in m1 'head -qn 1 /etc/etcd/config/etcd.conf /etc/etcd/backup.conf | sort -u')" "# Version $version" "unedited settings" &&
            is "$(sh_in m1 "$settings_mode; chmod 0644 /etc/etcd/config/etcd.conf")" "root:etcd:640 root:root:600" "mode of unedited settings" || return 1
    done
    holds a 1
}

# `make install` in the sources, with the packages' programs; then the same again, as an upgrade.
scenario_by_hand() {
    git -C "$here" archive HEAD Makefile README.md docs packaging config systemd | sh_in m1 'mkdir /tmp/tree && tar -x -C /tmp/tree
        for package in /packages/etcd-{server,client}_*.deb; do dpkg-deb -x $package /tmp/package; done'
    local install='cd /tmp/tree && make install ETCD_BINARIES=/tmp/package/usr/bin CARGO_TARGET_DIR=/tmp/target'
    sh_in m1 "$install && systemctl enable --now etcd" >"$work/make.log" 2>&1 || { wrong "make install: $(tail -n 3 "$work/make.log")"; return 1; }
    is "$(sh_in m1 'journalctl --list-catalog 2>/dev/null | grep -c ^13158360fa854eaea9147bd8766519e1')" 1 "catalog entry" &&
        is "$(sh_in m1 "$settings_mode")" "root:etcd:640 root:root:600" "settings" && put a 1 || return 1
    sh_in m1 "echo '# mine' >>/etc/etcd/config/etcd.conf; $install && systemctl restart etcd" >"$work/make.log" 2>&1 || { wrong "upgrade: $(tail -n 3 "$work/make.log")"; return 1; }
    is "$(sh_in m1 'tail -n 1 /etc/etcd/config/etcd.conf')" "# mine" "edited settings" && holds a 1
}

scenario_upgrade_from_debian() {
    install_debians m1 etcd-server etcd-client || return 1
    sh_in m1 'echo "# mine" >>/etc/default/etcd'
    sh_in m1 'for i in $(seq 50); do ETCDCTL_API=3 etcdctl put old 1 >/dev/null 2>&1 && exit 0; sleep 0.2; done; exit 1' ||
        { wrong "Debian's etcd does not take a put: $(run m1 systemctl status etcd --no-pager | tail -n 3)"; return 1; }
    local version
    version=$(sh_in m1 'dpkg-query -W -f "\${Version}" etcd-server')
    install_ours
    wait_active 300 && holds old 1 && put new 2 || return 1
    say "    from $version: $(property ActiveState), Status: $(property StatusText)"
    is "$(sh_in m1 'tail -n 1 /etc/default/etcd')" "# mine" "settings of Debian's etcd" || return 1
    # Whoever has left the data where it was keeps it there.
    sh_in m1 'set -e; systemctl stop etcd; mv /var/lib/etcd/member /var/lib/etcd/default/member
        echo ETCD_DATA_DIR=/var/lib/etcd/default >>/etc/etcd/config/etcd.conf'
    install_ours
    wait_active 300 && holds new 2 || return 1
    sh_in m1 'set -e; systemctl stop etcd; mv /var/lib/etcd/default/member /var/lib/etcd/member
        sed -i /ETCD_DATA_DIR=.var/d /etc/etcd/config/etcd.conf; systemctl start etcd'
    sh_in m1 'test -e /etc/init.d/etcd' && { wrong "/etc/init.d/etcd is left"; return 1; }
    sh_in m1 'dpkg -i --force-downgrade --force-confold /tmp/debian/*.deb' >"$work/dpkg.log" 2>&1 ||
        { wrong "back to Debian's etcd: $(tail -n 5 "$work/dpkg.log")"; return 1; }
    case $version in
    3.4.*)
        grep -q "etcd $version cannot read the data" "$work/dpkg.log" || { wrong "no word about the data: $(tail -n 5 "$work/dpkg.log")"; return 1; }
        sh_in m1 'test -s /var/lib/etcd/member/state.redb' || wrong "the data is gone"
        ;;
    *)
        wait_active 300 && holds old 1 && holds new 2 || { wrong "Debian's etcd: $(run m1 journalctl -u etcd -o cat --no-pager -n 3)"; return 1; }
        ;;
    esac
}
