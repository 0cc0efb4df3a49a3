# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# docs/reference/packages.md: the repositories, the tarball and the image. These are the files of `make dist`; with the output of
# `make packages`, they are derived from the packages.

# build_repository DIRECTORY: signed with a temporary key.
build_repository() {
    local status=0
    local -x GNUPGHOME=$work/gnupg
    rm -rf "$GNUPGHOME"
    mkdir -m 0700 "$GNUPGHOME"
    {
        gpg --batch --passphrase '' --quick-generate-key lab rsa3072 || status=$?
        RELEASE_KEY=lab "$repo/packaging/repository" "$1" "$packages"/*.{deb,rpm} || status=$?
    } &>"$work/output"
    gpgconf --kill gpg-agent
    [[ $status -eq 0 ]] || fail "packaging/repository: $(tail -n 3 "$work/output")"
}

# publish [PACKAGE…]: serves the repository from the host until the scenario ends, and installs curl and the packages on m1.
publish() {
    rm -rf "$work/published"
    if [[ -d $packages/repository ]]; then
        cp -r "$packages/repository" "$work/published"
    else
        build_repository "$work/published"
    fi
    python3 -m http.server --bind "$network.1" --directory "$work/published" 8080 &>/dev/null &
    disown
    until_in m1 ": </dev/tcp/$network.1/8080" || fail "the web server does not start"
    install_from_debian m1 curl ca-certificates "$@"
    sh_in m1 'rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*'
}
from_host="s|https://packages.example.org/etcd|http://$network.1:8080|"

scenario_apt_repository() {
    publish
    cp -r "$work/published/apt" "$work/published/intact"
    local file
    for file in "$work"/published/apt/pool/*.deb; do printf '\377\000' | dd of="$file" bs=1 seek=100000 conv=notrunc status=none; done
    ! sh_in m1 "$(guide "apt repository" | sed "$from_host")" 180 &>"$work/output" || fail "apt accepts a corrupt package"
    grep -q 'Hash Sum mismatch' "$work/output" || fail "apt fails for another reason: $(tail -n 3 "$work/output")"
    rm -r "$work/published/apt"
    mv "$work/published/intact" "$work/published/apt"

    follow m1 "apt repository" "$from_host"
    assert_runs_this_release
    ! grep '^[WE]:' "$work/guide.log" || fail "apt complains"
    assert_eq "$(run m1 apt-cache policy etcd-server etcd-client | awk '/\*\*\*/ { print $3 }' | xargs)" "1001 1001" "pin priorities"
    quietly m1 /packages/smoke
    assert_eq "$(sh_in m1 'zgrep -l "^preact: MIT" /usr/share/doc/etcd-{server,client}/THIRD-PARTY-NOTICES* | wc -l')" 2 \
        "packages with notices"

    [[ -n $former ]] || return 0
    quietly m1 'apt-get purge -y etcd-server etcd-client; rm -r /var/lib/etcd/member; dpkg -i /former/*.deb'
    wait_active
    put a 1
    quietly m1 'apt-get upgrade -y'
    assert_runs_this_release
    assert_value a 1
}

scenario_dnf_repository() {
    publish dnf
    rpm_base_system
    sh_in m1 'mkdir -p /etc/yum.repos.d; echo releasever=9 >>/etc/dnf/dnf.conf'
    # As on RHEL, the repository's packages must be signed.
    follow m1 "dnf repository" "$from_host"
    assert_runs_this_release
    [[ $(run m1 rpm -q --qf '%{RSAHEADER:pgpsig}' etcd) == RSA/SHA256* ]] || fail "the package is not signed"
    quietly m1 /packages/smoke
    echo >>"$work/published/dnf/$(uname -m)/repodata/repomd.xml"
    quietly m1 'dnf clean all'
    assert_prints m1 "Bad GPG signature" dnf makecache -y
}

# As installers use it: three programs in /usr/local/bin, and a unit of their own.
scenario_tarball() {
    local dist=$packages programs
    if [[ ! -f $dist/SHA256SUMS ]]; then
        dist=$work/tarball
        mkdir -p "$dist"
        programs=$(packaged_programs)
        "$repo/packaging/tarball" "$architecture" "$programs" "$dist"
        (cd "$dist" || exit; sha256sum -- *.tar.gz >SHA256SUMS)
    fi
    (cd "$dist" || exit; tar -c etcd-v*-linux-"$architecture".tar.gz SHA256SUMS) | run m1 tar -x -C /tmp
    follow m1 "tarball" "1s|^|cd /tmp; |; s/amd64/$architecture/g"
    printf '%s\n' '[Service]' Type=notify EnvironmentFile=/etc/etcd.env 'ExecStart=/bin/bash -c "GOMAXPROCS=2 /usr/local/bin/etcd"' |
        sh_in m1 'cat >/etc/systemd/system/etcd.service'
    printf '%s\n' ETCD_DATA_DIR=/var/lib/etcd ETCD_PROXY=off ETCD_METRICS=basic ETCD_AUTO_COMPACTION_RETENTION=8 ETCD_MAX_WALS=5 \
        ETCD_MAX_SNAPSHOTS=5 ETCD_INITIAL_ELECTION_TICK_ADVANCE=false ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=True \
        ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL=5s ETCDCTL_ENDPOINTS=http://127.0.0.1:2379 | sh_in m1 'cat >/etc/etcd.env'
    sh_in m1 'systemctl start etcd; ln -s /usr/local/bin/etcdctl /usr/bin/'
    put a 1
    run m1 systemctl restart etcd
    assert_value a 1
    assert_runs_this_release
}

# Unpacks the image into /image on m1, and leaves its configuration in $work/image.json.
unpack_image() {
    local scratch=$work/unpacked-image
    provide_image
    rm -rf "$scratch"
    mkdir -p "$scratch/layout"
    tar -xf "$work/image.tar" -C "$scratch/layout"
    umoci unpack --image "$scratch/layout:$(umoci list --layout "$scratch/layout")" "$scratch/bundle"
    cp "$scratch/layout/$(jq -r '.[0].Config' "$scratch/layout/manifest.json")" "$work/image.json"
    tar -C "$scratch/bundle/rootfs" -c . | sh_in m1 'mkdir /image; tar -xp -C /image'
}

# container OPTION… -- COMMAND…: runs a command of the image, with its root, directory and variables, as a transient unit.
container() {
    local options=() variables
    while [[ $1 != -- ]]; do
        options+=("$1")
        shift
    done
    mapfile -t variables < <(jq -r '.config.Env[]' "$work/image.json")
    local program=$2
    [[ $program == /* ]] || program=/usr/local/bin/$program
    # systemd-run looks for the program outside of the root.
    sh_in m1 "touch $program; chmod +x $program"
    run m1 systemd-run -q -p RootDirectory=/image -p MountAPIVFS=yes -p "WorkingDirectory=$(jq -r .config.WorkingDir "$work/image.json")" \
        -p 'UnsetEnvironment=JOURNAL_STREAM INVOCATION_ID' "${variables[@]/#/--setenv=}" "${options[@]}" "$program" "${@:3}"
}

# The default command, as root and as a user that the image does not know.
scenario_image() {
    unpack_image
    assert_eq "$(jq -c '.config | [.Entrypoint, .User, (.Env | map(select(startswith("ETCD"))))]' "$work/image.json")" '[null,"0",[]]' \
        "entry point, user and variables"
    [[ $(run m1 grep -c 'BEGIN CERT' /image/etc/ssl/certs/ca-certificates.crt) -gt 100 ]] || fail "no CA roots"
    local user command
    mapfile -t command < <(jq -r '.config.Cmd[]' "$work/image.json")
    run m1 useradd --uid 54321 any
    for user in 54321 0; do
        container --unit="etcd-$user" --uid=$user -- "${command[@]}"
        container --wait --pipe --uid=$user -- etcdctl put a 1 >/dev/null
        container --wait --pipe --uid=$user -- etcdctl snapshot save /tmp/$user.db &>/dev/null
        container --wait --pipe --uid=$user -- etcdutl snapshot restore /tmp/$user.db --data-dir /var/etcd/$user &>/dev/null
        assert_eq "$(run m1 stat -c %u:%a /image/var/lib/etcd/default.etcd)" $user:700 "the data directory"
        run m1 systemctl stop "etcd-$user"
        run m1 rm -r /image/var/lib/etcd/default.etcd
    done
}
