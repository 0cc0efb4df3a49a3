# shellcheck shell=bash disable=SC2034,SC2154

# copy_packages FROM TO: those for this host; a release also has another architecture.
copy_packages() {
    mkdir -p "$2"
    cp "$1"/etcd-{server,client}_*_"$architecture".deb "$2/"
    cp "$1"/*."$(uname -m)".rpm "$2/" 2>/dev/null
}

# root_of RELEASE: unpacks a Debian root for this run; created once per list of packages and cached as a tarball.
root_of() {
    local release=$1 root=$work/$1 tarball
    tarball=$cache/$1-$(cksum <<<"$in_root" | cut -d' ' -f1).tar
    if [[ ! -d $root ]]; then
        if [[ ! -s $tarball ]]; then
            mkdir -p "$cache"
            mmdebstrap --quiet --format=tar --variant=minbase --include=$in_root "$release" "$tarball.part" >&2 ||
                die "cannot make a root of $release"
            mv "$tarball.part" "$tarball"
        fi
        mkdir "$root"
        tar -C "$root" --exclude=./dev -xf "$tarball"
        mkdir -p "$root/dev" "$root/packages"
        printf '127.0.0.1 localhost\n::1 localhost\n' >"$root/etc/hosts"
        # With these files, every machine would have the same name.
        rm -f "$root/etc/hostname"
        : >"$root/etc/machine-id"
        copy_packages "$packages" "$root/packages"
        [[ -z $former ]] || copy_packages "$former" "$root/former"
        cp "$here/debian/tests/smoke" "$root/packages/smoke"
        cp "$here/systemd/etcd-systemd254.conf" "$root/packages/"
        [[ ! -x $bench ]] || cp "$bench" "$root/packages/etcd-bench"
    fi
    say "$root"
}

# debian_packages PACKAGE…: prints the folder in the cache with the release's own packages and all they need beyond the root.
debian_packages() {
    local names=$* kept
    kept=$cache/$release-${names// /+}
    if ! compgen -G "$kept/*.deb" >/dev/null; then
        local apt=$work/apt
        rm -rf "$apt" && mkdir -p "$apt/lists/partial" "$apt/archives/partial" "$cache"
        local options=(-o "Dir::State::lists=$apt/lists" -o "Dir::Cache=$apt" -o Dir::Etc::sourceparts=-
            -o Dir::Etc::sourcelist="$apt/sources" -o "Dir::State::status=$(root_of "$release")/var/lib/dpkg/status"
            -o APT::Sandbox::User=root -o Dir::Cache::pkgcache= -o Dir::Cache::srcpkgcache=)
        say "deb http://deb.debian.org/debian $release main" >"$apt/sources"
        apt-get "${options[@]}" update -qq >&2 &&
            apt-get "${options[@]}" install -qq -y --download-only --no-install-recommends "$@" >&2 &&
            mkdir -p "$kept.part" && cp "$apt"/archives/*.deb "$kept.part/" && mv "$kept.part" "$kept" || return 1
    fi
    say "$kept"
}

# The folder in the cache with programs of Kubernetes, which Debian does not have.
kubernetes_programs() {
    local kept=$cache/kubernetes
    if [[ ! -d $kept ]]; then
        command -v micromamba >/dev/null || { wrong "micromamba is missing, which fetches Kubernetes from conda-forge" >&2; return 1; }
        micromamba create -y -q -p "$work/kubernetes" -c conda-forge kubernetes-server kubernetes-client >&2 &&
            mkdir -p "$kept.part" && cp "$work"/kubernetes/bin/{kubeadm,kube-apiserver,kubectl} "$kept.part/" &&
            mv "$kept.part" "$kept" || return 1
        rm -rf "$work/kubernetes"
    fi
    say "$kept"
}

network_up() {
    ip link add $bridge type bridge 2>/dev/null
    ip link set $bridge up && ip addr replace $network.1/24 dev $bridge
}

# boot NAME RELEASE NUMBER [STATE]: boots a machine with a temporary copy of the root, or from its disk if it has one. STATE is one
# more result of is-system-running that counts as booted.
boot() {
    local name=$1 root volatile=overlay
    root=$(root_of "$2") || return 1
    [[ ! -d $work/$name.disk ]] || root=$work/$name.disk volatile=no
    # With a shared cgroup, machines would kill each other's services, so each gets its own.
    (
        for hierarchy in systemd unified .; do
            local group=/sys/fs/cgroup/$hierarchy/etcd-lab-$$-$name
            [[ -e /sys/fs/cgroup/$hierarchy/cgroup.procs ]] || continue
            mkdir -p "$group" && echo $BASHPID >"$group/cgroup.procs"
        done
        export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1
        exec setsid systemd-nspawn --quiet -D "$root" --machine="$name" --register=no --keep-unit \
            --volatile=$volatile --network-bridge=$bridge --hostname="$name" \
            --capability=CAP_BPF,CAP_PERFMON,CAP_IPC_LOCK --system-call-filter=bpf \
            --system-call-filter=@memlock -b </dev/zero >"$work/$name.log" 2>&1
    ) &
    local nspawn=$! tries
    for tries in {1..150}; do
        leader[$name]=$(pgrep -P $nspawn | head -n 1)
        [[ -n ${leader[$name]} && $(run "$name" systemctl is-system-running 2>/dev/null) == @(running|degraded|${4:-running}) ]] && break
        sleep 0.2
    done
    [[ $tries -lt 150 ]] || { say "  $name did not boot: $(tail -n 3 "$work/$name.log")"; return 1; }
    run "$name" ip addr add "$network.$((10 + $3))/24" dev host0
    run "$name" ip link set host0 up
}

# run NAME COMMAND…: runs a command inside the machine.
run() {
    local name=$1
    shift
    nsenter -t "${leader[$name]}" -m -u -i -n -p -C -- env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin \
        DEBIAN_FRONTEND=noninteractive HOME=/tmp "$@"
}

# sh_in NAME SCRIPT
sh_in() { run "$1" bash -c "$2"; }

halt() {
    local name=$1 pid=${leader[$1]:-} tries nspawn
    [[ -n $pid ]] || return 0
    read -r nspawn < <(ps -o ppid= -p "$pid")
    kill -s RTMIN+4 "$pid" 2>/dev/null
    for tries in {1..50}; do
        [[ -d /proc/$pid ]] || break
        sleep 0.1
    done
    [[ $tries -lt 50 ]] || kill -KILL "$pid" 2>/dev/null
    # nspawn deletes the interface by name when it exits, which must not hit the next machine.
    [[ -z $nspawn ]] || timeout 30 tail --sleep-interval=0.05 --pid="$nspawn" -f /dev/null
    unset "leader[$name]"
    return 0
}

# install_debians MACHINE PACKAGE…: the release's own packages. Without a mirror or the cache these scenarios fail with a message.
install_debians() {
    local machine=$1 kept
    shift
    kept=$(debian_packages "$@") || { wrong "Debian's packages could not be fetched: $*"; return 1; }
    tar -C "$kept" -c . | sh_in "$machine" 'mkdir /tmp/debian && tar -x -C /tmp/debian &&
        apt-get install -y --no-install-recommends /tmp/debian/*.deb </dev/null' >"$work/apt.log" 2>&1 ||
        wrong "apt-get install: $(tail -n 5 "$work/apt.log")"
}

# Refused connections counted by the kernel, including those hidden by retries of clients.
refused_connections() { sh_in m1 "awk '/^Tcp:/ { if (n++) print \$f; else for (f = 1; \$f != \"AttemptFails\";) f++ }' /proc/net/snmp"; }
# until_in MACHINE COMMAND: repeats it until it succeeds, for three minutes at most.
until_in() { run "$1" timeout 180 bash -c "until $2; do sleep 0.5; done" >/dev/null 2>&1; }
is() { [[ $1 == "$2" ]] || wrong "$3: '$1', wanted '$2'"; }

reboot_m1() {
    kill -s RTMIN+4 "${leader[m1]}"
    timeout 60 tail --pid="${leader[m1]}" -s 0.2 -f /dev/null || { wrong "m1 does not shut down"; return 1; }
    # Until systemd-nspawn has released the disk.
    sleep 1
    boot m1 "$release" 1
}

# power_off NUMBER: without a shutdown.
power_off() {
    kill -KILL "${leader[m$1]}"
    # Its other processes answer until the kernel has ended them.
    timeout 30 tail --sleep-interval=0.05 --pid="${leader[m$1]}" -f /dev/null
    unset "leader[m$1]"
}

# says MACHINE PATTERN COMMAND…: the command's output matches, whatever its exit status.
says() {
    local said
    said=$(run "$1" timeout 120 "${@:3}" 2>&1)
    grep -q -e "$2" <<<"$said" || wrong "${*:3} on $1 does not say '$2': $said"
}

# at_once COMMAND NUMBER…: the output of each machine is in $work/at-once.NUMBER.
at_once() {
    local number pids=() result=0
    for number in "${@:2}"; do
        run "m$number" timeout 240 bash -c "$1" >"$work/at-once.$number" 2>&1 </dev/null &
        pids[number]=$!
    done
    for number in "${@:2}"; do
        wait "${pids[number]}" || wrong "$1 on m$number: $(tail -n 5 "$work/at-once.$number")" || result=1
    done
    return $result
}
