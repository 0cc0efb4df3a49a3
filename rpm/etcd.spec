# Build in the source tree: rpmbuild -bb --build-in-place rpm/etcd.spec
# On systems without systemd-rpm-macros, add: --load packaging/rpm.macros
# Use --define "etcd_binaries DIRECTORY" to package existing binaries.

# Debug information is not packaged.
%global debug_package %{nil}
# The install section strips the programs. rpm 4.18 would strip both hard links of the server concurrently, which can corrupt it.
%global __brp_strip %{nil}
# Supported by the rpm of every supported release.
%global _binary_payload %{?etcd_payload}%{!?etcd_payload:w6.xzdio}
# Both packages have the same programs.
%global _build_id_links none
# The section of a Debian maintainer script that both formats run.
%define shared() %(sed -n '/^# shared:/,/^# shared end/p' debian/etcd-server.%1)
%global homepage %(packaging/identity url)
%global directories /etc/etcd /etc/etcd/config /etc/etcd/pki /var/lib/etcd /var/log/etcd
%global upgrade_drop_in /run/systemd/system/etcd.service.d/etcd-upgrade.conf
# Runs `etcd package` in the host's namespaces: the unshare plugin of rpm 4.20 hides the network, /tmp and /home from scriptlets.
%global etcd_package $([ /proc/1/root -ef / ] && nsenter -t 1 -m -n true 2>/dev/null && echo nsenter -t 1 -m -n) %{_libexecdir}/etcd/etcd package

Name:           etcd
Version:        %(packaging/identity version)
Release:        1%{?dist}
Summary:        Distributed reliable key-value store for systemd hosts
# With those of the linked crates; see THIRD-PARTY-NOTICES. The manual as a site adds two; see packaging/manual-notices.
License:        Apache-2.0 AND BSD-3-Clause AND ISC AND MIT AND Unicode-3.0 AND Zlib%["%{getenv:ETCD_MANUAL}" == "" ? "" : " AND MPL-2.0 AND CC-BY-4.0"]
Packager:       %(packaging/identity maintainer)
%if "%{homepage}" != ""
URL:            %{homepage}
%endif
Source0:        %{name}-%{version}.tar.gz

%{!?etcd_binaries:BuildRequires: cargo >= 1.90, gcc}
%if 0%{?fedora} || 0%{?rhel} || 0%{?suse_version}
BuildRequires:  make
BuildRequires:  python3
BuildRequires:  systemd-rpm-macros
%endif
Requires:       systemd >= 247
# For the scriptlets, and for the scripts of the units.
%global script_tools coreutils diffutils findutils grep sed util-linux
Requires:       %{script_tools}
Requires(pre):  %{script_tools} systemd
Requires(postun): %{script_tools}
Recommends:     ca-certificates
Provides:       etcdctl = %{version}-%{release}
Provides:       etcdutl = %{version}-%{release}
Provides:       user(etcd)
Provides:       group(etcd)
Obsoletes:      etcdctl < %{version}-%{release}
Obsoletes:      etcdutl < %{version}-%{release}

%description
etcd stores the critical data of distributed systems, such as configuration,
locks and service discovery. It is replicated with the Raft algorithm and
tolerates the failure of a minority of its members.

This is an implementation in Rust for machines that run systemd. It is
compatible with etcd 3.7, including flags, variables, API and snapshot files,
and includes hardened units, a journal catalog and verified regular backups.

%package tools
Summary:        Tools to check and back up any etcd

%description tools
The programs of etcd's implementation in Rust, in /usr/libexec/etcd-tools.
They check the data, settings and health of any etcd, and archive it
continuously. This package starts nothing, has no scripts, and replaces no
program.

%build
%if ! 0%{?etcd_binaries:1}
# The distribution's flags would override those that packaging/build sets.
RUSTFLAGS= packaging/build --locked
%endif
packaging/third-party write

