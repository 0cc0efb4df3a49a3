# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# Upstream etcd as distributions package it.

# upstream_files DIRECTORY: creates it with Debian's etcd, etcdctl and etcd.deb, and an etcd.rpm of that program in Fedora's layout.
upstream_files() {
    local cached tree=$work/upstream-tree version
    cached=$(debian_packages etcd-server etcd-client)
    version=$(dpkg-deb -f "$cached"/etcd-server_*.deb Version)
    rm -rf "$tree"
    mkdir -p "$1"
    dpkg-deb -R "$cached"/etcd-server_*.deb "$tree"
    dpkg-deb -Znone -b "$tree" "$1/etcd.deb" >/dev/null
    dpkg-deb -x "$cached"/etcd-client_*.deb "$tree"
    cp "$tree"/usr/bin/{etcd,etcdctl} "$1/"
    find "$cached" -name '*.deb' ! -name 'etcd-*' -exec cp -t "$1" {} +
    rpmbuild -bb --quiet --define "_topdir $tree" --define "_rpmdir $1" --define "_build_name_fmt etcd.rpm" \
        --define "program $1/etcd" --define "program_version ${version%%-*}" "$repo/tests/lab/lib/upstream.spec" &>"$work/output" ||
        fail "rpmbuild: $(tail -n 3 "$work/output")"
}

# Those files, in /tmp/upstream on m1.
copy_upstream_files() {
    [[ -e $work/upstream-$release/etcd.rpm ]] || upstream_files "$work/upstream-$release"
    tar -C "$work/upstream-$release" -c . | sh_in m1 'mkdir /tmp/upstream; tar -x -C /tmp/upstream'
}

# assert_runs_upstream NUMBER
assert_runs_upstream() {
    until_in "m$1" 'systemctl is-active -q etcd' 30 || fail "etcd is not active on m$1"
    [[ $(run "m$1" "/proc/$(state "$1" MainPID)/exe" --version) != *Rust* ]] || fail "m$1 does not run upstream etcd"
}

# assert_refused NUMBER COMMAND: the package manager fails with a message, and the member keeps running.
assert_refused() {
    local pid
    pid=$(state "$1" MainPID)
    ! sh_in "m$1" "$2" 300 &>"$work/output" || fail "$2 succeeds on m$1: $(tail -n 5 "$work/output")"
    grep -q Error: "$work/output" || fail "$2 gives no reason on m$1: $(tail -n 5 "$work/output")"
    note "$(grep -m 1 Error: "$work/output")"
    assert_eq "$(state "$1" MainPID)" "$pid" "the process on m$1 after the refusal"
}
