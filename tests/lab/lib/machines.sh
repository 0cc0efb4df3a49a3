# shellcheck shell=bash disable=SC2154 # tests/lab/run sets the variables.
# Boots machines and runs commands on them. $work/machines/NAME has the PID of a machine's init, so that the runner can halt
# the machines of a scenario that has failed.

root_packages=systemd,systemd-sysv,dbus,iproute2,procps,rpm,adduser,libnss-systemd,libnss-myhostname,make,openssl,strace
# A scenario may add options for the machines that it boots.
nspawn_options=()

# copy_packages FROM TO: those for this host; a release also has another architecture.
copy_packages() {
    mkdir -p "$2"
    cp "$1"/etcd-{server,client}_*_"$architecture".deb "$2/"
    find "$1/" -maxdepth 1 -name "etcd-*.$(uname -m).rpm" -exec cp -t "$2" {} +
    find "$1/" -maxdepth 1 \( -name "etcd-tools_*_$architecture.deb" -o -name "etcd_tools-*.$(uname -m).rpm" \) \
        -exec install -D -m 0644 -t "$2/tools" {} +
}

# Unpacks the Debian root $work/$release, which is created once per list of packages and cached as a tarball.
unpack_root() {
    [[ ! -d $work/$release ]] || return 0
    local root=$work/$release.part tarball
    tarball=$cache/$release-$(cksum <<<"$root_packages" | cut -d' ' -f1).tar
    if [[ ! -s $tarball ]]; then
        mkdir -p "$cache"
        mmdebstrap --quiet --format=tar --variant=minbase --include=$root_packages "$release" "$tarball.part"
        mv "$tarball.part" "$tarball"
    fi
    mkdir -p "$root/dev"
    tar -C "$root" --exclude=./dev -xf "$tarball"
    printf '127.0.0.1 localhost\n::1 localhost\n' >"$root/etc/hosts"
    # With these files, every machine would have the same name.
    rm -f "$root/etc/hostname"
    : >"$root/etc/machine-id"
    # As on a real host, the address is there before a member binds to it.
    printf '%s\n' '[Unit]' ConditionVirtualization=container DefaultDependencies=no Before=sysinit.target \
        '[Service]' Type=oneshot RemainAfterExit=yes PassEnvironment=ADDRESS \
        'ExecStart=ip addr add $ADDRESS dev host0' 'ExecStart=ip link set host0 up' >"$root/etc/systemd/system/lab-network.service"
    mkdir -p "$root/etc/systemd/system/sysinit.target.wants"
    ln -s ../lab-network.service "$root/etc/systemd/system/sysinit.target.wants/"
    copy_packages "$packages" "$root/packages"
    [[ -z $former ]] || copy_packages "$former" "$root/former"
    [[ -z ${old:-} ]] || copy_packages "$old" "$root/old"
    cp "$repo/debian/tests/smoke" "$repo/systemd/etcd-systemd254.conf" "$root/packages/"
    [[ ! -x $bench ]] || cp "$bench" "$root/packages/etcd-bench"
    mv "$root" "$work/$release"
}