%install
make install DESTDIR=%{buildroot} PREFIX=%{_prefix} SYSCONF_DIR=%{_sysconfdir} \
    LIBEXEC_DIR=%{_libexecdir}/etcd UNIT_DIR=%{_unitdir} SYSUSERS_DIR=%{_sysusersdir} \
    TMPFILES_DIR=%{_tmpfilesdir} CATALOG_DIR=%{_journalcatalogdir} MAN_DIR=%{_mandir} \
    SHARE_DIR=%{_datadir}/etcd DOC_DIR=%{_docdir}/etcd-server %{?etcd_binaries:ETCD_BINARIES=%{etcd_binaries}} \
    SYSTEMD_254=%{?fedora:yes}%{!?fedora:%[0%{?rhel} >= 10 ? "yes" : "no"]}
%{__strip} %{buildroot}%{_bindir}/etcdctl %{buildroot}%{_bindir}/etcdutl
# The server keeps its symbol table, from which --enable-pprof names the functions.
%{__strip} --strip-debug %{buildroot}%{_bindir}/etcd
install -D -t %{buildroot}%{_libexecdir}/etcd-tools %{buildroot}%{_bindir}/etcd*
%{__strip} %{buildroot}%{_libexecdir}/etcd-tools/etcd
install -t %{buildroot}%{_libexecdir}/etcd-tools packaging/etcd-backup packaging/etcd-backup-setup
install -m 0644 -t %{buildroot}%{_unitdir} systemd/etcd-archiver*
packaging/manual markdown %{buildroot}%{_docdir}/etcd-tools
install -m 0644 -t %{buildroot}%{_docdir}/etcd-tools packaging/monitoring/etcd.rules.yml
rm %{buildroot}%{_tmpfilesdir}/etcd.conf %{buildroot}%{_presetdir}/98-etcd.preset
# These are still there when another etcd has replaced the programs, but not yet this package.
ln %{buildroot}%{_bindir}/etcd %{buildroot}%{_libexecdir}/etcd/
mv %{buildroot}%{_bindir}/etcdutl %{buildroot}%{_libexecdir}/etcd/
ln -rs %{buildroot}%{_libexecdir}/etcd/etcdutl %{buildroot}%{_bindir}/etcdutl
[ ! -d %{buildroot}%{_docdir}/etcd-server/html ] || ln -sf ../console.webp ../archive.svg ../cluster.svg ../host.svg ../sites.svg ../sweep.svg %{buildroot}%{_docdir}/etcd-server/html/
gzip -9n %{buildroot}%{_mandir}/man*/*
install -d -m 0700 %{buildroot}%{_sharedstatedir}/etcd
install -d -m 0750 %{buildroot}%{_sysconfdir}/etcd/pki %{buildroot}%{_localstatedir}/log/etcd

%pre
set -e
if [ $1 -gt 1 ]; then set -- upgrade; else set -- install; fi
programs='/usr/bin/etcd /usr/bin/etcdctl /usr/bin/etcdutl'
packaged_files() { rpm --query --list etcd; }
%shared preinst
# The expansion of %%sysusers_create_package.
systemd-sysusers --replace=%{_sysusersdir}/etcd.conf - <<'SYSUSERS' || :
u etcd - "etcd key-value store" /var/lib/etcd /usr/sbin/nologin
SYSUSERS

# Another etcd package is about to be unpacked. Saves the files of settings that it may create or replace.
%triggerprein -- etcd
if [ -x %{_libexecdir}/etcd/etcd ] && [ ! -e /var/lib/etcd-package ]; then
    # If it is an earlier release, its %%post reloads the unit, and systemd never forgets RemoveIPC=. %%preun reports any error.
    %{etcd_package} rollback +rs >/dev/null 2>&1 || :
    for file in /etc/default/etcd /etc/sysconfig/etcd /etc/etcd/etcd.conf; do
        [ -e $file ] || source=/dev/null
        install -D -m 0600 "${source:-$file}" /var/lib/etcd-package$file
        source=
    done
    [ -e /etc/systemd/system/etcd.service ] || touch /var/lib/etcd-package/had-no-own-unit
fi
# The files that were kept from an earlier package belong to none now, so rpm may overwrite them too.
kept=/var/lib/etcd-package.kept
rm -rf $kept/overwritable
grep -s '^/etc/' $kept/settings | grep -v '^/etc/systemd/' | grep -vxE '/etc/(default/etcd|sysconfig/etcd|etcd/etcd.conf)' | while read -r file; do
    [ ! -e "$file" ] || { install -d -m 0700 $kept/overwritable && cp -a --parents "$file" $kept/overwritable; }
done

%post
# The removal of 0.3.0 or of another etcd package has renamed the settings, without which the member may not find its data.
if [ $1 -eq 1 ] && [ ! -e /var/lib/etcd-package.kept/existing ]; then
    file=%{_sysconfdir}/etcd/config/etcd.conf
    if [ -e $file.rpmsave ] && [ ! -e $file ]; then
        mv -v $file.rpmsave $file
    elif [ ! -e %{_sharedstatedir}/etcd/member/state.redb ]; then
        [ -e /etc/etcd/etcd.conf ] || [ ! -e /etc/etcd/etcd.conf.rpmsave ] || touch /var/lib/etcd-package/fedora /var/lib/etcd-package/unfinished
        for file in /etc/default/etcd /etc/sysconfig/etcd /etc/etcd/etcd.conf; do
            [ -e $file ] || [ ! -e $file.rpmsave ] || mv -v $file.rpmsave $file
        done
    fi
    # An installer's own unit stays enabled.
    presets=$(for unit in etcd.service etcd.socket etcd-backup.timer etcd-gateway.service etcd-grpc-proxy.service etcd-pki.service; do
        systemctl is-enabled --quiet $unit || echo $unit
    done)
    %systemd_post $presets
    [ -e %{_sharedstatedir}/etcd ] || install -d -m 0700 -o etcd -g etcd %{_sharedstatedir}/etcd
    [ -e %{_localstatedir}/log/etcd ] || install -d -m 0750 -o etcd -g etcd %{_localstatedir}/log/etcd
fi
%shared postinst
%journal_catalog_update
# The scriptlets of the previous package would restart the member before any check. The file also tells %%posttrans that this is
# an upgrade, which its argument does not in older versions of rpm.
if [ $1 -gt 1 ] && [ -d /run/systemd/system ]; then
    printf '[Unit]\nRefuseManualStop=yes\n' | install -D -m 0644 /dev/stdin %{upgrade_drop_in}
    systemctl daemon-reload || :
fi

%preun
stop() { %{etcd_package} owned "$@" | xargs -r -d '\n' systemctl stop || :; }
# The server of the package that replaces this one, unless that is a later release, in which both paths are one file.
next=$([ $1 -eq 0 ] || { rpm --query --list etcd 2>/dev/null; echo %{_bindir}/etcd; } | grep -v '^/etc/' | grep '^/.*/etcd$' | while read -r file; do
    [ ! -f "$file" ] || [ ! -x "$file" ] || [ "$file" -ef %{_libexecdir}/etcd/etcd ] ||
        { [ "$file" != %{_bindir}/etcd ] && ! "$file" --version 2>/dev/null </dev/null | grep -q '^etcd Version'; } || echo "$file"
