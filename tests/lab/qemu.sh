# shellcheck shell=bash disable=SC2034,SC2154 # The lab's files share their variables.
# Makes m1 a virtual machine: replaces `run` of lib/machines.sh, on which the lab's other helpers build.

# The cloud kernel has NVMe and ext4 built in. Its package demands an initramfs, which stays unused.
root_packages+=,linux-image-cloud-amd64,tiny-initramfs,udev,kmod,openssh-server,selinux-policy-default,containerd,curl,ca-certificates

prepare_root() {
    [[ ! -f $work/key ]] || return 0
    [[ $architecture == amd64 ]] || fail "the virtual machine needs an amd64 host"
    unpack_root
    local root=$work/$release
    # Labelling takes time for each file.
    rm -rf "$root"/usr/share/{doc,locale,man,zoneinfo}/*
    echo m1 >"$root/etc/hostname"
    echo "$network.11 m1" >>"$root/etc/hosts"
    : >"$root/etc/resolv.conf"
    tr -d - </proc/sys/kernel/random/uuid >"$root/etc/machine-id"
    echo user.max_user_namespaces=0 >"$root/etc/sysctl.d/lab.conf"
    # Device discovery, networkd and logind would take most of a boot.
    printf '%s\n' virtio_{pci,net,rng} >"$root/etc/modules-load.d/lab.conf"
    printf '%s\n' '[Unit]' Before=network.target Wants=network.target '[Service]' Type=oneshot RemainAfterExit=yes \
        'ExecStart=ip '{"address add $network.11/24 dev eth0",'link set eth0 up',"route add default via $network.2"} \
        '[Install]' WantedBy=multi-user.target >"$root/etc/systemd/system/lab-network.service"
    chroot "$root" sh -ec 'systemctl -q enable lab-network; systemctl -q disable containerd
        systemctl -q mask getty.target e2scrub_reap apt-daily.timer apt-daily-upgrade.timer systemd-logind modprobe@.service \
            systemd-udevd systemd-udevd-control.socket systemd-udevd-kernel.socket systemd-udev-trigger'
    sed -i /pam_motd/d "$root/etc/pam.d/sshd"
    [[ -z $policy ]] || cp -rLT "$policy" "$root/etc/selinux/$policy_name"
    printf '%s\n' SELINUX=enforcing "SELINUXTYPE=$policy_name" >"$root/etc/selinux/config"
    ssh-keygen -q -t ed25519 -N '' -f "$work/key"
    install -D -m 0600 "$work/key.pub" "$root/root/.ssh/authorized_keys"
    echo "127.0.0.1 $(<"$root/etc/ssh/ssh_host_ed25519_key.pub")" >"$work/known_hosts"
}

# Boots a new disk with the files of $work/$release.
new_vm() {
    prepare_root
    local root=$work/$release
    setfiles -m -F -r "$root" "$root/etc/selinux/$policy_name/contexts/files/file_contexts" "$root"
    rm -f "$work/disk"
    mke2fs -q -t ext4 -E lazy_itable_init=0 -d "$root" "$work/disk" 8G >/dev/null
    power_on
}

# on_network COMMAND…: runs it in qemu's network namespace, whose ports 22 and 2379 lead to the machine.
on_network() { nsenter -t "$(<"$work/qemu.pid")" -n "$@"; }

power_on() {
    local began=$SECONDS forward=hostfwd=tcp:127.0.0.1
    # With -icount, the machine's clock follows its instructions, so a slow or busy host causes no timeouts in it.
    # Without address randomization, qemu can reuse the code that it has translated for an earlier process.
    unshare --net sh -ec 'ip link set lo up; exec "$@"' - qemu-system-x86_64 -accel tcg -icount shift=1 -cpu qemu64 -m 2048 -nodefaults \
        -display none -no-reboot -serial "file:$work/console" -device virtio-rng-pci \
        -drive "file=$work/disk,format=raw,if=none,id=disk,cache=unsafe" -device nvme,drive=disk,serial=lab \
        -nic "user,model=virtio-net-pci,restrict=on,ipv6=off,net=$network.0/24,$forward:22-$network.11:22,$forward:2379-$network.11:2379" \
        -kernel "$work/$release"/boot/vmlinuz-* \
        -append 'root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet panic=-1 security=selinux audit=1 norandmaps mitigations=off no_timer_check' \
        -daemonize -pidfile "$work/qemu.pid"
    # A login through sshd gets an administrator's SELinux context. All commands share this connection.
    rm -f "$work/ssh"
    until on_network ssh -F none -fNM -S "$work/ssh" -i "$work/key" -o IdentityAgent=none -o BatchMode=yes -o ConnectTimeout=30 \
        -o KexAlgorithms=curve25519-sha256 -o "UserKnownHostsFile=$work/known_hosts" root@127.0.0.1 &>"$work/output"; do
        [[ -f $work/qemu.pid && $((SECONDS - began)) -lt $step_seconds ]] || fail "no login: $(tail "$work/output" "$work/console")"
        sleep 3
    done
    step 'systemctl is-system-running --wait || [ "$(systemctl is-system-running)" = degraded ]'
    assert_hardened
    note "booted in $((SECONDS - began)) s: $(sh_in m1 'uname -r; id -Z' | xargs)"
}

assert_hardened() {
    assert_eq "$(sh_in m1 'getenforce; sysctl -n user.max_user_namespaces; stat -fc %T /sys/fs/cgroup; ps -o label= 1 | cut -d: -f3' | xargs)" \
        "Enforcing 0 cgroup2fs init_t" "SELinux, user namespaces, cgroups and the domain of systemd"
}

# Drops the machine's page cache, but not the writes that its disk has received.
cut_power() {
    [[ -s $work/qemu.pid ]] || return 0
    local pid
    pid=$(<"$work/qemu.pid")
    kill -KILL "$pid" 2>/dev/null || :
    rm -f "$work/qemu.pid"
    exits_within 30 "$pid"
}

reboot_m1() {
    local deadline=$((SECONDS + step_seconds))
    # The connection may end before the command does.
    run m1 systemctl reboot 2>/dev/null || :
    while [[ -f $work/qemu.pid ]]; do
        [[ $SECONDS -lt $deadline ]] || fail "m1 does not shut down"
        sleep 1
    done
    power_on
}

# run m1 COMMAND…
run() {
    [[ ! -s ${failures:-} ]] || exit 1
    timeout --foreground $((step_seconds + 30)) ssh -F none -S "$work/ssh" -o ProxyCommand=false "$1" \
        "DEBIAN_FRONTEND=noninteractive $(printf '%q ' "${@:2}")"
}

# step SCRIPT
step() { quietly m1 "$1" "$step_seconds"; }

# await CONDITION: polls slowly, because each attempt takes the only CPU from what it waits for.
await() { step "until $1; do sleep 3; done"; }
