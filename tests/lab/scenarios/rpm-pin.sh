# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# docs/install.md: a repository's newer etcd must not replace the package that was installed from a file.

scenario_rpm_pin() {
    local ours
    install_from_debian m1 dnf createrepo-c
    rpm_base_system
    printf '%s\n' 'Name: etcd' 'Version: 99' 'Release: 1' 'Summary: Another etcd' 'License: none' %description %files |
        quietly m1 'cat >/tmp/other.spec; rpmbuild -bb --quiet --define "_rpmdir /srv/other" /tmp/other.spec; createrepo_c /srv/other'
    quietly m1 'mkdir -p /etc/yum.repos.d; echo releasever=9 >>/etc/dnf/dnf.conf
        printf "%s\n" "[other]" name=other baseurl=file:///srv/other gpgcheck=0 >/etc/yum.repos.d/other.repo
        dnf install -y /packages/etcd-*.rpm'
    ours=$(run m1 rpm -q etcd)
    assert_prints m1 'etcd .* 99-1 ' dnf upgrade --assumeno

    follow m1 "dnf pin"
    quietly m1 'dnf upgrade -y; dnf distro-sync -y'
    assert_eq "$(run m1 rpm -q etcd)" "$ours" "the package after an upgrade of the system"

    # The pin also hides the installed package and files, unless it is disabled.
    assert_prints m1 'exclude filtering' dnf remove -y etcd
    quietly m1 'dnf remove -y --setopt=disable_excludes=main etcd'
    assert_prints m1 'No match' sh -c 'dnf install -y /packages/etcd-*.rpm'
    quietly m1 'dnf install -y --setopt=disable_excludes=main /packages/etcd-*.rpm'
    assert_eq "$(run m1 rpm -q etcd)" "$ours" "the package from the file"
}