done | head -n 1)
# After an interrupted upgrade, it would keep a removal or a rollback from stopping the member.
[ $1 -ge 1 ] && [ -z "$next" ] || ! rm %{upgrade_drop_in} 2>/dev/null || systemctl daemon-reload || :
# Upstream etcd or an earlier release has been unpacked. A later release has its own %%posttrans.
if [ -n "$next" ]; then
    (cd /var/lib/etcd-package.kept/overwritable 2>/dev/null && find . ! -type d -exec cp -a --remove-destination {} /{} ';') || :
    mkdir -p /var/lib/etcd-package.kept
    echo "$next" >/var/lib/etcd-package.kept/server
    version=$("$next" --version | sed -n 's/^etcd Version: //p; s/^Release: .*(Rust)$/+rs/p' | tr -d '\n')
    state=$(systemctl is-active etcd.service 2>/dev/null || :)
    %{etcd_package} rollback --unpacked "$version" || {
        echo "etcd: the data is unchanged, but the member may not survive a restart. First install %{name}-%{version} again with" \
            "rpm -U --force, and run systemctl start etcd. Then correct that, and repeat the rollback" >&2
        exit 1
    }
    case $version in *+rs) ;; *)
        stop etcd-backup.timer etcd-backup.service etcd-gateway.service etcd-grpc-proxy.service etcd-pki.service
        case $state in active | activating | reloading) touch /run/etcd.rolled-back ;; esac
        ;;
    esac
    rm -rf /var/lib/etcd-package /var/lib/etcd-package.kept/server
