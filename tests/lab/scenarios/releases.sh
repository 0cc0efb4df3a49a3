# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# docs/upgrade.md and docs/reference/releases.md: members of the previous release beside this one's, and releases before 0.7.0.

# installation FORMAT DIRECTORY: prints the command that installs those packages, whichever are installed.
installation() {
    case $1 in
    deb) echo "dpkg -i $2/etcd-server_*.deb $2/etcd-client_*.deb" ;;
    rpm) echo "rpm -U --nodeps --oldpackage $2/etcd-*.rpm" ;;
    esac
}

require_old_packages() { [[ -n $old ]] || fail "set OLD_PACKAGES to the packages of 0.3.0"; }

# create_archiving_cluster INSTALLATION NUMBER…: m1 and those hosts, with TLS, authentication and an archiver on each.
# The commands also suit 0.3.0.
create_archiving_cluster() {
    local number token
    quietly m1 "$1"
    start_store
    quietly m1 "$store_variables etcd cluster init --backup-to s3://bucket/etcd \$(etcd cluster init --help | grep -om1 -e --allow-unencrypted)" 300
    token=$(grep -o 'etcd1-[A-Za-z0-9_-]*' "$work/output")
    for number in "${@:2}"; do
        boot "m$number" "$number"
        quietly "m$number" "$1"
        quietly "m$number" "$store_variables etcd cluster join $token --backup-to s3://bucket/etcd" 300
    done
    quietly m1 'etcd cert issue web --prefix /web/'
    quietly m1 'etcdctl auth status | grep -q true'
}

# at_member NUMBER SCRIPT: on that host, etcdctl talks only to its own member, as root.
at_member() {
    sh_in "m$1" "set -a; . /etc/etcd/pki/cluster/etcdctl.env; ETCDCTL_ENDPOINTS=https://$network.1$1:2379; $2" 300
}

# Permissions with equal keys. Go sorts up to 12 stably, so only a role with more shows whether members apply a grant alike.
permission_of='permission() { echo "/key$(($1 % 3))" "/limit$1"; }'

create_large_role() {
    at_member 1 "$permission_of; etcdctl role add large
        for index in {1..13}; do etcdctl role grant-permission large read \$(permission \$index); done" >/dev/null
    role=$(role_at 1)
}

role_at() { at_member "$1" 'etcdctl role get large -w json' | sed 's/.*"perm":/"perm":/'; }

# assert_role_kept WHEN NUMBER…: those members list the 13 permissions of $role, in its order.
assert_role_kept() {
    local number
    assert_eq "$(grep -o '"key"' <<<"$role" | wc -l)" 13 "permissions $1"
    for number in "${@:2}"; do assert_eq "$(role_at "$number")" "$role" "the role on m$number $1"; done
}

# Each member in turn revokes and grants every permission, so that each grant is the role's 13th.
change_role_at_each_member() {
    local number access=(none write readwrite)
    for number in 1 2; do
        at_member $number "$permission_of; for index in {1..13}; do
                etcdctl role revoke-permission large \$(permission \$index)
                etcdctl role grant-permission large ${access[number]} \$(permission \$index)
            done" &>"$work/output" || fail "m$number does not change the role $1: $(tail -n 3 "$work/output")"
        [[ $(role_at $number) != "$role" ]] || fail "the role is unchanged on m$number $1"
        role=$(role_at $number)
        assert_role_kept "$1" 1 2
    done
}

# Either archiver continues the archive alone, and either host's etcdutl verifies the result.
assert_each_archives() {
    local number
    for number in 1 2; do
        assert_archiver_runs_installed $number
        quietly m$((3 - number)) 'systemctl stop etcd-backup'
        put "alone-$number-$1" 1
        assert_archived "alone-$number-$1"
        quietly m$((3 - number)) 'systemctl start etcd-backup' 180
    done
    at_once "$with_settings; etcdutl backup verify --from=\$ETCD_BACKUP_TO" 1 2
}

# Either member continues alone, with the vote of the witness.
assert_each_survives_alone() {
    local number
    for number in 1 2; do
        assert_redundant
        quietly m$number 'etcd cluster ok-to-stop; systemctl stop etcd'
        at_member $((3 - number)) "etcdctl --command-timeout=30s put /alone/$number 1" >/dev/null
        quietly m$number 'systemctl start etcd' 180
    done
    assert_redundant
}

# switch_host NUMBER INSTALLATION: the package restarts the member and the archiver while a client writes.
switch_host() {
    start_load "$as_web; PATH=/tmp/client:/usr/bin"
    at_once "$2" "$1"
    assert_runs_installed "$1"
    assert_redundant
    stop_load 0
    assert_archiver_runs_installed "$1"
    assert_role_kept "after $2 on m$1" 1 2
}

