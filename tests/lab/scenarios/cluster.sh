# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# docs/clusters.md and docs/certificates.md. No file is edited or copied between members.

# Bootstrap, CA rotation, a dead host, a host that leaves, and the loss of quorum.
scenario_life_cycle() {
    boot_all
    [[ $(run m1 etcd cluster init --address "$network.12" 2>&1) == *"does not lead to this host"* ]] || fail "init accepts m2's address"
    follow m1 "cluster init"
    assert_sample "cluster init"
    local token old_ca new_ca
    token=$(with_token)
    follow m1 "cluster use"
    start_load "$as_web"
    together "cluster join" "$token" 2 3
    assert_voters "m1 m2 m3"
    assert_no_warnings 1 2 3
    assert_prints m3 'auto-compaction-retention = "8h' etcd config show --unit
    follow m1 "cluster use"
    stop_load
    assert_eq "$(sh_in m1 "$as_web; etcdctl put /other x 2>&1 | tail -n 1")" "Error: etcdserver: permission denied" \
        "a write outside the prefix"
    sh_in m1 "cd /etc/etcd/clients/web; echo | openssl s_client -connect $network.12:2380 -cert client.crt -key client.key -ign_eof 2>&1 |
        grep -q 'alert unknown ca'" 60 || fail "the peer port does not reject an application"
    run m2 test -s /etc/etcd/pki/cluster/private/state.json
    ! run m2 runuser -u etcd -- cat /etc/etcd/pki/cluster/private/state.json &>/dev/null || fail "the server can read the CA keys"

    old_ca=$(run m3 cat /etc/etcd/pki/cluster/peer-ca.crt)
    start_load "$as_web"
    follow m2 "rotate ca"
    assert_sample "rotate ca"
    stop_load 0
    follow m1 "cluster use"
    start_load "$as_web"
    follow m3 "rotate ca finish"
    assert_sample "rotate ca finish"
    stop_load 0
    new_ca=$(run m3 cat /etc/etcd/pki/cluster/peer-ca.crt)
    [[ $new_ca != *"$old_ca"* ]] || fail "the old peer CA is still trusted"

    start_load "$as_web"
    power_off m2
    new_machine 4
    follow m3 "cluster invite"
    follow m4 "cluster replace" "$(with_token)"
    assert_sample "cluster replace"
    assert_voters "m1 m3 m4"
    run m4 test -e /var/lib/etcd-units/etcd/data.json
    follow m4 "cluster leave"
    assert_voters "m1 m3"
    run m4 test ! -e /var/lib/etcd-units/etcd/data.json
    follow m1 "cluster invite"
    follow m4 "cluster join" "$(with_token)"
    assert_sample "cluster join"
    assert_voters "m1 m3 m4"

    power_off m3
    power_off m4
    follow m1 "cluster recover"
    assert_sample "cluster recover"
    token=$(with_token)
    new_machine 2
    new_machine 3
    together "cluster join" "$token" 2 3
    stop_load
    run m1 systemctl restart etcd
    assert_voters "m1 m2 m3"
    assert_no_warnings 1 2 3
    assert_eq "$(run m1 journalctl -q | count -e 'PRIVATE KEY' -e etcd1-)" 0 "secrets in the journal"
}

# With an archive, metrics and compaction, followed by a point-in-time recovery.
scenario_production() {
    boot_all
    start_store
    local store="export AWS_ACCESS_KEY_ID=KEY-ID AWS_SECRET_ACCESS_KEY=SECRET-KEY AWS_REGION=r AWS_ALLOW_HTTP=true" at command number
    store+=" AWS_ENDPOINT_URL=http://$network.1:9000"
    follow m1 "cluster init with options" "1i $store"$'\n'"s/age1.../$(recovery_key recovery.key)/"
    together "cluster join" "$(with_token)" 2 3
    assert_archive_is s3://bucket/etcd 1 2 3
    assert_agree 1 2 3
    follow m1 "cluster use"
    sh_in m1 "exec 3<>/dev/tcp/$network.13/2381; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3
        grep -q 'application_certificate.*web' <&3" 60 || fail "m3 does not export the application's certificate"
    [[ $(run m3 etcd config show --unit) == *'auto-compaction-retention = "8h'* ]] || fail "m3 has no retention"
    start_load "$as_web"
    until_in m1 '[ "$(wc -l </var/tmp/acknowledged)" -gt 10 ]' || fail "load: $(run m1 tail -n 2 /var/tmp/errors)"
    stop_load 0
    at=$(make_mistake)
    follow m1 "cluster restore check" "$at"
    together "cluster restore prepare" "" 2 3
    follow m1 "cluster restore command" "$at"
    command=$(sed -n 's/^    \(etcd cluster .*\)/\1/p' "$work/guide.log")
    [[ -n $command ]] || fail "no command for the other hosts: $(cat "$work/guide.log")"
    for number in 2 3; do quietly m$number "$command"; done
    all_active
    assert_value a 1
    assert_nothing_lost
    assert_voters "m1 m2 m3"
    assert_no_warnings 1 2 3
    assert_archive_is s3://bucket/etcd 1 2 3
    # grep exits with 1 if nothing matches, and with 2 after an error.
    local status=0
    grep -rl 'PRIVATE KEY' "$work/store/bucket" || status=$?
    assert_eq $status 1 "status of the search for archived keys"
}