fi
rm -rf /var/lib/etcd-package.kept/overwritable
# rpm deletes these if they are links or empty, but the next package or another etcd needs them.
for path in %{directories}; do
    if [ -L $path ]; then
        cp -aT $path $path.rpmkeep || exit 1
    elif grep -qsx $path /var/lib/etcd-package.kept/existing; then
        touch $path/.rpmkeep || :
    fi
done
# The next version may lack these units, and a timer fails if its unit vanishes. Otherwise its %%posttrans starts the timer again.
[ ! -d /run/systemd/system ] || systemctl stop etcd-archive-verify.timer etcd-archive-verify.service || :
[ ! -d /run/systemd/system ] || systemctl reset-failed etcd-archive-verify.service 2>/dev/null || :
if [ $1 -eq 0 ]; then
    stop etcd.socket etcd.service 'etcd@*.service' etcd-backup.timer etcd-backup-boot.service etcd-backup-now.service \
        etcd-backup.service etcd-gateway.service etcd-grpc-proxy.service etcd-pki.service
    %{etcd_package} remove --rpm || echo "etcd: another etcd package may not find this one's data" >&2
    for name in config/etcd.conf backup.conf gateway.conf grpc-proxy.conf; do
        ! cmp -s "%{_datadir}/etcd/${name##*/}" /etc/etcd/$name || rm /etc/etcd/$name
    done
fi

%postun
%shared postrm
for path in %{directories}; do
    [ -e $path ] || [ ! -L $path.rpmkeep ] || mv -T $path.rpmkeep $path
    rm -f $path.rpmkeep $path/.rpmkeep
done
[ $1 -ge 1 ] || { put_back && forget_units; }
if [ -e /run/etcd.rolled-back ]; then
    rm /run/etcd.rolled-back
    systemctl daemon-reload && systemctl start etcd.service || exit 1
    exit 0
fi
# An earlier release cannot tell which of these are the package's.
proxies='etcd-gateway.service etcd-grpc-proxy.service'
proxies=$(%{etcd_package} owned $proxies 2>/dev/null || echo $proxies)
%systemd_postun_with_restart $proxies etcd-pki.service
# The installed release does not know encryption, and neither does its member, which would serve its archiver.
if [ $1 -ge 1 ] && systemctl show -P Environment etcd-backup.service 2>/dev/null |
    grep -Eqs '^[^#;]*ETCD_BACKUP_IDENTITY_FILE[[:blank:]]*=.*/' - %{_sysconfdir}/etcd/backup.conf &&
    %{_bindir}/etcdutl version >/dev/null 2>&1 && ! %{_bindir}/etcdutl backup verify --identity=none --help >/dev/null 2>&1; then
    ! systemctl disable --now etcd-backup.timer etcd-backup.service ||
        echo "etcd: this release cannot encrypt, so backups are disabled. After an upgrade, run: systemctl enable --now etcd-backup.timer" >&2
fi
if [ $1 -eq 0 ]; then
    for directory in %{_sysconfdir}/etcd/pki/cluster*; do
        [ ! -d "$directory" ] || echo "etcd: the cluster's CA keys in $directory were kept: delete them unless you need them"
    done
fi

