# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# Machine images: m1 installs the packages in a chroot, which then boots for the first time as m2.

enabled_units='find /etc/systemd/system -type l -name "etcd*" -printf "%f\n" | sort -u | xargs'

# build_image DIRECTORIES SCRIPT: runs the script in a chroot that has these directories of m1.
build_image() {
    halt m1
    add_disk m1
    cp -a "$work/$release" "$work/m1.disk/image"
    boot m1 1
    # The builder's own member must neither count as the image's, nor be restarted.
    install_and_start
    local member
    member=$(property MainPID)
    sh_in m1 'cat >/image/build' <<SCRIPT
$2
echo ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 >>/etc/etcd/config/etcd.conf
echo ETCD_ADVERTISE_CLIENT_URLS=http://$network.12:2379 >>/etc/etcd/config/etcd.conf
test ! -e /var/lib/etcd/member
rm /etc/machine-id
rm -f /var/lib/dbus/machine-id
# These would ask questions on the console, and take over the lab's network.
systemctl mask systemd-firstboot.service systemd-networkd.service systemd-networkd.socket
systemctl mask systemd-networkd-wait-online.service
# Only a first boot enables this.
printf '[Install]\nWantedBy=multi-user.target\n' >/etc/systemd/system/lab-first-boot.target
SCRIPT
    # rpm needs a root that is a mount point, and Debian's keeps its database in the home directory.
    quietly m1 "mount --bind /image /image
        for path in $1; do mount --rbind \$path /image\$path; done
        HOME=/root chroot /image bash -e /build"
    assert_eq "$(property MainPID)" "$member" "the builder's member"
    halt m1
    mv "$work/m1.disk/image" "$work/m2.disk"
}

assert_enabled() { assert_eq "$(sh_in m2 "$enabled_units")" "$1" "enabled units $2"; }

# first_boot UNITS: exactly these must then be enabled.
first_boot() {
    boot m2 2
    run m2 systemctl is-active -q lab-first-boot.target || fail "this is not a first boot"
    assert_enabled "$1" "after the first boot"
    [[ -n $1 ]] || return 0
    until_in m2 "etcdctl --endpoints=$network.12:2379 put a 1" 30 || fail "the member is not ready"
}

scenario_first_boot() {
    build_image '/dev /proc' "$dpkg_install"
    first_boot 'etcd.service etcd2.service'
    quietly m2 'systemctl preset-all'
    assert_enabled 'etcd.service etcd2.service' "after preset-all"
    quietly m2 'dpkg -r etcd-server; ! grep -r etcd /usr/lib/systemd/system-preset'
}

# The second installation is an upgrade.
scenario_first_boot_with_run() {
    build_image '/dev /proc /run' "$dpkg_install; systemctl enable etcd-backup.timer; $dpkg_install"
    first_boot 'etcd-backup.timer etcd.service etcd2.service'
}

scenario_first_boot_beside_other_etcd() {
    build_image '/dev /proc /run' "touch /usr/local/bin/etcd; $dpkg_install"
    first_boot ''
}

# The installation follows the presets of RHEL, which are gone when the image boots.
scenario_first_boot_rpm() {
    local default=/usr/lib/systemd/system-preset/99-default-disable.preset
    build_image '/dev /proc /run' "echo 'disable *' >$default; $rpm_install
        test \$(systemctl is-enabled etcd) = disabled
        systemctl enable etcd; $rpm_install; rm $default"
    first_boot 'etcd.service etcd2.service'
    if [[ $release != bookworm ]]; then
        quietly m2 "systemctl enable etcd-pki etcd@a; echo 'disable *' >$default; systemctl preset-all"
        assert_enabled 'etcd-pki.service etcd.service etcd2.service etcd@a.service' "after preset-all"
    fi
    quietly m2 'HOME=/root rpm -e etcd; ! grep -r etcd /usr/lib/systemd/system-preset'
}
