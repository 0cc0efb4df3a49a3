# shellcheck shell=bash disable=SC2154 # The lab's files share their variables.
# docs/tls.md, and the reload of certificates.

# Replaces the CA and the server's certificate.
rotate_certificates() {
    quietly m1 'cd /etc/etcd/pki; sleep 1; key="-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        openssl req -x509 $key -days 3650 -subj "/CN=etcd CA 2" -keyout ca2.key -out ca2.crt
        cat ca.crt ca2.crt >both.new; mv both.new both.crt; cat ca.crt ca2.crt >ca.new; mv ca.new ca.crt; sleep 3
        openssl req $key -subj /CN=$(hostname) -addext "subjectAltName=DNS:localhost,IP:127.0.0.1" -keyout s.key -out s.csr
        openssl x509 -req -in s.csr -CA ca2.crt -CAkey ca2.key -CAcreateserial -days 10 -copy_extensions copy -out s.crt
        chgrp etcd s.key; chmod 640 s.key; mv s.key server.key; mv s.crt server.crt; systemctl reload etcd; sleep 3'
}

# assert_renews_and_rotates CLIENT: the member serves a renewed certificate, and then one of a new CA.
assert_renews_and_rotates() {
    local served='openssl s_client -connect 127.0.0.1:2379 2>/dev/null </dev/null | openssl x509' directory
    for directory in pki pki-new; do
        [[ $directory == pki ]] || quietly m1 "cd /tmp; $(guide "tls rotation"); cp both.crt /etc/etcd/pki/ca.crt; systemctl reload etcd"
        quietly m1 "cd /tmp/$directory; . ./functions.sh; member n1 $network.11; certificate ca client root
            install -D -t /etc/etcd/pki/new n1/server.* client.*"
        follow m1 "tls renewal"
        assert_eq "$(sh_in m1 "$served")" "$(run m1 cat /tmp/$directory/n1/server.crt)" "the certificate from $directory"
        quietly m1 "$1 put renewed 1"
    done
    quietly m1 "cp /tmp/pki-new/ca.crt /etc/etcd/pki/; systemctl reload etcd; $1 put rotated 1"
}

scenario_tls() {
    install_and_start
    quietly m1 "cd /tmp; $(guide "cluster tls recipe"); cp n1/* client.* /etc/etcd/pki/; systemd-tmpfiles --create /usr/share/etcd/tmpfiles.conf"
    quietly m1 "$(guide "tls recipe")"
    local pki=/etc/etcd/pki pid load errors issuer
    local anonymous="etcdctl --endpoints=https://127.0.0.1:2379 --cacert=$pki/ca.crt"
    local client="$anonymous --cert=$pki/client.crt --key=$pki/client.key"
    # Each boot sets the modes of keys. The server must not be able to read those of a CA.
    assert_eq "$(sh_in m1 'cd /etc/etcd/pki; touch ca.key my-ca.key; chgrp etcd ca.key; chmod 0640 ca.key; chmod 0600 my-ca.key server.key
        systemd-tmpfiles --create etcd.conf; stat -c %n:%G:%a *.key | xargs; rm ca.key my-ca.key')" \
        "ca.key:root:600 client.key:etcd:640 my-ca.key:root:600 peer.key:etcd:640 server.key:etcd:640" "keys"
    quietly m1 "$client put a 1"
    ! sh_in m1 "$anonymous --command-timeout=2s get a" &>/dev/null || fail "a client without certificate was served"
    [[ $(sh_in m1 "$client doctor -w json" 2>&1 || :) != *peer-port* ]] || fail "the recipe leaves the peer port open"

    assert_renews_and_rotates "$client"

    # Each request of this load uses a new connection.
    run m1 cp $pki/ca.crt $pki/both.crt
    client=${client/ca.crt/both.crt}
    pid=$(property MainPID)
    sh_in m1 "n=0; while [ ! -e /tmp/stop ]; do $client put n \$n >/dev/null 2>>/tmp/bad || echo FAILED >>/tmp/bad
        n=\$((n + 1)); echo \$n >/tmp/count; done" &
    load=$!
    rotate_certificates
    run m1 touch /tmp/stop
    wait $load
    errors=$(run m1 cat /tmp/bad | count FAILED)
    issuer=$(sh_in m1 'openssl s_client -connect 127.0.0.1:2379 2>/dev/null | openssl x509 -noout -issuer')
    note "$(run m1 cat /tmp/count) requests, $errors failed; served by: $issuer"
    assert_eq "$errors" 0 "failed requests"
    assert_eq "$(property MainPID)" "$pid" "process"
    [[ $issuer == *"CA 2"* ]] || fail "the old certificate is served"
    note "Status: $(property StatusText)"
    [[ $(property StatusText) == *"cert 9d"* ]] || fail "the status text lacks the days left"
    assert_logged 1bb82da1d2114b7d9aa3204f10e1bad2
    assert_logged 67497b3718244343b878260cc8cad751

    # With files that do not match, the old ones remain in use.
    sh_in m1 "cd $pki; cp server.crt good.crt; cp ca2.crt server.crt; sleep 3"
    assert_logged 10c1abceb23444529beac8f02c0c46c1
    quietly m1 "$client put b 1"

    # A key that the service cannot read fails the reload, but not the service.
    sh_in m1 "cd $pki; cp good.crt server.crt; chmod 600 server.key"
    ! run m1 systemctl reload etcd 2>/dev/null || fail "the reload succeeded"
    [[ $(sh_in m1 "$client doctor" 2>&1) == *"failed to reload"* ]] || fail "doctor does not name the key"
    sh_in m1 "chmod 640 $pki/server.key; systemctl reload etcd"
    assert_eq "$(property MainPID)" "$pid" "process after the reloads"
    drop_in other EnvironmentFile=
    [[ $(run m1 etcd config check --unit) == *"etcd.conf sets ETCD_"* ]] || fail "config check does not name the file that is not read"
}
