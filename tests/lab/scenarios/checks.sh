# shellcheck shell=bash disable=SC2034,SC2154

missing() { command -v "$1" >/dev/null || wrong "$1 is missing (apt-get install $1)" || return 0; return 1; }

host_check() { "$here/packaging/check" 2>&1 | sed 's/^/    /'; return "${PIPESTATUS[0]}"; }

host_lintian() {
    missing lintian && return 1
    local said placeholder=()
    # Only a signed release needs a maintainer.
    [[ $(dpkg-deb --field "$packages"/etcd-client_*_"$architecture".deb Maintainer) != *@localhost* ]] ||
        placeholder=(--suppress-tags 'bogus-mail-host,bogus-mail-host-in-debian-changelog')
    said=$(lintian "${placeholder[@]}" --allow-root --fail-on none --tag-display-limit 0 --display-info "$packages"/etcd-{server,client}_*.deb 2>&1)
    say "    lintian: $(grep -c '^E:' <<<"$said") errors, $(grep -c '^W:' <<<"$said") warnings, $(grep -c '^I:' <<<"$said") notes"
    ! grep '^[EW]:' <<<"$said"
}

host_rpmlint() {
    missing rpmlint && return 1
    local said
    said=$(cd "$here" && rpmlint -r rpm/etcd.rpmlintrc "$packages"/*.rpm rpm/etcd.spec 2>&1)
    say "    rpmlint: $(grep -o '[0-9]* errors, [0-9]* warnings' <<<"$said")"
    [[ $said == *" 0 errors, 0 warnings"* ]] || wrong "$said"
}

# Rebuilds a release, or builds the packages twice. With ETCD_BINARIES, only the packaging is repeated.
host_reproducible() {
    local dist=
    [[ ! -f $packages/BUILDINFO || -n ${ETCD_BINARIES:-} ]] || dist=$packages
    say "    of ${ETCD_BINARIES:-the sources}:"
    "$here/packaging/reproducible" "$dist" 2>&1 | sed 's/^/    /'
    return "${PIPESTATUS[0]}"
}

host_release_scripts() {
    local programs
    programs=$(packaged_programs) || return 1
    "$here/packaging/check-release" "$programs" 2>&1 | sed 's/^/    /'
    return "${PIPESTATUS[0]}"
}
