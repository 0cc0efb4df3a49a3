# shellcheck shell=bash disable=SC2034,SC2154

# A cluster's life: creation, CA rotation, a dead host, a host that leaves, and the loss of quorum.
scenario_life_cycle() {
    boot_all || return 1
    [[ $(run m1 etcd cluster init --address "$network.12" 2>&1) == *"does not lead to this host"* ]] || { wrong "init with m2's address"; return 1; }
    follow m1 "cluster init" || return 1
    local token old
    token=$(with_token)
    follow m1 "cluster use" && start_load "$as_web" && together "cluster join" "$token" 2 3 && voters "m1 m2 m3" && no_warnings 1 2 3 || return 1
    follow m1 "cluster use" && stop_load || return 1
    is "$(sh_in m1 "$as_web; etcdctl put /other x 2>&1 | tail -n 1")" "Error: etcdserver: permission denied" "a write outside the prefix" || return 1
    sh_in m1 "cd /etc/etcd/clients/web; echo | openssl s_client -connect $network.12:2380 -cert client.crt -key client.key -ign_eof 2>&1 |
        grep -q 'alert unknown ca'" || { wrong "the peer port does not refuse an application"; return 1; }
    run m2 runuser -u etcd -- cat /etc/etcd/pki/cluster/private/state.json &>/dev/null && { wrong "the server can read the CA keys"; return 1; }

    old=$(run m3 cat /etc/etcd/pki/cluster/peer-ca.crt)
    start_load "$as_web" && follow m2 "rotate ca" && stop_load 0 || return 1
    follow m1 "cluster use" && start_load "$as_web" && follow m3 "rotate ca finish" && stop_load 0 || return 1
    [[ $(run m3 cat /etc/etcd/pki/cluster/peer-ca.crt) != *"$old"* ]] || { wrong "the old peer CA is still trusted"; return 1; }

    start_load "$as_web" && power_off 2 && new_machine 4 || return 1
    follow m3 "cluster invite" && follow m4 "cluster replace" "$(with_token)" && voters "m1 m3 m4" || return 1
    follow m4 "cluster leave" && voters "m1 m3" || return 1
    follow m1 "cluster invite" && follow m4 "cluster join" "$(with_token)" && voters "m1 m3 m4" || return 1

    power_off 3 && power_off 4 && follow m1 "cluster recover" || return 1
    token=$(with_token)
    new_machine 2 && new_machine 3 && together "cluster join" "$token" 2 3 && stop_load || return 1
    run m1 systemctl restart etcd && voters "m1 m2 m3" && no_warnings 1 2 3 || return 1
    is "$(sh_in m1 "journalctl -q | grep -c -e 'PRIVATE KEY' -e etcd1-")" 0 "secrets in the journal"
}

# With an archive, metrics and compaction, followed by a point-in-time recovery.
scenario_production() {
    boot_all && start_store || return 1
    local store="export AWS_ACCESS_KEY_ID=KEY-ID AWS_SECRET_ACCESS_KEY=SECRET-KEY AWS_REGION=r AWS_ALLOW_HTTP=true" at command number
    store+=" AWS_ENDPOINT_URL=http://$network.1:9000"
    follow m1 "cluster init with options" "1i $store" && together "cluster join" "$(with_token)" 2 3 && follow m1 "cluster use" || return 1
    sh_in m1 "exec 3<>/dev/tcp/$network.13/2381; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; grep -q 'application_certificate.*web' <&3" ||
        { wrong "m3 does not export the application's certificate"; return 1; }
    run m3 etcd config show --unit | grep -q 'auto-compaction-retention = "8h' || { wrong "m3 has no retention"; return 1; }
    start_load "$as_web" && sleep 2 && stop_load 0 && at=$(mistake) || return 1
    together "cluster restore prepare" "s|^etcd|$store; etcd|; s|--prepare|& --from s3://bucket/etcd|" 2 3 || return 1
    follow m1 "cluster restore command" "$at" || return 1
    command=$(printed_command)
    for number in 2 3; do
        sh_in m$number "$store; $command" >"$work/restore.log" 2>&1 || { wrong "$command: $(tail -n 3 "$work/restore.log")"; return 1; }
    done
    all_active && holds a 1 && nothing_lost && voters "m1 m2 m3" && no_warnings 1 2 3 || return 1
    until_in m1 'systemctl is-active -q etcd-backup' || { wrong "the archiver: $(backup_log)"; return 1; }
    is "$(grep -rl 'PRIVATE KEY' "$work/store/bucket" | wc -l)" 0 "archived files with a key"
}

