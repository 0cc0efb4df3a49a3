# shellcheck shell=bash disable=SC2034,SC2154

install_ours() {
    sh_in m1 'dpkg -i /packages/etcd-server_*.deb /packages/etcd-client_*.deb </dev/null' >"$work/dpkg.log" 2>&1 ||
        wrong "dpkg -i: $(tail -n 5 "$work/dpkg.log")"
}

wait_active() {
    sh_in m1 "for i in \$(seq ${1:-50}); do systemctl is-active -q etcd && exit 0; sleep 0.1; done; exit 1" ||
        wrong "etcd is $(property ActiveState), Status: $(property StatusText)"
}
put() { run m1 etcdctl put "$1" "$2" >/dev/null || wrong "put $1"; }
holds() { [[ $(run m1 etcdctl get "$1" --print-value-only 2>&1) == "$2" ]] || wrong "$1 is not $2: $(run m1 etcdctl get "$1" 2>&1)"; }
property() { run m1 systemctl show -P "$1" "${2:-etcd}"; }

# drop_in NAME LINE…: settings for the next start of the service.
drop_in() {
    local name=$1
    shift
    printf '%s\n' '[Service]' "$@" >"$work/drop-in"
    sh_in m1 "install -d /etc/systemd/system/etcd.service.d && cat >/etc/systemd/system/etcd.service.d/$name.conf && systemctl daemon-reload" <"$work/drop-in"
}

logged() { [[ $(sh_in m1 "journalctl --sync; journalctl -u etcd -q --no-pager MESSAGE_ID=$1 | wc -l") -gt 0 ]] || wrong "no line with MESSAGE_ID=$1 in the journal"; }

# Settings may hold passwords.
settings_mode='stat -c %U:%G:%a /etc/etcd/config/etcd.conf /etc/etcd/backup.conf | xargs'

# guide NAME: commands or settings in the guides, with the addresses of this network.
guide() {
    sed -n "/^ *<!-- $1 -->/,/^ *<!-- end -->/p" "$here"/docs/*.md | sed -n '/^ *```[a-z]/,/^ *```$/p' |
        sed "/^ *\`\`\`/d; s/10\.0\.0\./$network.1/g"
}

# follow MACHINE NAME [SED-SCRIPT]: runs commands of a guide.
follow() {
    local commands
    commands=$(guide "$2" | sed "${3:-}")
    [[ -n $commands ]] || { wrong "no guide has '$2'"; return 1; }
    run "$1" timeout 180 bash -ec "$commands" >"$work/follow.log" 2>&1 || wrong "$2 on $1: $(tail -n 5 "$work/follow.log")"
}

# The directory on the machines with the packages to upgrade from.
first_packages() {
    [[ -n $former ]] || say "    FORMER_PACKAGES is not set: upgrading from the same version" >&2
    [[ -n $former ]] && say /former || say /packages
}

runs_this_release() {
    wait_active 300 && is "$(sh_in m1 '/proc/$(systemctl show -P MainPID etcd)/exe --version | grep ^Release')" \
        "Release: $("$here/packaging/identity" release) (Rust)" "the running server"
}