# Migrates a cluster from plaintext to TLS. The second and third members run each step at the same time.
scenario_secure() {
    boot_all
    local number
    for number in 1 2 3; do
        guide "cluster settings" | sed "/_FILE=\|_AUTH=/d; s/https/http/g; s/^ETCD_NAME=.*/ETCD_NAME=m$number/; s/n\([123]\)=/m\1=/g
            /^ETCD.*_ADVERTISE_/s/$network\.11/$network.1$number/" |
            sh_in m$number 'systemctl stop etcd; rm -r /var/lib/etcd/member
                cat >>/etc/etcd/config/etcd.conf; systemctl start --no-block etcd'
    done
    all_active
    start_load "export ETCDCTL_ENDPOINTS=${all_endpoints//https/http}"
    follow m1 "cluster secure"
    together "cluster secure with token" "$(with_token)" 2 3
    together "cluster secure" "" 1 2 3
    stop_load 0
    assert_eq "$(run m1 etcdctl member list | cut -d, -f4 | count https://)" 3 "https peer URLs"
    follow m1 "cluster use"
    start_load "$as_web"
    together "cluster close plaintext" "" 1 2 3
    follow m2 "cluster init"
    stop_load 0
    ! run m1 etcdctl --endpoints=http://127.0.0.1:2379 --command-timeout=1s get a &>/dev/null || fail "plaintext is served"
    assert_voters "m1 m2 m3"
    assert_no_warnings 1 2 3
}

# The machines share the host's clock, so the cluster is created two years in the past.
scenario_two_years_off() {
    local number past='set -a; . /etc/past; set +a' valid='openssl x509 -checkend 0 -in /etc/etcd/pki/cluster/peer.crt'
    halt m1
    for number in 1 2 3; do
        add_disk m$number
        new_machine $number
        install_from_debian m$number libfaketime
        sh_in m$number 'cd /etc/systemd/system; install -d etcd{,-pki,-settings@}.service.d
            printf "%s\n" "LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1)" FAKETIME=-730d DONT_FAKE_MONOTONIC=1 \
                FAKETIME_DISABLE_SHM=1 >/etc/past
            printf "[Service]\nEnvironmentFile=-/etc/past\n" | tee etcd{,-pki,-settings@}.service.d/past.conf >/dev/null; systemctl daemon-reload'
    done
    follow m1 "cluster init" "1i $past"
    together "cluster join" "$(with_token); 1i $past" 2 3
    quietly m1 "$past; etcdctl put a 1"
    [[ $(sh_in m2 "$valid") == "Certificate will expire" ]] || fail "the certificate has not expired"
    for number in 1 2 3; do sh_in m$number 'rm /etc/past; systemctl stop etcd-pki'; done
    halt m1 m2 m3
    sleep 1
    # The first one renews alone, and waits for a quorum.
    for number in 1 2 3; do
        boot m$number $number starting
        until_in m$number "$valid" || fail "m$number has not renewed its certificate"
    done
    all_active
    assert_value a 1
    assert_voters "m1 m2 m3"
}

# Upstream's etcdctl and Chromium; Patroni and kube-apiserver have scenarios of their own.
scenario_credentials() {
    install_packages
    follow m1 "cluster init"
    follow m1 "cert issue"
    assert_sample "cert issue"
    follow m1 "browser credentials"
    local upstream
    upstream=$(debian_packages etcd-server etcd-client)
    dpkg-deb --fsys-tarfile "$upstream"/etcd-client_*.deb | run m1 tar -x -C /tmp ./usr/bin/etcdctl
    assert_eq "$(sh_in m1 "$as_web; /tmp/usr/bin/etcdctl put /web/a 1")" OK "put with upstream's etcdctl"

    install_from_debian m1 chromium libnss3-tools
    quietly m1 'cd /etc/etcd/clients/alice; mkdir -p ~/.pki/nssdb /etc/chromium/policies/managed; db=sql:$HOME/.pki/nssdb
        certutil -d $db -N --empty-password; certutil -d $db -A -n etcd -t C,, -i browser-ca.crt; pk12util -d $db -i client.p12 -w password'
    printf '{"AutoSelectCertificateForUrls": ["{\\"pattern\\": \\"%s\\", \\"filter\\": {}}"]}\n' "https://$network.11:2379" |
        sh_in m1 'cat >/etc/chromium/policies/managed/etcd.json'
    # Only the page matters, not how Chromium exits.
    sh_in m1 "chromium --headless --no-sandbox --disable-gpu --timeout=15000 --virtual-time-budget=5000 \
        --dump-dom https://$network.11:2379/console/ >/tmp/page" 90 &>"$work/output" || :
    run m1 grep -q alice /tmp/page || fail "Chromium: $(tail -n 3 "$work/output") $(run m1 head -c 300 /tmp/page)"

    follow m1 "cert revoke"
    assert_sample "cert revoke"
    ! sh_in m1 "$as_web; /tmp/usr/bin/etcdctl --command-timeout=2s get /web/a" &>/dev/null || fail "a revoked certificate is served"
}
