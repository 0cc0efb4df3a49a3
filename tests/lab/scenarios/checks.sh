# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# Checks of the packages that need no machine.

require_program() { command -v "$1" >/dev/null || fail "$1 is missing (apt-get install $1)"; }

host_check() {
    dpkg-deb -x "$packages"/etcd-server_*_"$architecture".deb "$work/server"
    dpkg-deb -x "$packages"/etcd-client_*_"$architecture".deb "$work/server"
    ETCD_BINARIES=$work/server/usr/bin "$repo/packaging/check" 2>&1 | indent
}

host_lintian() {
    require_program lintian
    local options=(--allow-root --fail-on none --tag-display-limit 0 --display-info) report=$work/lintian
    # Only a signed release needs a maintainer.
    [[ $(dpkg-deb --field "$packages"/etcd-client_*_"$architecture".deb Maintainer) != *@localhost* ]] ||
        options+=(--suppress-tags 'bogus-mail-host,bogus-mail-host-in-debian-changelog')
    lintian "${options[@]}" "$packages"/etcd-{server,client,tools}_*.deb &>"$report" || fail "lintian: $(tail -n 5 "$report")"
    note "lintian: $(count ^E: "$report") errors, $(count ^W: "$report") warnings, $(count ^I: "$report") notes"
    ! grep '^[EW]:' "$report" || fail "lintian complains"
}

host_rpmlint() {
    require_program rpmlint
    local report
    report=$(env -C "$repo" rpmlint -r rpm/etcd.rpmlintrc "$packages"/*.rpm rpm/etcd.spec 2>&1) || fail "$report"
    [[ $report == *" 0 errors, 0 warnings"* ]] || fail "$report"
    note "rpmlint: 0 errors, 0 warnings"
}

host_release_scripts() {
    local programs
    programs=$(packaged_programs)
    "$repo/packaging/check-release" "$programs" 2>&1 | indent
}
