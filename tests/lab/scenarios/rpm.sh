# shellcheck shell=bash disable=SC2034,SC2154

scenario_rpm() {
    sh_in m1 'ls /packages/*.rpm' >/dev/null 2>&1 || { wrong "no rpm in $packages"; return 1; }
    sh_in m1 'mkdir -p /etc/etcd/config; echo "# before" >/etc/etcd/config/etcd.conf; rpm -i --nodeps /packages/etcd-*.rpm </dev/null' >"$work/rpm.log" 2>&1 || { wrong "rpm -i: $(tail -n 3 "$work/rpm.log")"; return 1; }
    is "$(sh_in m1 'cat /etc/etcd/config/etcd.conf')" "# before" "settings that existed" || return 1
    sh_in m1 'systemctl start etcd' || { wrong "start: $(property StatusText)"; return 1; }
    put a 1 || return 1
    sh_in m1 'echo "# mine" >>/etc/etcd/config/etcd.conf; rpm -U --nodeps --force /packages/etcd-*.rpm' >"$work/rpm.log" 2>&1 || { wrong "rpm -U: $(tail -n 3 "$work/rpm.log")"; return 1; }
    sh_in m1 'tail -n 1 /etc/etcd/config/etcd.conf' | grep -qx '# mine' || { wrong "rpm -U lost an edited configuration"; return 1; }
    wait_active && holds a 1 || return 1
    sh_in m1 'rpm -e etcd' >"$work/rpm.log" 2>&1 || { wrong "rpm -e: $(tail -n 3 "$work/rpm.log")"; return 1; }
    sh_in m1 'pgrep -x etcd' && { wrong "still runs"; return 1; }
    sh_in m1 'test -d /var/lib/etcd/member && grep -qx "# mine" /etc/etcd/config/etcd.conf.rpmsave' || wrong "rpm -e deleted data or the edited configuration"
}

