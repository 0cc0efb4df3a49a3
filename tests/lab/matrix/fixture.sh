# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# The host of a cell before the operation. It runs one of:
#
# distro         Debian's package, or its program in Fedora's layout
# v2             the same, with a key of the v2 API
# former         the package of the previous release
# tarball        upstream's program in /usr/bin, which the package overwrites, with a hand-written unit
# tarball-local  the same in /usr/local/bin

own_unit=/etc/systemd/system/etcd.service
vendor_unit=/usr/lib/systemd/system/etcd.service
declare -gA settings_files=([default]=/etc/default/etcd [sysconfig]=/etc/sysconfig/etcd [etcd-conf]=/etc/etcd/etcd.conf
    [config]=/etc/etcd/config/etcd.conf)

# Also creates /matrix/seed. Its token is in no setting, so a member that starts without data gets another cluster ID.
install_predecessor() {
    local server=/usr/bin/etcd
    quietly m1 'find /matrix/upstream -name "*_*.deb" -exec dpkg -i {} +'
    # As on RHEL. Debian's packages ignore presets.
    append /etc/systemd/system-preset/00-etcd.preset 'disable etcd*'
    case $before in
    distro | v2) quietly m1 "$(install_command upstream)" ;;
    former) quietly m1 "$(install_command former)" ;;
    *)
        server=/matrix/upstream/etcd
        quietly m1 'useradd -r -U -d /var/lib/etcd etcd; install -d -o etcd -g etcd /var/lib/etcd'
        ;;
    esac
    [[ $before == tarball* ]] || quietly m1 'systemctl disable --now etcd; rm -rf /var/lib/etcd/* /var/lib/etcd-units'
    quietly m1 "systemd-run -u seed -p Type=notify $server --data-dir=/matrix/seed --initial-cluster-token=seed
        for key in seed /a/1 /a/2 /a/1 deleted; do $upstream_ctl put \$key \$RANDOM; done
        $upstream_ctl del deleted; systemctl stop seed; chown -R etcd: /matrix/seed"
}

# append FILE LINE…
append() { printf '%s\n' "${@:2}" | sh_in m1 "mkdir -p ${1%/*}; cat >>$1"; }

# relocate link|mount DIRECTORY TARGET: the directory keeps its path.
relocate() {
    sh_in m1 "mv $2 $3"
    if [[ $1 == link ]]; then
        run m1 ln -s "$3" "$2"
    else
        sh_in m1 "mkdir $2; echo '$3 $2 none bind' >>/etc/fstab; mount --bind $3 $2"
    fi
}

place_data() {
    case $before:$format in
    former:*) data_dir=/var/lib/etcd ;;
    tarball* | *:rpm) data_dir=/var/lib/etcd/default.etcd ;;
    *) data_dir=/var/lib/etcd/default ;;
    esac
    case $data in
    top) data_dir=/var/lib/etcd ;;
    nested) data_dir=/var/lib/etcd/clusters/main ;;
    elsewhere) data_dir=/srv/etcd ;;
    link | mount) [[ $setting == none ]] || data_dir=/var/lib/etcd/data ;;
    tmp) data_dir=/tmp/etcd ;;
    shm) data_dir=/dev/shm/etcd ;;
    run) data_dir=/run/etcd ;;
    esac
    case $wal in
    nested) wal_dir=$data_dir/log ;;
    elsewhere) wal_dir=/srv/log/wal ;;
    shm) wal_dir=/dev/shm/log/wal ;;
    *) wal_dir= ;;
    esac
    sh_in m1 "mkdir -p $data_dir; cp -aT /matrix/seed $data_dir; chown -R etcd: /var/lib/etcd"
    [[ -z $wal_dir ]] || sh_in m1 "install -d -m 0700 -o etcd -g etcd ${wal_dir%/*}; mv $data_dir/member/wal $wal_dir"
    case $data in
    link | mount) relocate "$data" $data_dir /srv/volume ;;
    top-link) relocate link /var/lib/etcd /srv/volume ;;
    esac
    case $wal in link | mount) relocate "$wal" "$(run m1 realpath $data_dir/member/wal)" /srv/wal-volume ;; esac
}