# The second and third members run each step at the same time.
scenario_secure() {
    boot_all || return 1
    local number token
    for number in 1 2 3; do
        guide "cluster settings" | sed "/_FILE=\|_AUTH=/d; s/https/http/g; s/^ETCD_NAME=.*/ETCD_NAME=m$number/; s/n\([123]\)=/m\1=/g
            /^ETCD.*_ADVERTISE_/s/$network\.11/$network.1$number/" |
            sh_in m$number 'systemctl stop etcd; rm -r /var/lib/etcd/member; cat >>/etc/etcd/config/etcd.conf; systemctl start --no-block etcd'
    done
    all_active && start_load "export ETCDCTL_ENDPOINTS=http://$network.11:2379,http://$network.12:2379,http://$network.13:2379" || return 1
    follow m1 "cluster secure" && token=$(with_token) && together "cluster secure with token" "$token" 2 3 || return 1
    together "cluster secure" "" 1 2 3 && stop_load 0 || return 1
    is "$(sh_in m1 "etcdctl member list | cut -d, -f4 | grep -c https://")" 3 "https peer URLs" || return 1
    follow m1 "cluster use" && start_load "$as_web" && together "cluster close plaintext" "" 1 2 3 && follow m2 "cluster init" && stop_load 0 || return 1
    run m1 etcdctl --endpoints=http://127.0.0.1:2379 --command-timeout=1s get a &>/dev/null && { wrong "plaintext is served"; return 1; }
    voters "m1 m2 m3" && no_warnings 1 2 3
}

# The machines share the host's clock, so the cluster is created two years in the past.
scenario_two_years_off() {
    local number
    halt m1
    for number in 1 2 3; do
        cp -a "$(root_of "$release")" "$work/m$number.disk" && new_machine $number && install_debians m$number libfaketime || return 1
        sh_in m$number 'install -d /etc/systemd/system/etcd{,-pki}.service.d
            printf "%s\n" "LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1)" FAKETIME=-730d DONT_FAKE_MONOTONIC=1 FAKETIME_DISABLE_SHM=1 >/etc/past
            printf "[Service]\nEnvironmentFile=-/etc/past\n" | tee /etc/systemd/system/etcd{,-pki}.service.d/past.conf >/dev/null; systemctl daemon-reload'
    done
    local past='set -a; . /etc/past; set +a'
    follow m1 "cluster init" "1i $past" && together "cluster join" "$(with_token); 1i $past" 2 3 || return 1
    sh_in m1 "$past; etcdctl put a 1" >/dev/null || { wrong "put"; return 1; }
    run m2 openssl x509 -checkend 0 -in /etc/etcd/pki/cluster/peer.crt >/dev/null && { wrong "the certificate has not expired"; return 1; }
    for number in 1 2 3; do run m$number rm /etc/past && run m$number systemctl stop etcd-pki; done
    for number in 1 2 3; do halt m$number; done
    sleep 1
    # The first one renews alone, and waits for a quorum.
    for number in 1 2 3; do
        boot m$number "$release" $number starting || return 1
        until_in m$number 'openssl x509 -checkend 0 -in /etc/etcd/pki/cluster/peer.crt' || { wrong "m$number has not renewed"; return 1; }
    done
    all_active && holds a 1 && voters "m1 m2 m3"
}

# Upstream's etcdctl and Chromium; Patroni and kube-apiserver have scenarios of their own.
scenario_credentials() {
    install_ours && follow m1 "cluster init" && follow m1 "cluster use" && follow m1 "browser credentials" || return 1
    local upstream
    upstream=$(debian_packages etcd-server etcd-client) || { wrong "Debian's etcd could not be fetched"; return 1; }
    dpkg-deb --fsys-tarfile "$upstream"/etcd-client_*.deb | run m1 tar -x -C /tmp ./usr/bin/etcdctl
    is "$(sh_in m1 "$as_web; /tmp/usr/bin/etcdctl put /web/a 1")" OK "put with upstream's etcdctl" || return 1
    install_debians m1 chromium libnss3-tools || return 1
    sh_in m1 "set -e; cd /etc/etcd/clients/alice; mkdir -p ~/.pki/nssdb /etc/chromium/policies/managed; certutil -d sql:\$HOME/.pki/nssdb -N --empty-password
        certutil -d sql:\$HOME/.pki/nssdb -A -n etcd -t C,, -i browser-ca.crt; pk12util -d sql:\$HOME/.pki/nssdb -i client.p12 -w password
        echo '{\"AutoSelectCertificateForUrls\": [\"{\\\"pattern\\\": \\\"https://$network.11:2379\\\", \\\"filter\\\": {}}\"]}' >/etc/chromium/policies/managed/etcd.json
        timeout 90 chromium --headless --no-sandbox --disable-gpu --timeout=15000 --virtual-time-budget=5000 --dump-dom https://$network.11:2379/console/" \
        >"$work/page" 2>"$work/chromium.log"
    grep -q 'alice' "$work/page" || { wrong "Chromium: $(tail -n 3 "$work/chromium.log") $(head -c 300 "$work/page")"; return 1; }
    run m1 etcd cert revoke web &>/dev/null || { wrong "revoke"; return 1; }
    ! sh_in m1 "$as_web; /tmp/usr/bin/etcdctl --command-timeout=2s get /web/a" &>/dev/null || wrong "a revoked certificate is served"
}