# As on RHEL: only rpm manages packages, dependencies are resolved, and no service starts by itself. There is no mirror of
# an RPM system, so the machine's own files are entered into rpm's database as its base system.
rpm_base_system() {
    cat >"$work/base.spec" <<'SPEC'
Name: base
Version: 1
Release: 1
Summary: The libraries and programs of this machine
License: none
AutoReq: no
Provides: systemd, rtld(GNU_HASH)
%description
%install
cp --parents -L /bin/sh /lib64/ld-linux-x86-64.so.2 /lib/x86_64-linux-gnu/lib[cm].so.6 /lib/x86_64-linux-gnu/libgcc_s.so.1 \
    /lib/x86_64-linux-gnu/libpthread.so.0 /lib/x86_64-linux-gnu/libdl.so.2 /lib/x86_64-linux-gnu/librt.so.1 %{buildroot}
%files
/*
SPEC
    sh_in m1 'cat >/tmp/base.spec; rpmbuild -bb --quiet --define "_rpmdir /tmp" --define "_build_name_fmt base.rpm" /tmp/base.spec &&
        rpm -i --justdb /tmp/base.rpm && mkdir -p /etc/systemd/system-preset && echo "disable *" >/etc/systemd/system-preset/00-disable.preset &&
        rm -rf /var/lib/dpkg /etc/apt /usr/bin/dpkg* /usr/bin/apt*' <"$work/base.spec" >"$work/rpm.log" 2>&1 ||
        wrong "base system: $(tail -n 3 "$work/rpm.log")"
}

scenario_rpm_alone() {
    rpm_base_system || return 1
    sh_in m1 'rpm -i /packages/etcd-*.rpm </dev/null' >"$work/rpm.log" 2>&1 || { wrong "rpm -i: $(tail -n 3 "$work/rpm.log")"; return 1; }
    is "$(sh_in m1 'systemctl is-enabled etcd; systemctl is-active etcd' | xargs)" "disabled inactive" "service after the installation" &&
        is "$(sh_in m1 'rpm -V etcd')" "" "files that differ from the package" &&
        is "$(sh_in m1 "$settings_mode")" "root:etcd:640 root:root:600" "settings" || return 1
    sh_in m1 'systemctl enable --now etcd' 2>/dev/null || { wrong "start: $(property StatusText)"; return 1; }
    run m1 /packages/smoke >"$work/smoke" 2>&1 || wrong "smoke: $(tail -n 4 "$work/smoke")"
}

# Another package of that name has its settings in /etc/etcd/etcd.conf, edited or not.
scenario_rpm_from_fedora() {
    cat >"$work/fedoras.spec" <<'SPEC'
Name: etcd
Version: 3.6
Release: 1
Summary: Fedora's package as far as settings are concerned
License: none
BuildArch: noarch
%description
%install
install -d %{buildroot}/etc/etcd
echo ETCD_MAX_TXN_OPS=200 >%{buildroot}/etc/etcd/etcd.conf
%files
%config(noreplace) /etc/etcd/etcd.conf
SPEC
    rpmbuild -bb --quiet --define "_topdir $work/fedoras" --define "_rpmdir $work" "$work/fedoras.spec" >"$work/rpm.log" 2>&1 ||
        { wrong "rpmbuild: $(tail -n 3 "$work/rpm.log")"; return 1; }
    sh_in m1 'cat >/tmp/fedoras.rpm; rpm -i --nodeps /tmp/fedoras.rpm; echo "# mine" >>/etc/etcd/etcd.conf
        rpm -U --nodeps /packages/etcd-*.rpm </dev/null' <"$work/noarch/etcd-3.6-1.noarch.rpm" >"$work/rpm.log" 2>&1 || { wrong "rpm -U: $(tail -n 3 "$work/rpm.log")"; return 1; }
    is "$(sh_in m1 'tail -n 1 /etc/etcd/etcd.conf')" "# mine" "settings of the other package" || return 1
    is "$(sh_in m1 'systemctl start etcd; etcd config show --unit --changed -w json | grep -c "\"200\"\|: 200"')" 1 "its settings in force" || return 1
    sh_in m1 'rpm -e etcd; grep -qx "# mine" /etc/etcd/etcd.conf*' >"$work/rpm.log" 2>&1 || wrong "rpm -e deleted the settings"
}

# Over the package of a distribution, here with Debian's program, and back; then over a unit that somebody wrote.
scenario_rpm_takes_over() {
    local version unit pid
    install_debians m1 etcd-server etcd-client || return 1
    version=$(sh_in m1 'etcd --version | sed -n "s/^etcd Version: //p"')
    unit=$(printf '%s\n' '[Unit]' 'After=network.target' '[Service]' Type=notify User=etcd EnvironmentFile=-/etc/etcd/etcd.conf \
        ExecStart=/usr/bin/etcd '[Install]' WantedBy=multi-user.target)
    sh_in m1 "set -e; systemctl stop etcd; cp /usr/bin/etcd /tmp/etcd; cp /usr/bin/etcdctl /tmp/their-etcdctl
        apt-get purge -y etcd-server etcd-client; mkdir -p /tmp/theirs
        cat >/tmp/theirs/etcd.service; cp /tmp/etcd /tmp/theirs/; cat >/tmp/theirs.spec <<'SPEC'
Name: etcd
Version: 3.0
Release: 1
Summary: The package of a distribution
License: none
AutoReq: no
%global __os_install_post %{nil}
%description
%install
install -D -m 0755 /tmp/theirs/etcd %{buildroot}/usr/bin/etcd
install -D -m 0644 /tmp/theirs/etcd.service %{buildroot}/usr/lib/systemd/system/etcd.service
install -d %{buildroot}/etc/etcd %{buildroot}/var/lib/etcd
printf '%s\\n' ETCD_NAME=n1 ETCD_DATA_DIR=/var/lib/etcd/default.etcd >%{buildroot}/etc/etcd/etcd.conf
%files
/usr/bin/etcd
/usr/lib/systemd/system/etcd.service
%config(noreplace) /etc/etcd/etcd.conf
%attr(0700, etcd, etcd) /var/lib/etcd
SPEC
        id etcd || useradd -r etcd
        rpmbuild -bb --quiet --define '_rpmdir /tmp' --define '_build_name_fmt theirs.rpm' /tmp/theirs.spec
        rpm -i --nodeps /tmp/theirs.rpm; systemctl daemon-reload; systemctl start etcd" <<<"$unit" >"$work/rpm.log" 2>&1 ||
        { wrong "the other package: $(tail -n 3 "$work/rpm.log")"; return 1; }
    run m1 /tmp/their-etcdctl put old 1 >/dev/null || { wrong "the other etcd does not take a put"; return 1; }
    sh_in m1 'rpm -U --nodeps /packages/etcd-*.rpm </dev/null && systemctl daemon-reload' >"$work/rpm.log" 2>&1 ||
        { wrong "rpm -U: $(tail -n 3 "$work/rpm.log")"; return 1; }
    # The other package has no etcdctl.
    sh_in m1 'cp /usr/bin/etcdctl /tmp/' && runs_this_release && holds old 1 && put new 2 || return 1
    say "    from $version: $(property StatusText)"
    sh_in m1 'rpm -U --nodeps --oldpackage /tmp/theirs.rpm' >"$work/rpm.log" 2>&1 || { wrong "back: $(tail -n 3 "$work/rpm.log")"; return 1; }
    case $version in
    3.4.*) grep -q "cannot read the data" "$work/rpm.log" || wrong "no word about the data: $(tail -n 3 "$work/rpm.log")" ;;
    *) sh_in m1 'cp /tmp/etcdctl /usr/bin/' && wait_active 300 && holds old 1 && holds new 2 ;;
    esac || return 1
    # Somebody's own unit goes on with its flags.
    sh_in m1 "set -e; systemctl stop etcd; rpm -e etcd; cp /tmp/etcd /usr/bin/; mkdir -p /srv/etcd; chown etcd /srv/etcd
        cat >/etc/systemd/system/etcd.service; systemctl daemon-reload; systemctl start etcd" \
        <<<"${unit/\/usr\/bin\/etcd//usr/bin/etcd --name=own --data-dir=/srv/etcd}" >"$work/rpm.log" 2>&1 ||
        { wrong "a unit of one's own: $(tail -n 3 "$work/rpm.log")"; return 1; }
    pid=$(property MainPID)
    sh_in m1 'rpm -i --nodeps --replacefiles /packages/etcd-*.rpm </dev/null' >"$work/rpm.log" 2>&1 ||
        { wrong "rpm -i: $(tail -n 3 "$work/rpm.log")"; return 1; }
    is "$(property MainPID)" "$pid" "the process after a first installation" || return 1
    put own 3 && sh_in m1 'systemctl restart etcd' && wait_active 300 && holds own 3 &&
        is "$(sh_in m1 'etcdctl member list | cut -d" " -f3')" "own," "name of the member"
}
