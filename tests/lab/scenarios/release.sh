# shellcheck shell=bash disable=SC2034,SC2154

# Prints a directory with the programs of the packages.
packaged_programs() {
    local package
    for package in "$packages"/etcd-{server,client}_*_"$architecture".deb; do dpkg-deb --extract "$package" "$work/programs" || return 1; done
    echo "$work/programs/usr/bin"
}

# Publishes the repository on the host, and installs curl on m1.
publish() {
    local published=$work/published
    rm -rf "$published"
    if [[ -d $packages/repository ]]; then
        cp -r "$packages/repository" "$published"
    else
        (
            export GNUPGHOME=$work/gnupg
            trap 'gpgconf --kill gpg-agent' EXIT
            [[ -d $GNUPGHOME ]] || { mkdir -m 0700 "$GNUPGHOME" && gpg --batch --passphrase '' --quick-generate-key lab rsa3072; }
            RELEASE_KEY=lab "$here/packaging/repository" "$published" "$packages"/*.{deb,rpm}
        ) >"$work/repository.log" 2>&1 || { wrong "packaging/repository: $(tail -n 3 "$work/repository.log")"; return 1; }
    fi
    # The lab ends this process after each scenario.
    python3 -m http.server --bind "$network.1" --directory "$published" 8080 >/dev/null 2>&1 &
    # shellcheck disable=SC2034
    store_pid=$!
    until_in m1 ": </dev/tcp/$network.1/8080" || { wrong "the web server does not start"; return 1; }
    install_debians m1 curl ca-certificates "$@" && sh_in m1 'rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*'
}
from_host="s|https://packages.example.org/etcd|http://$network.1:8080|"

# damage FILE…: changes a byte without changing the size.
damage() {
    local file
    for file; do printf '\377\000' | dd of="$file" bs=1 seek=100000 conv=notrunc status=none; done
}

scenario_apt_repository() {
    publish || return 1
    cp -r "$work/published/apt" "$work/published/intact"
    damage "$work"/published/apt/pool/*.deb
    ! follow m1 "apt repository" "$from_host" >/dev/null && grep -q 'Hash Sum mismatch' "$work/follow.log" ||
        { wrong "a damaged package: $(tail -n 3 "$work/follow.log")"; return 1; }
    rm -r "$work/published/apt" && mv "$work/published/intact" "$work/published/apt"
    follow m1 "apt repository" "$from_host" && runs_this_release || return 1
    ! grep '^[WE]:' "$work/follow.log" || return 1
    is "$(run m1 apt-cache policy etcd-server etcd-client | awk '/\*\*\*/ { print $3 }' | xargs)" "1001 1001" "pin priorities" || return 1
    run m1 /packages/smoke >"$work/smoke" 2>&1 || { wrong "smoke: $(tail -n 4 "$work/smoke")"; return 1; }
    is "$(sh_in m1 'zgrep -l "^preact: MIT" /usr/share/doc/etcd-{server,client}/THIRD-PARTY-NOTICES* | wc -l')" 2 "packages with notices" || return 1
    [[ -n $former ]] || return 0
    sh_in m1 'apt-get purge -y etcd-server etcd-client && rm -r /var/lib/etcd/member && dpkg -i /former/*.deb' >"$work/apt.log" 2>&1 &&
        wait_active && put a 1 && run m1 apt-get upgrade -y >"$work/apt.log" 2>&1 || { wrong "upgrade: $(tail -n 3 "$work/apt.log")"; return 1; }
    runs_this_release && holds a 1
}

scenario_dnf_repository() {
    publish dnf && rpm_base_system || return 1
    sh_in m1 'mkdir -p /etc/yum.repos.d && echo releasever=9 >>/etc/dnf/dnf.conf'
    # As on RHEL, the repository's packages must be signed.
    follow m1 "dnf repository" "$from_host" && runs_this_release || return 1
    [[ $(run m1 rpm -q --qf '%{RSAHEADER:pgpsig}' etcd) == RSA/SHA256* ]] || { wrong "the package is not signed"; return 1; }
    run m1 /packages/smoke >"$work/smoke" 2>&1 || { wrong "smoke: $(tail -n 4 "$work/smoke")"; return 1; }
    echo >>"$work/published/dnf/$(uname -m)/repodata/repomd.xml"
    [[ $(sh_in m1 'dnf clean all; dnf makecache -y' 2>&1) == *"Bad GPG signature"* ]] || wrong "dnf accepts changed metadata"
}

# As installers use it: three programs in /usr/local/bin, and a unit of their own.
scenario_tarball() {
    local release=$packages programs
    if [[ ! -f $release/SHA256SUMS ]]; then
        release=$work/tarball
        mkdir -p "$release" && programs=$(packaged_programs) && "$here/packaging/tarball" "$architecture" "$programs" "$release" &&
            (cd "$release" && sha256sum -- *.tar.gz >SHA256SUMS) || { wrong "the tarball cannot be built"; return 1; }
    fi
    (cd "$release" && tar -c etcd-v*-linux-"$architecture".tar.gz SHA256SUMS) | run m1 tar -x -C /tmp
    follow m1 "tarball" "1s|^|cd /tmp; |; s/amd64/$architecture/g" || return 1
    printf '%s\n' '[Service]' Type=notify EnvironmentFile=/etc/etcd.env 'ExecStart=/bin/bash -c "GOMAXPROCS=2 /usr/local/bin/etcd"' |
        sh_in m1 'cat >/etc/systemd/system/etcd.service'
    printf '%s\n' ETCD_DATA_DIR=/var/lib/etcd ETCD_PROXY=off ETCD_METRICS=basic ETCD_AUTO_COMPACTION_RETENTION=8 ETCD_MAX_WALS=5 \
        ETCD_MAX_SNAPSHOTS=5 ETCD_INITIAL_ELECTION_TICK_ADVANCE=false ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=True \
        ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL=5s ETCDCTL_ENDPOINTS=http://127.0.0.1:2379 | sh_in m1 'cat >/etc/etcd.env'
    sh_in m1 'systemctl start etcd && ln -s /usr/local/bin/etcdctl /usr/bin/' ||
        { wrong "start: $(run m1 journalctl -u etcd -o cat -n 3 --no-pager)"; return 1; }
    put a 1 && run m1 systemctl restart etcd && holds a 1 && runs_this_release
}

# Unpacks the image into /image on m1, and leaves its configuration in $work/image.json.
unpack_image() {
    local image=("$packages"/etcd-v*-linux-"$architecture".oci.tar) scratch=$work/image programs
    rm -rf "$scratch" && mkdir -p "$scratch/layout"
    if [[ ! -f ${image[0]} ]]; then
        image=("$scratch/image.tar")
        programs=$(packaged_programs) && "$here/packaging/image" "$architecture" "$programs" "$scratch/root" "${image[0]}" || return 1
    fi
    tar -xf "${image[0]}" -C "$scratch/layout" &&
        umoci unpack --image "$scratch/layout:$(umoci list --layout "$scratch/layout")" "$scratch/bundle" &&
        cp "$scratch/layout/$(jq -r '.[0].Config' "$scratch/layout/manifest.json")" "$work/image.json" &&
        tar -C "$scratch/bundle/rootfs" -c . | sh_in m1 'mkdir /image && tar -xp -C /image'
}

# container OPTION… -- COMMAND…: runs a command of the image, with its root, directory and variables, as a transient unit.
container() {
    local options=() variables
    while [[ $1 != -- ]]; do options+=("$1") && shift; done
    mapfile -t variables < <(jq -r '.config.Env[]' "$work/image.json")
    local program=$2
    [[ $program == /* ]] || program=/usr/local/bin/$program
    # systemd-run looks for the program outside of the root.
    run m1 touch "$program" && run m1 chmod +x "$program"
    run m1 systemd-run -q -p RootDirectory=/image -p MountAPIVFS=yes -p "WorkingDirectory=$(jq -r .config.WorkingDir "$work/image.json")" \
        -p 'UnsetEnvironment=JOURNAL_STREAM INVOCATION_ID' "${variables[@]/#/--setenv=}" "${options[@]}" "$program" "${@:3}"
}

# The default command, as root and as a user that the image does not know.
scenario_image() {
    unpack_image || { wrong "the image cannot be unpacked"; return 1; }
    is "$(jq -c '.config | [.Entrypoint, .User, (.Env | map(select(startswith("ETCD"))))]' "$work/image.json")" '[null,"0",[]]' \
        "entry point, user and variables" || return 1
    [[ $(run m1 grep -c 'BEGIN CERT' /image/etc/ssl/certs/ca-certificates.crt) -gt 100 ]] || { wrong "no CA roots"; return 1; }
    local user command
    mapfile -t command < <(jq -r '.config.Cmd[]' "$work/image.json")
    run m1 useradd --uid 54321 any
    for user in 54321 0; do
        container --unit="etcd-$user" --uid=$user -- "${command[@]}" &&
            container --wait --pipe --uid=$user -- etcdctl put a 1 >/dev/null &&
            container --wait --pipe --uid=$user -- etcdctl snapshot save /tmp/$user.db >/dev/null 2>&1 &&
            container --wait --pipe --uid=$user -- etcdutl snapshot restore /tmp/$user.db --data-dir /var/etcd/$user >/dev/null 2>&1 ||
            { wrong "as user $user: $(run m1 journalctl -u "etcd-$user" -o cat -n 3 --no-pager)"; return 1; }
        is "$(run m1 stat -c %u:%a /image/var/lib/etcd/default.etcd)" $user:700 "the data directory" || return 1
        run m1 systemctl stop "etcd-$user" && run m1 rm -r /image/var/lib/etcd/default.etcd
    done
}
