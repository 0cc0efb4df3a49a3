# Fedora's layout around an existing program; see upstream.sh.
%global __os_install_post %{nil}
%global _build_id_links none
%global _binary_payload w0.gzdio

Name: etcd
Version: %{program_version}
Release: 1
Summary: The package of a distribution
License: none
AutoReqProv: no

%description

%install
install -D %{program} %{buildroot}/usr/bin/etcd
install -d %{buildroot}/etc/etcd %{buildroot}/var/lib/etcd %{buildroot}/usr/lib/systemd/system
cat >%{buildroot}/etc/etcd/etcd.conf <<'END'
ETCD_NAME=default
ETCD_DATA_DIR="/var/lib/etcd/default.etcd"
ETCD_LISTEN_CLIENT_URLS="http://localhost:2379"
ETCD_ADVERTISE_CLIENT_URLS="http://localhost:2379"
END
cat >%{buildroot}/usr/lib/systemd/system/etcd.service <<'END'
[Unit]
Description=Etcd Server
After=network.target

[Service]
Type=notify
WorkingDirectory=/var/lib/etcd/
EnvironmentFile=-/etc/etcd/etcd.conf
User=etcd
ExecStart=/bin/bash -c "GOMAXPROCS=$(nproc) /usr/bin/etcd"
Restart=on-failure
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target
END

%pre
getent passwd etcd >/dev/null || useradd -r -U -d /var/lib/etcd -s /sbin/nologin etcd

%preun
[ $1 -ne 0 ] || systemctl --no-reload disable --now etcd.service || :

%postun
systemctl daemon-reload || :
[ $1 -eq 0 ] || systemctl try-restart etcd.service || :

# On Fedora, a file trigger of systemd does this.
%posttrans
systemctl daemon-reload || :

%files
/usr/bin/etcd
/usr/lib/systemd/system/etcd.service
%dir /etc/etcd
%config(noreplace) /etc/etcd/etcd.conf
%dir %attr(-, etcd, etcd) /var/lib/etcd