# write_unit FILE LINE…
write_unit() {
    append "$1" '[Install]' WantedBy=multi-user.target '[Service]' Type=notify User=etcd WorkingDirectory=/var/lib/etcd \
        Restart=on-failure "${@:2}"
}

# A file that only one of the two units obeys names another directory.
place_leftover() {
    local candidates=(sysconfig etcd-conf config)
    case $before:$format in
    # Overridden by the real setting, until the distribution's unit reads nothing else.
    former:deb) candidates=(default) ;;
    former:rpm) candidates=(etcd-conf) ;;
    *:rpm) candidates=(config) ;;
    esac
    leftover=${settings_files[${candidates[$(cksum <<<"$cell" | cut -d' ' -f1) % ${#candidates[@]}]}]}
    append "$leftover" ETCD_DATA_DIR=/var/lib/etcd/leftover
}

place_setting() {
    local file server=/usr/bin/etcd unit=$own_unit drop_in=$own_unit.d/override.conf
    local variables=("ETCD_DATA_DIR=$data_dir" ${wal_dir:+"ETCD_WAL_DIR=$wal_dir"})
    local flags="--data-dir=$data_dir${wal_dir:+ --wal-dir $wal_dir}"
    case $before:$format in
    former:*) file=${settings_files[config]} ;;
    tarball*) file=/etc/etcd.env ;;
    *:deb) file=${settings_files[default]} ;;
    *:rpm)
        file=${settings_files[etcd-conf]}
        [[ $setting == @(none|yaml) ]] || run m1 sed -i /^ETCD_DATA_DIR/d "$file"
        ;;
    esac
    file=${settings_files[$setting]:-$file}
    [[ $before != tarball-local ]] || server=/usr/local/bin/etcd
    [[ $setting != vendor-unit ]] || unit=$vendor_unit
    [[ $before != tarball* ]] || run m1 cp /matrix/upstream/etcd $server
    [[ $before != tarball* && $setting != own-unit ]] || write_unit $unit "EnvironmentFile=-$file" "ExecStart=$server"
    [[ $before != v2 ]] || append $own_unit.d/v2.conf '[Service]' Environment=ETCD_ENABLE_V2=true

    case $setting:$before:$format in
    none:*) ;;
    flags:former:deb) append /etc/default/etcd "DAEMON_ARGS=\"$flags\"" ;;
    flags:former:rpm) append /etc/sysconfig/etcd "ETCD_OPTIONS=\"$flags\"" ;;
    flags:tarball*) run m1 sed -i "s,^ExecStart=.*,& $flags," $unit ;;
    flags:*:deb)
        append "$file" "DAEMON_ARGS=\"$flags\""
        # Upstream etcd rejects a flag whose variable is set.
        append $drop_in '[Service]' UnsetEnvironment=ETCD_DATA_DIR
        ;;
    flags:*) append $drop_in '[Service]' ExecStart= "ExecStart=$server $flags" ;;
    yaml:*)
        append /etc/etcd/etcd.yml "data-dir: $data_dir" ${wal_dir:+"wal-dir: $wal_dir"}
        [[ $before != v2 ]] || append /etc/etcd/etcd.yml 'enable-v2: true'
        append "$file" ETCD_CONFIG_FILE=/etc/etcd/etcd.yml
        ;;
    drop-in:*) append $drop_in '[Service]' "Environment=${variables[*]}" ;;
    own-unit:* | vendor-unit:*) sh_in m1 "sed -i '/^ExecStart=/i Environment=${variables[*]}' $unit; cp $unit /matrix/edited.service" ;;
    *) append "$file" "${variables[@]}" ;;
    esac
    if [[ $setting == leftover ]]; then place_leftover; fi
}

arrange_cell() {
    place_data
    place_setting
    quietly m1 'systemctl enable --now etcd' 120
    assert_eq "$(run m1 "$upstream_ctl" get seed --keys-only)" seed "the fixture's data"
    v2_value=
    [[ $before != v2 ]] || v2_value=$(sh_in m1 "ETCDCTL_API=2 $upstream_ctl set /old 1")
    directories=$(data_directories)
    write_key
    start_observer
}
