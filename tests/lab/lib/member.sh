# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# Helpers for the member on m1, and for the code blocks of the manual.

dpkg_install='dpkg -i /packages/etcd-server_*.deb /packages/etcd-client_*.deb'

install_packages() { quietly m1 "$dpkg_install"; }

install_and_start() {
    install_packages
    wait_active
}

# The directory on the machines with the packages to upgrade from.
first_packages() {
    if [[ -n $former ]]; then
        echo /former
    else
        note "FORMER_PACKAGES is not set: upgrading from the same version" >&2
        echo /packages
    fi
}

# wait_active [SECONDS]
wait_active() { until_in m1 'systemctl is-active -q etcd' "${1:-10}" || fail "etcd is not active"; }

# property NAME [UNIT]
property() { run m1 systemctl show -P "$1" "${2:-etcd}"; }

put() { run m1 etcdctl put "$1" "$2" >/dev/null; }

# assert_value KEY VALUE
assert_value() { assert_eq "$(run m1 etcdctl get "$1" --print-value-only 2>&1)" "$2" "value of $1"; }

# assert_logged MESSAGE-ID
assert_logged() {
    sh_in m1 "journalctl --sync; journalctl -u etcd -q MESSAGE_ID=$1 | grep -q ." || fail "no line with MESSAGE_ID=$1 in the journal"
}

# Settings may hold passwords.
assert_settings_private() {
    assert_eq "$(run m1 stat -c %U:%G:%a /etc/etcd/config/etcd.conf /etc/etcd/backup.conf | xargs)" "root:etcd:640 root:root:600" \
        "mode of the settings"
}

assert_catalog_installed() {
    assert_eq "$(run m1 journalctl --list-catalog 2>/dev/null | count ^13158360fa854eaea9147bd8766519e1)" 1 "catalog entries"
}

assert_runs_this_release() {
    wait_active 30
    assert_eq "$(sh_in m1 '/proc/$(systemctl show -P MainPID etcd)/exe --version | grep ^Release')" \
        "Release: $("$repo/packaging/identity" release) (Rust)" "the running server"
}

# assert_needrestart_spares UNIT…: it finds their outdated programs, but restarts none, even in Ubuntu's automatic mode.
assert_needrestart_spares() {
    local unit before
    before=$(run m1 systemctl show -P MainPID "$@")
    install_from_debian m1 needrestart
    quietly m1 'needrestart -l -r a' 120
    for unit; do grep -qF "$unit.service" "$work/output" || fail "needrestart does not list $unit: $(<"$work/output")"; done
    assert_eq "$(run m1 systemctl show -P MainPID "$@")" "$before" "the processes after needrestart"
}

# drop_in NAME LINE…: settings for the next start of the service.
drop_in() {
    printf '%s\n' '[Service]' "${@:2}" |
        sh_in m1 "install -d /etc/systemd/system/etcd.service.d; cat >/etc/systemd/system/etcd.service.d/$1.conf; systemctl daemon-reload"
}

# guide NAME: prints the code between <!-- NAME --> and <!-- end --> in the manual, with the addresses of this network.
# A block in a list loses the indentation of its fence.
guide() {
    sed -n "/^ *<!-- $1 -->/,/^ *<!-- end -->/p" "$repo"/docs/{,reference/}*.md | sed -n '/^ *```[a-z]/,/^ *```$/p' |
        awk '/^ *```/ { start = index($0, "`"); next } { print substr($0, start) }' |
        sed "s/10\.0\.0\./$network.1/g" | grep '' || fail "no page in docs/ has a code block '$1'"
}

# follow MACHINE NAME [SED-SCRIPT]: runs a code block of the manual. Its output is in $work/guide.log.
follow() {
    sh_in "$1" "$(guide "$2" | sed "${3:-}")" 180 >"$work/guide.log" 2>&1 || fail "'$2' on $1: $(tail -n 5 "$work/guide.log")"
}

# steps NAME: prints the commands of a procedure, one on each line.
steps() { guide "$1" | sed -e :a -e '/\\$/{N; s/\\\n//; ba}'; }

# follow_steps MACHINE NAME [SED-SCRIPT]: runs each command in a new shell, with root's usual path.
follow_steps() {
    local commands command
    commands=$(steps "$2" | sed "${3:-}")
    while IFS= read -r command; do quietly "$1" "PATH=/usr/local/bin:\$PATH; $command" 180 </dev/null; done <<<"$commands"
}

# Words with a digit, and the width of columns, differ between runs.
stable_parts() { sed -E 's/[^ ]*[0-9][^ ]*/#/g; s/-{3,}/-/g; s/ +/ /g; s/^ //; s/ $//'; }

# assert_sample NAME: the last `follow` has printed each line of the block "NAME output". `...` stands for the rest of a line.
assert_sample() {
    local actual expected line
    actual=$(stable_parts <"$work/guide.log")
    expected=$(guide "$1 output" | sed 's/\.\.\..*//' | stable_parts)
    while IFS= read -r line; do
        [[ $actual == *"$line"* ]] || fail "'$1' does not print '$line': $(<"$work/guide.log")"
    done <<<"$expected"
}
