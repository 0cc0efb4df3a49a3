# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# Installation, upgrade and removal of the RPM package.

rpm_install='rpm -U --nodeps --force /packages/etcd-*.rpm'
rpm_rollback='rpm -U --nodeps --oldpackage /tmp/upstream/etcd.rpm'

scenario_rpm() {
    sh_in m1 'ls /packages/*.rpm' &>/dev/null || fail "no rpm in $packages"
    quietly m1 'mkdir -p /etc/etcd/config; echo "# before" >/etc/etcd/config/etcd.conf; rpm -i --nodeps /packages/etcd-*.rpm'
    assert_eq "$(run m1 cat /etc/etcd/config/etcd.conf)" "# before" "settings that existed"
    run m1 systemctl start etcd
    put a 1
    quietly m1 'echo "# mine" >>/etc/etcd/config/etcd.conf; rpm -U --nodeps --force /packages/etcd-*.rpm'
    assert_eq "$(run m1 tail -n 1 /etc/etcd/config/etcd.conf)" "# mine" "edited settings after rpm -U"
    wait_active
    assert_value a 1
    quietly m1 'rpm -e etcd'
    ! run m1 pgrep -x etcd || fail "etcd still runs"
    run m1 test -d /var/lib/etcd/member || fail "rpm -e deleted the data"
    run m1 grep -qx "# mine" /etc/etcd/config/etcd.conf || fail "rpm -e deleted the edited settings"
}

