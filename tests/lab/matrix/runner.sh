# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# Runs the cells of the package matrix. Each boots an overlay of the Debian root and of a layer with what is there before.
# It has its own network and mount namespaces, so that cells can run concurrently and leave no mounts behind.

cell_seconds=900

# run_matrix [CELL…]
run_matrix() {
    local total
    [[ -n $former ]] || die "the matrix needs the packages of the previous release in FORMER_PACKAGES"
    set_up
    export MATRIX_WORK=$work
    mkdir "$work/private"
    python3 "$repo/tests/lab/matrix/cells.py" "$@" >"$work/cells"
    for release in $(cut -d. -f1 "$work/cells" | sort -u); do
        isolated $cell_seconds prepare_matrix_root
        [[ $verdict == PASS ]] || die "cannot prepare $release"
    done
    xargs -a "$work/cells" -L 1 -P "${LAB_JOBS:-$(nproc)}" unshare --net --mount "$BASH" "$0" --cell | tee "$work/results" || :
    total=$(wc -l <"$work/cells")
    passed=$(count ^PASS "$work/results")
    echo "$passed passed, $((total - passed)) failed, $(count '^    refused: ' "$work/results") accepted refusals, $SECONDS s"
    [[ $passed -eq $total ]]
}

# run_cell NAME INSTALL-REFUSALS ROLLBACK-REFUSALS
run_cell() {
    export MATRIX_CELL=$*
    release=${1%%.*}
    mkdir -p /run/systemd/nspawn
    mount -t tmpfs tmpfs /run/systemd/nspawn
    mount -t tmpfs tmpfs "$MATRIX_WORK/private"
    set_up
    ln -s "$MATRIX_WORK/$release" "$work/$release"
    local steps=(read_cell boot_cell arrange_cell operate)
    [[ $1 != *.by-hand.* ]] || steps=(read_hand_cell boot_cell arrange_by_hand operate_by_hand)
    [[ $1 != *.vendor.* ]] || steps=(read_vendor_cell boot_cell arrange_vendor operate_on_vendor)
    run_test "$1" $cell_seconds "${steps[@]}" >"$work/report" 2>&1
    cat "$work/report"
}

read_cell() {
    read -r cell install_refusals rollback_refusals <<<"$MATRIX_CELL"
    IFS=. read -r _ format before setting data wal operation <<<"$cell"
}

# Adds /matrix/{upstream,former,tested,newer}/etcd.{deb,rpm}. Decompression would be most of a cell's work.
prepare_matrix_root() {
    local root=$work/$release source
    unpack_root
    upstream_files "$root/matrix/upstream"
    cp "$repo/tests/lab/matrix/interrupt" "$root/matrix/"
    if grep -q '\.v33 ' "$work/cells"; then cp "$(etcd_3_3)" "$root/matrix/"; fi
    # Bookworm's rpm would keep its database in $HOME, which a reboot empties.
    mkdir -p "$root/etc/rpm"
    echo '%_dbpath /var/lib/rpm' >"$root/etc/rpm/macros"
    if [[ ! -d $work/repacked ]]; then
        mkdir -p "$work"/repacked/{former,tested,newer}
        for source in former:former packages:tested; do
            rm -rf "$work/tree"
            dpkg-deb -R "$root/${source%:*}"/etcd-server_*.deb "$work/tree"
            dpkg-deb -Znone -b "$work/tree" "$work/repacked/${source#*:}/etcd.deb" >/dev/null
            ln "$root/${source%:*}"/etcd-*.rpm "$work/repacked/${source#*:}/etcd.rpm"
        done
        sed -i 's/^Version: .*/&.1/' "$work/tree/DEBIAN/control"
        dpkg-deb -Znone -b "$work/tree" "$work/repacked/newer/etcd.deb" >/dev/null
        # An rpm cannot be repacked with another version, so it replaces itself.
        ln "$work"/repacked/{tested,newer}/etcd.rpm
    fi
    cp -al "$work"/repacked/* "$root/matrix/"
}

# boot_overlay NAME LOWER-DIRECTORIES: changes go to memory, and survive a reboot.
boot_overlay() {
    local top=$MATRIX_WORK/private/$1
    mkdir -p "$top"/{upper,work,root}
    mount -t overlay -o "lowerdir=$2,upperdir=$top/upper,workdir=$top/work" overlay "$top/root"
    ln -sfn "$top/root" "$work/m1.disk"
    boot m1 1
}

# The first cell that needs a layer builds it.
boot_cell() {
    local kind=$format-${before/v2/distro} layer
    [[ $before != tarball* ]] || kind=tarball
    layer=$MATRIX_WORK/$release-$kind
    (
        flock 9
        if [[ ! -d $layer ]]; then build_layer "$layer" 9>&-; fi
    ) 9>"$layer.lock"
    boot_overlay cell "$layer:$MATRIX_WORK/$release"
}

build_layer() {
    boot_overlay layer "$MATRIX_WORK/$release"
    install_predecessor
    halt m1
    rm -rf "$MATRIX_WORK"/private/layer/upper/var/log/journal/*
    cp -aT --sparse=always "$MATRIX_WORK/private/layer/upper" "$1.part"
    mv "$1.part" "$1"
}