# mixed_releases FORMAT: two members and a witness go from the previous release to this one, and back.
mixed_releases() {
    local role previous current
    [[ -n $former ]] || fail "set FORMER_PACKAGES to the packages of the previous release"
    previous=$(installation "$1" /former)
    current=$(installation "$1" /packages)
    create_archiving_cluster "$previous" 2
    quietly m1 "$store_variables etcd cluster witness add s3://bucket/witness" 180
    assert_redundant
    # A copy, because the package manager replaces the program.
    run m1 install -D /usr/bin/etcdctl /tmp/client/etcdctl
    create_large_role

    switch_host 1 "$current"
    [[ $(run m1 sha256sum /usr/bin/etcd) != "$(run m2 sha256sum /usr/bin/etcd)" ]] || fail "both hosts have the same program"
    change_role_at_each_member "with m1 upgraded"
    assert_each_survives_alone
    assert_each_archives upgraded

    switch_host 2 "$current"
    change_role_at_each_member "with both upgraded"

    # The previous release now starts beside a member that it has not met.
    switch_host 1 "$previous"
    change_role_at_each_member "with m1 rolled back"
    assert_each_archives rolled-back

    switch_host 2 "$previous"
    change_role_at_each_member "with both rolled back"
    assert_same_hashes 2
    at_once "$with_settings; etcdutl backup verify --from=\$ETCD_BACKUP_TO" 1
    assert_eq "$(run m1 systemctl list-units --failed --no-legend 'etcd*')" "" "failed units"
}

# assert_same_hashes COUNT
assert_same_hashes() {
    assert_eq "$(run m1 etcdctl endpoint hashkv --cluster | cut -d, -f2- | uniq -c | awk '{ print $1 }')" "$1" "members with the same hash"
}

scenario_mixed_releases() { mixed_releases deb; }

scenario_mixed_releases_rpm() { mixed_releases rpm; }

# Every key with its value, revisions and lease.
all_keys() { at_member "$1" "etcdctl get '' --prefix -w fields" | grep -E '^"(Key|Value|CreateRevision|ModRevision|Version|Lease)"'; }

# old_release_upgrade FORMAT [SED-SCRIPT]: three members of 0.3.0 follow "Upgrading a release before 0.7.0".
old_release_upgrade() {
    local number role keys program
    require_old_packages
    create_archiving_cluster "$(installation "$1" /old)" 2 3
    create_large_role
    quietly m1 'etcdctl put /web/leased 1 --lease=$(etcdctl lease grant 3600 | cut -d" " -f2)'
    start_load "$as_web"
    stop_load 0
    keys=$(all_keys 1)

    # A rolling upgrade gets no further than the first host's package.
    program=$(run m1 sha256sum /usr/bin/etcd /usr/bin/etcdctl)
    assert_refused 1 "$(installation "$1" /packages)"
    grep -q 'First run systemctl stop' "$work/output" || fail "the refusal does not say what to do: $(<"$work/output")"
    assert_eq "$(run m1 sha256sum /usr/bin/etcd /usr/bin/etcdctl)" "$program" "the programs after the refusal"

    follow m1 "old release: save"
    for number in 1 2 3; do follow m$number "old release: stop"; done
    for number in 1 2 3; do follow m$number "old release: install" "1i cd /packages"$'\n'"${2:-}"; done
    for number in 1 2 3; do follow m$number "old release: start"; done
    all_active
    for number in 1 2 3; do follow m$number "old release: start backups"; done

    assert_runs_installed 1 2 3
    assert_tolerates_a_failure
    for number in 1 2 3; do
        assert_eq "$(all_keys $number)" "$keys" "the keys on m$number"
        assert_archiver_runs_installed $number
        assert_eq "$(state $number ActiveState etcd-pki)" active "etcd-pki on m$number"
    done
    assert_role_kept "after the upgrade" 1 2 3
    assert_same_hashes 3
    quietly m1 "$as_web; etcdctl put /web/upgraded 1"
    assert_archived /web/upgraded
    # The archive that 0.3.0 has begun.
    assert_archived /web/leased
    quietly m1 "$with_settings; etcdutl backup verify --from=\$ETCD_BACKUP_TO" 180
}

scenario_old_release_upgrade() { old_release_upgrade deb; }

# The machines have no dnf.
scenario_old_release_upgrade_rpm() { old_release_upgrade rpm 's|^apt-get install .*|rpm -U --nodeps ./etcd-*.rpm|'; }

