# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# The cells with another vendor's package. Each installs this one, reboots, rolls back and reboots. The layouts:
#
# program    bin or sbin, below /usr
# kind       the settings: usual (/etc/default/etcd), variables (a file that only the vendor's unit reads, and requires) or yaml
# owner      of the settings and of /etc/etcd
# mode       open to everyone, or closed to all but the owner
# unit       in /usr/lib or in /etc
# user       that the unit runs as
# version    Debian's etcd, or 3.3 as in Ubuntu 22.04

read_vendor_cell() {
    read -r cell install_refusals rollback_refusals <<<"$MATRIX_CELL"
    IFS=. read -r _ format _ vendor_program vendor_kind vendor_owner vendor_mode vendor_place vendor_user vendor_version <<<"$cell"
    # That layer has the user and Debian's libraries, and no package.
    before=tarball operation=rollback vendor_server=/usr/$vendor_program/etcd
    case $vendor_kind in
    usual) vendor_settings=/etc/default/etcd ;;
    variables) vendor_settings=/etc/etcd/etcd.env ;;
    yaml) vendor_settings=/etc/etcd/etcd.conf.yaml ;;
    esac
}

# Prints the cached program of etcd 3.3. It comes from conda-forge, because Debian no longer has it.
etcd_3_3() {
    if [[ ! -x $cache/etcd-3.3 ]]; then
        command -v micromamba >/dev/null || fail "micromamba is missing, which fetches etcd 3.3 from conda-forge"
        micromamba create -y -q -p "$work/etcd-3.3" -c conda-forge etcd=3.3 >&2
        install "$work/etcd-3.3/bin/etcd" "$cache/etcd-3.3.part"
        mv "$cache/etcd-3.3.part" "$cache/etcd-3.3"
    fi
    echo "$cache/etcd-3.3"
}

# Replaces /matrix/upstream/etcd.deb or etcd.rpm with the vendor's package.
build_vendor_package() {
    local tree=/matrix/tree unit=$vendor_unit start=("EnvironmentFile=-$vendor_settings" "ExecStart=$vendor_server") modes=(755 644) version
    [[ $vendor_place == lib ]] || unit=$own_unit
    [[ $vendor_kind != variables ]] || start[0]=EnvironmentFile=$vendor_settings
    [[ $vendor_kind != yaml ]] || start=("ExecStart=$vendor_server --config-file $vendor_settings")
    [[ $vendor_mode == open ]] || modes=(700 600)
    [[ $vendor_version == debian ]] || run m1 cp /matrix/etcd-3.3 /matrix/upstream/etcd
    version=$(run m1 /matrix/upstream/etcd --version | sed -n 's/^etcd Version: //p')
    write_unit "$tree$unit" "User=$vendor_user" "${start[@]}"
    append "$tree$vendor_settings" '# The defaults'
    quietly m1 "install -D /matrix/upstream/etcd $tree$vendor_server; mkdir -p $tree/etc/etcd; cp $tree$unit /matrix/edited.service"
    if [[ $format == deb ]]; then
        append $tree/DEBIAN/control 'Package: etcd-server' "Version: $version-1" 'Architecture: all' 'Maintainer: none' 'Description: none'
        append $tree/DEBIAN/postinst '#!/bin/sh' 'systemctl daemon-reload' '[ -z "$2" ] || systemctl restart etcd'
        quietly m1 "cd $tree; chmod +x DEBIAN/postinst; find etc -type f -printf '/%p\n' >DEBIAN/conffiles
            chown $vendor_owner etc/etcd .$vendor_settings; chmod ${modes[0]} etc/etcd; chmod ${modes[1]} .$vendor_settings
            dpkg-deb -Znone -b . /matrix/upstream/etcd.deb"
    else
        append /matrix/vendor.spec '%global __os_install_post %{nil}' '%global _build_id_links none' '%global _binary_payload w0.gzdio' \
            'Name: etcd' "Version: $version" 'Release: 1' 'Summary: none' 'License: none' 'AutoReqProv: no' %description \
            %install "cp -a $tree/. %{buildroot}" %postun 'systemctl daemon-reload' '[ $1 -eq 0 ] || systemctl try-restart etcd || :' \
            %posttrans 'systemctl daemon-reload' %files "$vendor_server" "$unit" "%dir %attr(${modes[0]}, $vendor_owner, root) /etc/etcd" \
            "%config(noreplace) %attr(${modes[1]}, $vendor_owner, root) $vendor_settings"
        quietly m1 'rpmbuild -bb --quiet -D "_rpmdir /matrix/upstream" -D "_build_name_fmt etcd.rpm" /matrix/vendor.spec'
    fi
}

arrange_vendor() {
    local settings=(ETCD_NAME=vendor ETCD_DATA_DIR=/var/lib/etcd/vendor ETCD_MAX_TXN_OPS=200)
    [[ $vendor_kind != yaml ]] || settings=('name: vendor' 'data-dir: /var/lib/etcd/vendor' 'max-txn-ops: 200')
    build_vendor_package
    before=vendor v2_value=
    quietly m1 "$(install_command upstream)"
    append "$vendor_settings" "${settings[@]}"
    quietly m1 "systemctl enable --now etcd; $upstream_ctl put seed 1" 120
    directories=$(data_directories) vendor_files=$(describe_files "$vendor_settings")
    write_key
    start_observer
}

# survive_reboot PACKAGE
survive_reboot() {
    stage+=", reboot"
    reboot_m1
    start_observer
    until_in m1 'systemctl is-active -q etcd' 60 || cell_fails "the service does not start"
    assert_serves "$1"
    assert_eq "$(describe_files "$vendor_settings")" "$vendor_files" "$stage: the settings"
    write_key
}

operate_on_vendor() {
    switch_to tested "$install_refusals"
    survive_reboot tested
    [[ $vendor_kind != variables || $(property EnvironmentFiles) == *"$vendor_settings (ignore_errors=no)"* ]] ||
        cell_fails "the file of settings has become optional"
    # Only the operator's own unit goes without the watchdog.
    run m1 test -e "$own_unit" || [[ $(property WatchdogUSec) != 0 ]] || cell_fails "the watchdog is disabled"
    switch_to upstream "$rollback_refusals"
    if [[ $rollback_refusals == none ]]; then survive_reboot upstream; else survive_reboot tested; fi
    assert_not_moved
}
