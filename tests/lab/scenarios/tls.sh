# shellcheck shell=bash disable=SC2034,SC2154

# Runs the commands in docs/tls.md unchanged.
tls_recipe() { sed -n '/^<!-- tls recipe -->/,/^<!-- end -->/p' "$here/docs/tls.md" | sed -n '/^```sh/,/^```/p' | sed '/^```/d'; }

scenario_tls() {
    install_ours && wait_active || return 1
    sh_in m1 "set -e; $(tls_recipe)" >"$work/tls.log" 2>&1 || { wrong "recipe: $(tail -n 5 "$work/tls.log")"; return 1; }
    local client='etcdctl --endpoints=https://127.0.0.1:2379 --cacert=/etc/etcd/pki/ca.crt'
    local full="$client --cert=/etc/etcd/pki/client.crt --key=/etc/etcd/pki/client.key"
    # What each boot does to the modes of keys: those of a CA are none of the server's business.
    is "$(sh_in m1 'cd /etc/etcd/pki; touch ca.key my-ca.key; chgrp etcd ca.key; chmod 0640 ca.key; chmod 0600 my-ca.key server.key
        systemd-tmpfiles --create etcd.conf; stat -c %n:%G:%a *.key | xargs; rm ca.key my-ca.key')" \
        "ca.key:root:600 client.key:etcd:640 my-ca.key:root:600 server.key:etcd:640" "keys" || return 1
    sh_in m1 "$full put a 1" >/dev/null || { wrong "put over TLS: $(run m1 journalctl -u etcd -o cat -n 5 --no-pager)"; return 1; }
    sh_in m1 "$client --command-timeout=2s get a" >/dev/null 2>&1 && { wrong "a client without certificate was served"; return 1; }
    # Replaces CA and certificates under load: each request uses a new connection.
    sh_in m1 'cd /etc/etcd/pki; cp ca.crt both.crt'
    local pid
    pid=$(property MainPID)
    sh_in m1 "rm -f /tmp/stop /tmp/bad; n=0; while [ ! -e /tmp/stop ]; do etcdctl --endpoints=https://127.0.0.1:2379 --cacert=/etc/etcd/pki/both.crt --cert=/etc/etcd/pki/client.crt --key=/etc/etcd/pki/client.key put n \$n >/dev/null 2>>/tmp/bad || echo FAILED >>/tmp/bad
        n=\$((n + 1)); echo \$n >/tmp/count; done" &
    local load=$!
    sh_in m1 'set -e; cd /etc/etcd/pki; sleep 1
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -subj "/CN=etcd CA 2" -keyout ca2.key -out ca2.crt 2>/dev/null
        cat ca.crt ca2.crt >both.new; mv both.new both.crt; cat ca.crt ca2.crt >ca.new; mv ca.new ca.crt; sleep 3
        openssl req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=$(hostname) -addext "subjectAltName=DNS:localhost,IP:127.0.0.1" -keyout s.key -out s.csr 2>/dev/null
        openssl x509 -req -in s.csr -CA ca2.crt -CAkey ca2.key -CAcreateserial -days 10 -copy_extensions copy -out s.crt 2>/dev/null
        chgrp etcd s.key; chmod 640 s.key; mv s.key server.key; mv s.crt server.crt; systemctl reload etcd; sleep 3' >"$work/swap.log" 2>&1 || { sh_in m1 'touch /tmp/stop'; wrong "swap: $(tail -n 3 "$work/swap.log")"; return 1; }
    sh_in m1 'touch /tmp/stop'
    wait $load
    say "    $(sh_in m1 'cat /tmp/count') requests, $(sh_in m1 'grep -c FAILED /tmp/bad') failed; served by: $(sh_in m1 'openssl s_client -connect 127.0.0.1:2379 </dev/null 2>/dev/null | openssl x509 -noout -issuer')"
    is "$(sh_in m1 'grep -c FAILED /tmp/bad')" 0 "failed requests" && is "$(property MainPID)" "$pid" "process" || return 1
    [[ $(sh_in m1 'openssl s_client -connect 127.0.0.1:2379 </dev/null 2>/dev/null | openssl x509 -noout -issuer') == *"CA 2"* ]] || { wrong "the old certificate is served"; return 1; }
    say "    Status: $(property StatusText)"
    [[ $(property StatusText) == *"cert 9d"* ]] || { wrong "the status text does not tell the days left"; return 1; }
    logged 1bb82da1d2114b7d9aa3204f10e1bad2 && logged 67497b3718244343b878260cc8cad751 || return 1
    # With files that do not match, the old ones remain in use.
    sh_in m1 'cd /etc/etcd/pki; cp server.crt good.crt; cp ca2.crt server.crt; sleep 3'
    logged 10c1abceb23444529beac8f02c0c46c1 || return 1
    sh_in m1 "${full/ca.crt/both.crt} put b 1" >/dev/null || { wrong "the old certificate went out of use"; return 1; }
    # A key that the service cannot read fails the reload, but not the service.
    sh_in m1 'cd /etc/etcd/pki; cp good.crt server.crt; chmod 600 server.key; systemctl reload etcd' 2>/dev/null && { wrong "the reload succeeded"; return 1; }
    [[ $(sh_in m1 "${full/ca.crt/both.crt} doctor" 2>&1) == *"failed to reload"* ]] || { wrong "doctor does not name the key"; return 1; }
    sh_in m1 'chmod 640 /etc/etcd/pki/server.key; systemctl reload etcd' || { wrong "reload of good files"; return 1; }
    is "$(property MainPID)" "$pid" "process after the reloads" || return 1
    drop_in other EnvironmentFile=
    [[ $(run m1 etcd config check --unit) == *"etcd.conf sets ETCD_"* ]] || wrong "config check does not name the file that is not read"
}
