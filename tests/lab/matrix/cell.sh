# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# The operations of the matrix. After an accepted refusal, a cell removes the cause as an operator would, and must then succeed.

operate() {
    case $operation in
    replace)
        remove_package
        switch_to tested "$install_refusals"
        ;;
    unpack-*) switch_to tested "$install_refusals" unpacked ;;
    kill-early) switch_to tested "$install_refusals" first-call ;;
    kill-late) switch_to tested "$install_refusals" before-start ;;
    *) switch_to tested "$install_refusals" ;;
    esac
    case $operation in
    upgrade) switch_to newer none ;;
    downgrade) switch_to former none ;;
    rollback) switch_to upstream "$rollback_refusals" ;;
    kill-rollback) switch_to upstream "$rollback_refusals" after-stop ;;
    reinstall)
        remove_package
        switch_to tested none
        ;;
    esac
    assert_not_moved
}

# install_command PACKAGE
install_command() {
    case $format in
    deb) echo "dpkg --force-confold -i /matrix/$1/etcd.deb" ;;
    rpm) echo "rpm -U --nodeps --nodigest --nosignature --nofiledigest --force /matrix/$1/etcd.rpm" ;;
    esac
}

# manage SCRIPT: runs the package manager. Sets outcome to its exit status, and serving to the PID of a member that was active before.
manage() {
    serving='' outcome=0
    [[ $(property ActiveState) != active ]] || serving=$(property MainPID)
    sh_in m1 "$1" 300 &>"$work/operation" || outcome=$?
    [[ $outcome -ne 124 ]] || cell_fails "the package manager hangs"
}

remove_package() {
    stage=removal
    if [[ $format == deb ]]; then manage 'dpkg -r etcd-server'; else manage 'rpm -e etcd'; fi
    [[ $outcome -eq 0 ]] || cell_fails "exit status $outcome"
    if [[ $before == tarball-local ]]; then
        assert_not_stopped
    else
        [[ $(property MainPID) -eq 0 ]] || cell_fails "etcd still runs"
    fi
}

# The service may fail to start, but must not serve other data.
try_restart() {
    stage+=", restart"
    sh_in m1 'systemctl daemon-reload; systemctl restart etcd' 120 &>/dev/null || :
    assert_same_data_or_down
}

# install_interrupted PACKAGE POINT: restarts the service or the machine after the interruption, then finishes the installation.
install_interrupted() {
    local command
    command=$(install_command "$1")
    if [[ $format:$2 == deb:unpacked ]]; then
        manage "${command/ -i / --unpack }; touch /matrix/interrupted"
    else
        sh_in m1 'mkdir -p /matrix/real
            for name in systemctl systemd-tmpfiles; do mv /usr/bin/$name /matrix/real/; cp /matrix/interrupt /usr/bin/$name; done'
        manage "INTERRUPT_AT=$2 INTERRUPT_INODE=\$(stat -c %i /usr/bin/etcd 2>/dev/null) \
            setsid -fw sh -c 'INTERRUPT_GROUP=\$\$ $command'"
        sh_in m1 'mv /matrix/real/* /usr/bin/'
    fi
    run m1 rm /matrix/interrupted 2>/dev/null || return 0
    point=
    stage+=", interrupted"
    assert_same_data_or_down
    if [[ $operation == unpack-reboot ]]; then
        stage+=", reboot"
        reboot_m1
        start_observer
        assert_same_data_or_down
    else
        try_restart
    fi
    if [[ $(property ActiveState) == active ]]; then write_key; fi
    stage+=", finished"
    finish_installation "$1"
}

# finish_installation PACKAGE
finish_installation() {
    if [[ $1 == tested && $(run m1 dpkg-query -W -f '${db:Status-Abbrev}' etcd-server 2>/dev/null || :) == i[UF]' ' ]]; then
        manage 'dpkg --force-confold --configure -a'
    else
        manage "$(install_command "$1")"
    fi
}

# attempt PACKAGE: the interruption at $point stays pending if a refusal comes first.
attempt() {
    if [[ -n $point ]]; then install_interrupted "$1" "$point"; else finish_installation "$1"; fi
}

# switch_to PACKAGE ACCEPTED-REFUSALS [INTERRUPTION-POINT]
switch_to() {
    local point=${3:-}
    stage="installing $1"
    attempt "$1"
    if grep -q Error: "$work/operation"; then
        check_refusal "$2"
        try_restart
        if [[ $2 == *3.4* ]]; then
            resume_with tested
            return
        fi
        remedy "$2"
        stage+=", again"
        attempt "$1"
        ! grep -q Error: "$work/operation" || cell_fails "refused after the cause was removed"
    fi
    [[ $outcome -eq 0 ]] || cell_fails "exit status $outcome without a refusal"
    # rpm does not start a member that a refused restart has left stopped.
    [[ -z $point || $point:$serving == before-start: ]] || cell_fails "the scripts never reached the point $point"
    check_success "$1"
}

# check_refusal ACCEPTED-REFUSALS
check_refusal() {
    [[ $1 != none ]] || cell_fails "unexpected refusal"
    stage+=", refused"
    [[ $format == rpm || $outcome -ne 0 ]] || cell_fails "dpkg reports success"
    assert_not_stopped
    assert_same_data_or_down
    note "refused: $1: $(grep -m 1 Error: "$work/operation")"
}

# resume_with PACKAGE: shows that the data is intact, with the package from before the refusal if the service is down.
resume_with() {
    stage+=", back to $1"
    if [[ $(property ActiveState) != active ]]; then
        manage "$(install_command "$1")"
        [[ $outcome -eq 0 ]] || cell_fails "exit status $outcome"
        start_service start
    fi
    assert_serves "$1"
}

# remedy REFUSALS
remedy() {
    [[ $1 != *leftover* ]] || run m1 sed -i /leftover/d "$leftover"
    [[ $1 != *vendor-unit* ]] || sh_in m1 "cp /matrix/edited.service $own_unit; systemctl daemon-reload"
    [[ $before:$1 != tarball-local:*vendor-unit* ]] || run m1 rm $vendor_unit
    if [[ $1 == *v2* ]]; then
        resume_with upstream
        quietly m1 "ETCDCTL_API=2 $upstream_ctl rm /old"
        v2_value=
    fi
}

# start_service start|restart: an earlier attempt may have reached the start limit of another package's unit.
start_service() { sh_in m1 "systemctl reset-failed; systemctl $1 etcd" 120 &>>"$work/operation" || cell_fails "systemctl $1 etcd fails"; }

# check_success PACKAGE
check_success() {
    [[ $format == deb ]] || assert_eq "$(run m1 rpm -q etcd)" "$(run m1 rpm -qp --nodigest "/matrix/$1/etcd.rpm")" "$stage: packages"
    if [[ -z $serving ]]; then
        start_service start
        assert_serves "$1"
    elif [[ $before == tarball-local || $before:$stage == "tarball:installing tested" ]]; then
        assert_not_stopped
    elif [[ $before:$1 == tarball:tested ]]; then
        # The second attempt at a first installation may count as an upgrade.
        assert_same_data
    else
        assert_serves "$1"
    fi
    write_key
    stage+=", restart"
    run m1 systemctl daemon-reload
    start_service restart
    assert_serves "$1"
    write_key
}