# The operator stops only the member of the host at hand.
scenario_old_release_still_runs() {
    require_old_packages
    create_archiving_cluster "$(installation deb /old)" 2 3
    follow m3 "old release: stop"
    follow m3 "old release: install" '1i cd /packages'
    grep -q 'was not started.*m1 runs 0\.3\.0' "$work/guide.log" || fail "m3 gives no reason: $(tail -n 5 "$work/guide.log")"
    assert_eq "$(state 3 ActiveState)" inactive "the member on m3"
    put a 1
}

# The package manager's records, the files that a package may change, and the services' processes.
installed_state() {
    sh_in m1 "dpkg-query -W -f '\${Package} \${Version} \${Status}\n' 'etcd*' 2>/dev/null || :
        rpm --query --all 'etcd*'
        find /etc/etcd /etc/systemd/system /usr/bin/etcd* /usr/libexec/etcd /usr/share/etcd /var/lib/etcd-package* \
            /usr/lib/systemd/system/etcd* /usr/lib/systemd/system-preset /usr/lib/tmpfiles.d/etcd.conf \
            ! -type d -printf '%p %i %T@\n' 2>/dev/null | sort
        systemctl show -p MainPID -p ActiveState etcd etcd-backup etcd-backup.timer etcd-archive-verify.timer"
}

# assert_downgrade_refused COMMAND
assert_downgrade_refused() {
    local before
    before=$(installed_state)
    assert_refused 1 "$1"
    grep -q 'back to 0.7.0 first' "$work/output" || fail "the refusal does not say what to do: $(<"$work/output")"
    diff <(echo "$before") <(installed_state) >"$work/changes" || fail "$1 has made changes: $(<"$work/changes")"
}

# begin_downgrade FORMAT: a member with a key and an archiver.
begin_downgrade() {
    require_old_packages
    quietly m1 "$(installation "$1" /packages); systemctl enable --now etcd"
    start_archive
    assert_archives kept
    until_in m1 '! systemctl is-active etcd-backup-boot' || fail "etcd-backup-boot does not finish"
}

# end_downgrade FORMAT: the refusals have left nothing that keeps the previous release from being installed.
end_downgrade() {
    at_once "$(installation "$1" "$(first_packages)" | sed s/--oldpackage/--force/)" 1
    assert_runs_installed 1
    assert_value kept 1
}

scenario_old_release_downgrade() {
    begin_downgrade deb
    assert_downgrade_refused "$(installation deb /old)"
    assert_downgrade_refused 'apt-get install -y --allow-downgrades /old/etcd-server_*.deb /old/etcd-client_*.deb'
    # dpkg runs no prerm for a package that is only unpacked.
    quietly m1 'dpkg --unpack /packages/etcd-server_*.deb'
    assert_refused 1 'dpkg -i /old/etcd-server_*.deb'
    at_once 'dpkg --configure -a' 1
    assert_runs_this_release
    end_downgrade deb
}

# build_rpm NAME VERSION [LINE…]: /tmp/NAME.rpm, whose scriptlets leave files in /srv/ran. rpm 4.20 hides /tmp from them.
build_rpm() {
    printf '%s\n' "Name: $1" "Version: $2" 'Release: 1' 'Summary: none' 'License: none' 'BuildArch: noarch' %description \
        %pre "touch /srv/ran/$1.pre" %post "touch /srv/ran/$1.post" %files "${@:3}" |
        quietly m1 "mkdir -p /srv/ran; cat >/tmp/$1.spec; rpmbuild -bb --quiet -D '_rpmdir /tmp' -D '_build_name_fmt $1.rpm' /tmp/$1.spec"
}

scenario_old_release_downgrade_rpm() {
    local package
    begin_downgrade rpm
    build_rpm before 1
    build_rpm after 1
    # Unlike 0.3.0, the releases from 0.4.0 to 0.6.0 have a trigger that runs before their %pre.
    build_rpm etcd 3.7.1+rs0.6.0.20270101000000 '%triggerprein -- etcd' 'touch /srv/ran/etcd.trigger'
    for package in '/old/etcd-*.rpm' /tmp/etcd.rpm; do
        # The refusal must not reach the other packages of the transaction, in whichever order rpm takes them.
        assert_downgrade_refused "rpm -U --nodeps --force /tmp/before.rpm $package /tmp/after.rpm"
        assert_eq "$(sh_in m1 'ls /srv/ran; rm /srv/ran/*' | xargs)" "after.post after.pre before.post before.pre" "scriptlets that ran"
    done
    end_downgrade rpm
}
