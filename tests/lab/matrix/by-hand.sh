# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# The cells with upstream's program under a hand-written unit, beside a backup timer that has the name of ours. The operations:
#
# removed    installs the package, which may refuse, and removes it
# purged     installs it twice, unless that would restart the member, and purges it
# rebooted   reboots after unpacking, after the installation, after the removal and after the purge

read_hand_cell() {
    read -r cell install_refusals _ <<<"$MATRIX_CELL"
    IFS=. read -r _ format _ hand_unit hand_directory hand_user hand_program setting hand_state hand_keys operation <<<"$cell"
    before=tarball
    case $hand_program in
    usr) hand_server=/usr/bin/etcd ;;
    local) hand_server=/usr/local/bin/etcd ;;
    opt) hand_server=/opt/store/bin/etcd ;;
    esac
}

arrange_by_hand() {
    local unit=/$hand_directory/systemd/system/$hand_unit.service file=/etc/etcd.env flags=''
    [[ $setting != config ]] || file=/etc/etcd/config/etcd.conf
    if [[ $setting == flags ]]; then
        flags='--data-dir /var/lib/etcd --enable-v2 --max-txn-ops=200'
        append $file '# No settings'
    else
        append $file ETCD_DATA_DIR=/var/lib/etcd ETCD_ENABLE_V2=true ETCD_MAX_TXN_OPS=200
    fi
    write_unit "$unit" "User=$hand_user" "EnvironmentFile=$file" "ExecStart=$hand_server $flags"
    append /etc/systemd/system/etcd-backup.service '[Service]' ExecStart=/bin/true
    append /etc/systemd/system/etcd-backup.timer '[Timer]' OnActiveSec=1d '[Install]' WantedBy=timers.target
    append /etc/etcd/pki/server.key key
    quietly m1 "install -D /matrix/upstream/etcd $hand_server; cp -aT /matrix/seed /var/lib/etcd; mkdir /var/log/etcd
        chown -R $hand_user: /var/lib/etcd /var/log/etcd /etc/etcd; chmod 0751 /etc/etcd; chmod 0640 $file
        systemctl enable --now $hand_unit etcd-backup.timer" 120
    v2_value=
    [[ $hand_keys != v2 ]] || v2_value=$(sh_in m1 "ETCDCTL_API=2 $upstream_ctl set /old 1")
    write_key
    [[ $hand_state == running ]] || run m1 systemctl stop "$hand_unit"
    hand_files="$file /etc/etcd /etc/etcd/pki /etc/etcd/pki/server.key /var/lib/etcd /var/lib/etcd/member /var/log/etcd"
    replaceable_files="$unit $hand_server"
    hand_host=$(describe_files "$hand_files") replaceable=$(describe_files "$replaceable_files") paths=$(etcd_paths)
    directories=$(data_directories) hand_pid=$(property MainPID "$hand_unit")
    start_observer
}

describe_files() { sh_in m1 "stat -c '%n %U:%G %a' $1; find $1 -maxdepth 0 -type f -exec cksum {} +" 2>&1 || :; }

# The data directory has a check of its own.
etcd_paths() { sh_in m1 'find /etc /usr/{bin,local,libexec} /usr/lib/{systemd,tmpfiles.d} /var/lib/etcd* -path /var/lib/etcd -prune -o -path "*etcd*" ! -type d -print | sort'; }

# assert_undisturbed [replaced]: with that word, the package may have replaced the program and the unit.
assert_undisturbed() {
    [[ $(property MainPID "$hand_unit") == "$hand_pid" ]] || cell_fails "the operator's etcd was stopped or started"
    assert_eq "$(describe_files "$hand_files")" "$hand_host" "$stage: the operator's files"
    [[ $hand_program:${1:-} == usr:replaced ]] || assert_eq "$(describe_files "$replaceable_files")" "$replaceable" "$stage: unit and program"
    assert_eq "$(property UnitFileState "$hand_unit")" enabled "$stage: the operator's unit"
    assert_eq "$(property UnitFileState etcd-backup.timer) $(property ActiveState etcd-backup.timer)" "enabled active" "$stage: the timer"
    assert_eq "$(property ActiveState etcd-archive-verify.timer)" inactive "$stage: our timer"
    [[ $hand_unit == etcd || $(property ActiveState):$(property UnitFileState) == inactive:?(disabled) ]] || cell_fails "our unit is in use"
    if [[ $hand_pid -ne 0 ]]; then assert_same_data; fi
}

# assert_starts upstream|ours
assert_starts() {
    local found=upstream
    until_in m1 "systemctl is-active -q $hand_unit" 60 || cell_fails "the operator's unit does not start"
    hand_pid=$(property MainPID "$hand_unit")
    [[ $(run m1 "/proc/$hand_pid/exe" --version) != *Rust* ]] || found=ours
    assert_eq $found "$1" "$stage: the running server"
    assert_same_data
    write_key
}

# after_step upstream|ours [replaced]: the first word names the server that a reboot starts.
after_step() {
    assert_undisturbed "${2:-}"
    [[ $operation == rebooted ]] || return 0
    stage+=", reboot"
    reboot_m1
    start_observer
    assert_starts "$1"
    assert_undisturbed "${2:-}"
}

operate_by_hand() {
    local next=upstream command
    command=$(install_command tested)
    [[ $hand_program:$install_refusals != usr:none ]] || next=ours
    if [[ $operation == rebooted ]]; then
        stage=unpacking
        if [[ $format == deb ]]; then manage "${command/ -i / --unpack }"; else manage "$command --nopost --noposttrans"; fi
        after_step upstream replaced
    fi
    stage=installation
    finish_installation tested
    if [[ $install_refusals == none ]]; then
        [[ $outcome -eq 0 && $(<"$work/operation") != *Error:* ]] || cell_fails "unexpected refusal"
    else
        grep -q Error: "$work/operation" || cell_fails "no refusal"
        note "refused: $install_refusals: $(grep -m 1 Error: "$work/operation")"
    fi
    after_step $next replaced
    [[ $install_refusals != none ]] || grep -q migration.md "$work/operation" || cell_fails "the next step is not named"
    if [[ $operation:$next == purged:upstream ]]; then
        stage="second installation"
        manage "$command"
        after_step upstream replaced
    elif [[ $operation:$next == rebooted:ours ]]; then
        quietly m1 "systemctl stop $hand_unit; etcdutl migrate --data-dir /var/lib/etcd --to=3.5"
        hand_pid=0
    fi
    stage=removal
    if [[ $format == deb ]]; then manage 'dpkg -r etcd-server'; else manage '! rpm -q etcd || rpm -e etcd'; fi
    [[ $outcome -eq 0 ]] || cell_fails "exit status $outcome"
    after_step upstream
    if [[ $format == deb && $operation != removed ]]; then
        stage=purge
        manage 'dpkg -P etcd-server'
        [[ $outcome -eq 0 ]] || cell_fails "exit status $outcome"
        after_step upstream
    fi
    [[ $format:$operation == deb:removed ]] || diff <(echo "$paths") <(etcd_paths) || cell_fails "files are left or lost"
    stage+=", restart"
    quietly m1 "systemctl restart $hand_unit" 120
    assert_starts upstream
    assert_not_moved
}