# As on RHEL: only rpm manages packages, dependencies are resolved, and no service starts by itself. There is no mirror of
# an RPM system, so the machine's own files are entered into rpm's database as its base system.
rpm_base_system() {
    sh_in m1 'cat >/tmp/base.spec' <<'SPEC'
Name: base
Version: 1
Release: 1
Summary: The libraries and programs of this machine
License: none
AutoReq: no
Provides: systemd, coreutils, diffutils, findutils, grep, sed, util-linux, rtld(GNU_HASH)
%description
%install
cp --parents -L /bin/sh /lib64/ld-linux-x86-64.so.2 /lib/x86_64-linux-gnu/lib[cm].so.6 /lib/x86_64-linux-gnu/libgcc_s.so.1 \
    /lib/x86_64-linux-gnu/libpthread.so.0 /lib/x86_64-linux-gnu/libdl.so.2 /lib/x86_64-linux-gnu/librt.so.1 %{buildroot}
%files
/*
SPEC
    quietly m1 'rpmbuild -bb --quiet --define "_rpmdir /tmp" --define "_build_name_fmt base.rpm" /tmp/base.spec
        rpm -i --justdb /tmp/base.rpm
        mkdir -p /etc/systemd/system-preset; echo "disable *" >/etc/systemd/system-preset/00-disable.preset
        rm -rf /var/lib/dpkg /etc/apt /usr/bin/dpkg* /usr/bin/apt*'
}

scenario_rpm_alone() {
    rpm_base_system
    quietly m1 'rpm -i /packages/etcd-*.rpm'
    assert_eq "$(property UnitFileState) $(property ActiveState)" "disabled inactive" "service after the installation"
    quietly m1 'rpm -V etcd'
    assert_eq "$(<"$work/output")" "" "files that differ from the package"
    assert_settings_private
    quietly m1 'systemctl enable --now etcd'
    quietly m1 /packages/smoke
}

# Another package of that name has its settings in /etc/etcd/etcd.conf, edited or not.
scenario_rpm_from_fedora() {
    cat >"$work/fedora.spec" <<'SPEC'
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
    rpmbuild -bb --quiet --define "_topdir $work/fedora" --define "_rpmdir $work" "$work/fedora.spec" &>"$work/output" ||
        fail "rpmbuild: $(tail -n 3 "$work/output")"
    sh_in m1 'cat >/tmp/fedora.rpm' <"$work/noarch/etcd-3.6-1.noarch.rpm"
    quietly m1 'rpm -i --nodeps /tmp/fedora.rpm; echo "# mine" >>/etc/etcd/etcd.conf; rpm -U --nodeps /packages/etcd-*.rpm'
    assert_eq "$(run m1 tail -n 1 /etc/etcd/etcd.conf)" "# mine" "settings of the other package"
    run m1 systemctl start etcd
    assert_eq "$(run m1 etcd config show --unit --changed -w json | count '"200"\|: 200')" 1 "its settings in force"
    quietly m1 'rpm -e etcd'
    sh_in m1 'grep -qx "# mine" /etc/etcd/etcd.conf*' || fail "rpm -e deleted the settings"
}

# upstream_unit [FLAG…]
upstream_unit() {
    printf '%s\n' '[Unit]' After=network.target '[Service]' Type=notify User=etcd EnvironmentFile=-/etc/etcd/etcd.conf \
        "ExecStart=/usr/bin/etcd $*" '[Install]' WantedBy=multi-user.target
}

# Migrates from a distribution's package, here with Debian's program, and back; then from a hand-written unit.
scenario_rpm_takes_over() {
    local version pid
    copy_upstream_files
    version=$(run m1 /tmp/upstream/etcd --version | sed -n 's/^etcd Version: //p')
    quietly m1 'rpm -i --nodeps /tmp/upstream/etcd.rpm; systemctl start etcd'
    quietly m1 '/tmp/upstream/etcdctl put old 1'
    quietly m1 'rpm -U --nodeps /packages/etcd-*.rpm; systemctl daemon-reload'
    # The other package has no etcdctl.
    run m1 cp /usr/bin/etcdctl /tmp/
    assert_runs_this_release
    assert_value old 1
    put new 2
    note "from $version: $(property StatusText)"
    if [[ $version == 3.4.* ]]; then
        assert_refused 1 "$rpm_rollback"
        quietly m1 "$rpm_install"
    else
        quietly m1 "$rpm_rollback"
        run m1 cp /tmp/etcdctl /usr/bin/
        assert_runs_upstream 1
    fi
    run m1 systemctl restart etcd
    assert_value old 1
    assert_value new 2

    # A hand-written unit keeps its flags.
    quietly m1 'systemctl stop etcd; rpm -e etcd; rm -f /etc/etcd/etcd.conf
        cp /tmp/upstream/etcd /usr/bin/; mkdir -p /srv/etcd; chown etcd /srv/etcd'
    upstream_unit --name=own --data-dir=/srv/etcd |
        quietly m1 'cat >/etc/systemd/system/etcd.service; systemctl daemon-reload; systemctl start etcd'
    pid=$(property MainPID)
    quietly m1 'rpm -i --nodeps --replacefiles /packages/etcd-*.rpm'
    assert_eq "$(property MainPID)" "$pid" "the process after a first installation"
    put own 3
    run m1 systemctl restart etcd
    wait_active 30
    assert_value own 3
    assert_eq "$(run m1 etcdctl member list | cut -d' ' -f3)" "own," "name of the member"
}

# The other package has its unit in /etc, where it overrides ours, and names another data directory.
scenario_rpm_returns_to_its_unit() {
    local unit=/etc/systemd/system/etcd.service
    copy_upstream_files
    quietly m1 "$rpm_install; systemctl enable --now etcd"
    put kept 1
    upstream_unit --data-dir=/var/lib/etcd/vendor | quietly m1 'cat >/tmp/etcd.service'
    printf '%s\n' '%global __os_install_post %{nil}' '%global _build_id_links none' '%global _binary_payload w0.gzdio' 'Name: etcd' \
        'Version: 3.5' 'Release: 1' 'Summary: none' 'License: none' 'AutoReqProv: no' %description %install \
        'install -D /tmp/upstream/etcd %{buildroot}/usr/bin/etcd' "install -D -m 0644 /tmp/etcd.service %{buildroot}$unit" \
        %files /usr/bin/etcd $unit |
        quietly m1 'cat >/tmp/vendor.spec; rpmbuild -bb --quiet -D "_rpmdir /tmp/upstream" -D "_build_name_fmt etcd.rpm" /tmp/vendor.spec'
    assert_refused 1 "$rpm_rollback"
    quietly m1 "$rpm_install; systemctl daemon-reload; systemctl restart etcd"
    assert_value kept 1
}
