etcd_settings_file: /etc/etcd/config/ansible.conf
etcd_working_settings_file: /var/lib/etcd-ansible/working.conf
# `etcd cluster` owns the identity, the membership, the URLs and TLS. Another directory would have no data.
etcd_reserved_settings: >-
  (?x) (?!ETCD_[A-Z0-9_]+$) | ETCD_( NAME | OPTIONS | CONFIG_FILE | (DATA|WAL)_DIR | FORCE_NEW_CLUSTER | READ_REPLICA
  | (DEFAULT|INITIAL_CLUSTER|DISCOVERY|WITNESS|PEER|PROXY).* | .*(CLIENT|PEER).*_URLS | .*(TLS|CIPHER|CERT).* | .*(KEY|CA|CRL)_FILE )$

etcd_hosts: "{{ groups.etcd | sort | map('extract', hostvars, 'etcd_host') }}"
etcd_is_new: "{{ etcd_hosts | rejectattr('status.state', 'in', ['fresh', 'initializing']) | length == 0 }}"
etcd_founders: "{{ etcd_hosts | selectattr('status.state', 'eq', 'initializing') }}"
etcd_healthy: "{{ etcd_hosts | selectattr('status.healthy') | selectattr('status.state', 'eq', 'member') }}"
# The host that founds the cluster, or else invites the others.
etcd_inviter: "{{ (etcd_healthy + etcd_founders + etcd_hosts) | first }}"
etcd_members: "{{ [] if etcd_is_new else etcd_inviter.status.members }}"
etcd_state: "{{ etcd_host.status.state }}"
etcd_replaced_names: "{{ etcd_replace.values() | list }}"
# The listed members that this host would succeed. A member without a name is that of an interrupted join.
etcd_predecessors: >-
  {{ etcd_members | rejectattr('id', 'eq', etcd_host.status.member_id) | selectattr('name', 'eq', etcd_replace[inventory_hostname])
     if inventory_hostname in etcd_replace else
     etcd_members | rejectattr('id', 'eq', etcd_host.status.member_id) | selectattr('name', 'eq', etcd_name) | selectattr('address', 'eq', etcd_host.address) }}
etcd_identity: "{{ ['--name=' ~ etcd_name, '--address=' ~ etcd_address] + etcd_sans | map('regex_replace', '^', '--san=') }}"