# Not in %%postun, which is that of the package being replaced, and whose macro would wait for the store.
%posttrans
# Again, because the removal of the previous package has taken the tmpfiles.d rules and the presets away.
%shared postinst
restart=
[ ! -e %{upgrade_drop_in} ] || restart=--restart
rm -f %{upgrade_drop_in}
[ ! -d /run/systemd/system ] || systemctl daemon-reload || :
# Earlier packages have marked the member for an unconditional restart, or have restarted it.
[ ! -d /run/systemd/system ] || systemctl set-property etcd.service Markers=-needs-restart 2>/dev/null || :
%{etcd_package} install $restart || {
    echo "etcd: correct that, and reinstall this package" >&2
    exit 1
}
[ -z "$(%{etcd_package} owned etcd-backup.service)" ] || %{_libexecdir}/etcd/etcd-backup-setup restart || :

%files
%{_bindir}/etcd
%{_bindir}/etcdctl
%{_bindir}/etcdutl
%dir %{_libexecdir}/etcd
%{_libexecdir}/etcd/etcd
%{_libexecdir}/etcd/etcd-backup
%{_libexecdir}/etcd/etcd-backup-setup
%{_libexecdir}/etcd/etcd-presets
%{_libexecdir}/etcd/etcdutl
%{_unitdir}/etcd*
%exclude %{_unitdir}/etcd-archiver*
%{_sysusersdir}/etcd.conf
%{_journalcatalogdir}/etcd.catalog
%dir %{_sysconfdir}/needrestart
%dir %{_sysconfdir}/needrestart/conf.d
%config(noreplace) %{_sysconfdir}/needrestart/conf.d/etcd.conf
# The scriptlets create these, because rpm would change the owners of existing ones.
%ghost %dir %attr(0755, root, root) %{_sysconfdir}/etcd
%ghost %dir %attr(0755, root, root) %{_sysconfdir}/etcd/config
%ghost %config(noreplace) %attr(0640, root, etcd) %{_sysconfdir}/etcd/config/etcd.conf
# Settings of other etcd packages, which etcd.service reads as well. An upgrade would otherwise take them away.
%ghost %attr(0644, root, root) %config(noreplace) %{_sysconfdir}/etcd/etcd.conf
%ghost %attr(0644, root, root) %config(noreplace) %{_sysconfdir}/default/etcd
%ghost %attr(0644, root, root) %config(noreplace) %{_sysconfdir}/sysconfig/etcd
%ghost %config(noreplace) %attr(0600, root, root) %{_sysconfdir}/etcd/backup.conf
%ghost %config(noreplace) %attr(0640, root, etcd) %{_sysconfdir}/etcd/gateway.conf
%ghost %config(noreplace) %attr(0640, root, etcd) %{_sysconfdir}/etcd/grpc-proxy.conf
%ghost %dir %attr(0750, root, etcd) %{_sysconfdir}/etcd/pki
%ghost %dir %attr(0700, etcd, etcd) %{_sharedstatedir}/etcd
%ghost %dir %attr(0750, etcd, etcd) %{_localstatedir}/log/etcd
%{_datadir}/bash-completion/completions/etcd*
%{_datadir}/zsh/site-functions/_etcd*
%{_datadir}/fish/vendor_completions.d/etcd*.fish
%{_datadir}/etcd
%license LICENSE THIRD-PARTY-NOTICES
%doc %{_docdir}/etcd-server
%{_mandir}/man1/etcd*.1.gz
%{_mandir}/man5/etcd.conf.5.gz
%{_mandir}/man8/etcd*.8.gz

%files tools
%{_libexecdir}/etcd-tools
%{_unitdir}/etcd-archiver*
%doc %{_docdir}/etcd-tools
%license LICENSE THIRD-PARTY-NOTICES

%changelog
* %(LC_ALL=C date -u -d "@$(packaging/identity epoch)" '+%%a %%b %%d %%Y') %{packager} - %{version}-%{release}
- See CHANGELOG.md in the sources.