# debian_packages PACKAGE…: prints the cached directory with Debian's packages and all that they need beyond the root.
debian_packages() {
    local names=$* apt=$work/apt
    local cached=$cache/$release-${names// /+}
    if ! compgen -G "$cached/*.deb" >/dev/null; then
        rm -rf "$apt"
        mkdir -p "$apt/lists/partial" "$apt/archives/partial" "$cached.part"
        local options=(-o "Dir::State::lists=$apt/lists" -o "Dir::Cache=$apt" -o Dir::Etc::sourceparts=-
            -o Dir::Etc::sourcelist="$apt/sources" -o "Dir::State::status=$work/$release/var/lib/dpkg/status"
            -o APT::Sandbox::User=root -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache=)
        echo "deb http://deb.debian.org/debian $release main" >"$apt/sources"
        apt-get "${options[@]}" update -qq >&2
        apt-get "${options[@]}" install -qq -y --download-only --no-install-recommends "$@" >&2
        cp "$apt"/archives/*.deb "$cached.part/"
        mv "$cached.part" "$cached"
    fi
    echo "$cached"
}

# install_from_debian MACHINE PACKAGE…: needs a mirror or the cache.
install_from_debian() {
    local cached
    cached=$(debian_packages "${@:2}")
    tar -C "$cached" -c . | quietly "$1" 'mkdir /tmp/debian; tar -x -C /tmp/debian
        apt-get install -y --no-install-recommends /tmp/debian/*.deb </dev/null'
}

# The lab's release of Kubernetes.
kubernetes_release=1.34

# kubernetes_programs RELEASE: prints their cached directory. They come from conda-forge, because Debian does not have them.
kubernetes_programs() {
    local cached=$cache/kubernetes-$1
    if [[ ! -d $cached ]]; then
        command -v micromamba >/dev/null || fail "micromamba is missing, which fetches Kubernetes from conda-forge"
        micromamba create -y -q -p "$work/kubernetes" -c conda-forge kubernetes-{server,client}="$1" >&2
        mkdir -p "$cached.part"
        cp "$work"/kubernetes/bin/kube{adm,ctl,let,-apiserver,-controller-manager,-scheduler} "$cached.part/"
        mv "$cached.part" "$cached"
        rm -rf "$work/kubernetes"
    fi
    echo "$cached"
}

# Installs kubeadm, kubectl and the API server on m1.
install_kubernetes() {
    local programs
    programs=$(kubernetes_programs $kubernetes_release)
    tar -C "$programs" -c kube{adm,ctl,-apiserver} | run m1 tar -x --no-same-owner -C /usr/bin
}

network_up() {
    ip link show "$bridge" &>/dev/null || ip link add "$bridge" type bridge
    # Otherwise the bridge borrows a machine's MAC address, and is unreachable from the others when that one stops.
    ip link set "$bridge" address 02:00:0a:4d:53:01 up
    ip addr replace "$network.1/24" dev "$bridge"
}

# add_disk NAME: from its next boot, the machine keeps its files.
add_disk() { cp -a "$work/$release" "$work/$1.disk"; }

# boot NAME NUMBER [STATE]: boots a machine with a temporary copy of the root, or from its disk if it has one. STATE is one
# more result of is-system-running that counts as booted.
boot() {
    local name=$1 root=$work/$release volatile=overlay
    unpack_root
    [[ ! -d $work/$name.disk ]] || root=$work/$name.disk volatile=no
    (
        # With a shared cgroup, machines would kill each other's services.
        for hierarchy in systemd unified .; do
            [[ -e /sys/fs/cgroup/$hierarchy/cgroup.procs ]] || continue
            mkdir -p "/sys/fs/cgroup/$hierarchy/${work##*/}-$name"
            echo $BASHPID >"/sys/fs/cgroup/$hierarchy/${work##*/}-$name/cgroup.procs"
        done
        export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1
        exec setsid systemd-nspawn --quiet -D "$root" --machine="$name" --register=no --keep-unit \
            --volatile=$volatile --network-bridge="$bridge" --hostname="$name" --setenv=ADDRESS="$network.$((10 + $2))/24" \
            --capability=CAP_BPF,CAP_PERFMON,CAP_IPC_LOCK --system-call-filter=bpf \
            --system-call-filter=@memlock "${nspawn_options[@]}" -b </dev/zero >"$work/$name.log" 2>&1
    ) &
    local nspawn=$! tries
    disown
    for tries in {1..150}; do
        # nspawn's first child only prepares the machine, and is not its init.
        if pgrep -P $nspawn -x systemd >"$work/machines/$name"; then
            [[ $(run "$name" systemctl is-system-running 2>/dev/null) != @(running|degraded|${3:-running}) ]] || break
        fi
        [[ $tries -lt 150 ]] || fail "$name did not boot: $(tail -n 3 "$work/$name.log")"
        sleep 0.2
    done
}

