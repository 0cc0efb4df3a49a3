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
# The scriptlets' own program. Another release overwrites its other links before they run.
%define own_program %{_libexecdir}/etcd/%{version}
# Enters the host's namespaces: rpm 4.20 hides the network, /tmp and /home from scriptlets.
%global can_enter [ /proc/1/root -ef / ] && nsenter -t 1 -m -n true 2>/dev/null
%define scriptlet $(%{can_enter} && echo nsenter -t 1 -m -n) %{own_program} package rpm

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

%{!?etcd_binaries:BuildRequires: cargo >= 1.100, gcc}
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
ln %{buildroot}%{_bindir}/etcd %{buildroot}%{own_program}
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
installed_version=$(rpm --query etcd 2>/dev/null || :)
packaged_files() { rpm --query --list etcd; }
%shared preinst
# The expansion of %%sysusers_create_package.
systemd-sysusers --replace=%{_sysusersdir}/etcd.conf - <<'SYSUSERS' || :
u etcd - "etcd key-value store" /var/lib/etcd /usr/sbin/nologin
SYSUSERS

%triggerprein -p <lua> -- etcd
if not posix.access("%{own_program}", "x") then return end
local _, _, status = os.execute("PATH=/usr/bin %{own_program} package rpm triggerprein $PPID")
-- A refusal. rpm ignores a trigger that fails, but skips a package whose %%pre it cannot write to
-- a temporary file. The status is 70 plus the number of scriptlets up to that one (ADR 55).
if status == 71 or status == 72 then
    etcd_tmppath, etcd_failures = rpm.expand("%%{_tmppath}"), status - 70
    rpm.define("_tmppath %%{lua: etcd_failures = etcd_failures - 1; " ..
        "print(etcd_failures < 0 and etcd_tmppath or '/dev/null')}")
end

%post
%journal_catalog_update
%{scriptlet} post $1

%preun
%{scriptlet} preun $1

%postun
%shared postrm
# Directories that %%preun has protected from rpm.
for path in /etc/etcd /etc/etcd/config /etc/etcd/pki /var/lib/etcd /var/log/etcd; do
    if [ ! -e $path ] && [ -L $path.rpmkeep ]; then mv -T $path.rpmkeep $path; fi
    rm -f $path.rpmkeep $path/.rpmkeep
done
if [ $1 -eq 0 ]; then
    put_back && forget_units etcd
elif [ -e /run/etcd.rolled-back ]; then
    rm /run/etcd.rolled-back
    systemctl daemon-reload && systemctl start etcd.service
elif [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
fi

%posttrans
%{scriptlet} posttrans

%files
%{_bindir}/etcd
%{_bindir}/etcdctl
%{_bindir}/etcdutl
%dir %{_libexecdir}/etcd
%{own_program}
%{_libexecdir}/etcd/etcd
%{_libexecdir}/etcd/etcd-backup
%{_libexecdir}/etcd/etcd-backup-setup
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
