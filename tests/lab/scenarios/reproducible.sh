# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# docs/internals/releasing.md: a build of the same commit gives the same bytes.

# Rebuilds a release, or builds the packages twice. With ETCD_BINARIES, only the packaging is repeated.
host_reproducible() {
    local dist=
    [[ ! -f $packages/BUILDINFO || -n ${ETCD_BINARIES:-} ]] || dist=$packages
    note "of ${ETCD_BINARIES:-the sources}:"
    "$repo/packaging/reproducible" "$dist" 2>&1 | indent
}