# run NAME COMMAND…: runs a command on a machine, unless a subshell or a background job has already failed the scenario.
run() {
    [[ ! -s ${failures:-} ]] || exit 1
    [[ -s $work/machines/$1 ]] || fail "$1 is not running"
    nsenter -t "$(<"$work/machines/$1")" -m -u -i -n -p -C -- env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin \
        DEBIAN_FRONTEND=noninteractive HOME=/tmp "${@:2}"
}

# sh_in NAME SCRIPT [SECONDS]: with errexit. Without pipefail, because these scripts end pipelines early with `grep -q` or `head`.
sh_in() { run "$1" ${3:+timeout "$3"} bash -ec "$2"; }

# quietly NAME SCRIPT [SECONDS]: shows the output only after a failure, and leaves it in $work/output.
quietly() { sh_in "$@" >"$work/output" 2>&1 || fail "exit status $? on $1: $2"$'\n'"$(tail -n 5 "$work/output")"; }

# until_in NAME CONDITION [SECONDS]: repeats it until it succeeds, by default for three minutes at most.
until_in() { sh_in "$1" "until $2; do sleep 0.5; done" "${3:-180}" &>/dev/null; }

# at_once SCRIPT NUMBER…: runs it on several machines concurrently. The output of each is in $work/output.NUMBER.
at_once() {
    local number pids=()
    for number in "${@:2}"; do
        { sh_in "m$number" "$1" 300 &>"$work/output.$number" || fail "$1 on m$number: $(tail -n 5 "$work/output.$number")"; } &
        pids+=($!)
    done
    for number in "${pids[@]}"; do wait "$number"; done
}

# exits_within SECONDS PID: a zombie counts, since the host's init may be slow to reap it.
exits_within() { timeout "$1" sh -c 'while ps -o stat= -p "$0" | grep -qv ^Z; do sleep 0.05; done' "$2"; }

# stop_machine NAME SIGNAL SECONDS: signals its init, and kills it after that time.
stop_machine() {
    local pid nspawn
    [[ -s $work/machines/$1 ]] || return 0
    pid=$(<"$work/machines/$1")
    rm "$work/machines/$1"
    nspawn=$(ps -o ppid= -p "$pid") || return 0
    kill -s "$2" "$pid" 2>/dev/null || :
    exits_within "$3" "$pid" || kill -KILL "$pid" 2>/dev/null || :
    # nspawn deletes the interface by name when it exits, which must not hit the next machine.
    exits_within 30 $((nspawn)) || note "systemd-nspawn of $1 has not exited"
}

# halt NAME…
halt() {
    local name
    for name; do stop_machine "$name" RTMIN+4 5; done
}

# power_off NAME: without a shutdown.
power_off() { stop_machine "$1" KILL 30; }

# Fails unless m1 shuts down by itself.
reboot_m1() {
    local pid
    pid=$(<"$work/machines/m1")
    kill -s RTMIN+4 "$pid"
    exits_within 60 "$pid" || fail "m1 does not shut down"
    # Until systemd-nspawn has released the disk.
    sleep 1
    boot m1 1
}

# show_journals NAME…: context for a failure.
show_journals() {
    local name
    for name; do
        [[ -s $work/machines/$name ]] || continue
        sh_in "$name" "systemctl show -p ActiveState -p StatusText etcd
            journalctl -q -o cat -n 8 -u 'etcd*' -u 'patroni@*' -u kube-apiserver" 10 2>&1 | sed "s/^/    $name: /" || :
    done
}

# assert_prints NAME PATTERN COMMAND…: the command's output, left in $work/output, matches whatever its exit status.
assert_prints() {
    run "$1" timeout 120 "${@:3}" &>"$work/output" || :
    grep -q -e "$2" "$work/output" || fail "${*:3} on $1 does not print '$2': $(<"$work/output")"
}
