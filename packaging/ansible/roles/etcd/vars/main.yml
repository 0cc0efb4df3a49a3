# The role's own variables and facts begin with an underscore, because they override those of the user's project.
# Lists and dictionaries are not in defaults/, where they would override the defaults of a role that includes this one.
_etcd_settings: "{{ etcd_settings | default({}, true) }}"
_etcd_backup: "{{ etcd_backup | default({}, true) }}"
_etcd_allows_unencrypted: "{{ _etcd_backup.allow_unencrypted | default(false) | bool }}"
_etcd_replace: "{{ etcd_replace | default({}, true) }}"
_etcd_applications: "{{ etcd_applications | default([], true) }}"
_etcd_settings_file: /etc/etcd/config/ansible.conf
_etcd_working_settings_file: /var/lib/etcd-ansible/working.conf
# `etcd cluster` owns the identity, the membership, the URLs and TLS. Another directory would have no data.
_etcd_reserved_settings: >-
  (?x) (?!ETCD_[A-Z0-9_]+$) | ETCD_( NAME | OPTIONS | CONFIG_FILE | (DATA|WAL)_DIR | FORCE_NEW_CLUSTER | READ_REPLICA
  | (DEFAULT|INITIAL_CLUSTER|DISCOVERY|WITNESS|PEER|PROXY).* | .*(CLIENT|PEER).*_URLS | .*(TLS|CIPHER|CERT|_SAN_).* | .*(KEY|CA|CRL)_FILE )$
_etcd_install_commands:
  apt: [apt-get, install, --yes, --no-remove, --no-install-recommends, "-oDPkg::Lock::Timeout=600"]
  # install.md excludes the package from upgrades. dnf would wait for its lock forever.
  dnf: [dnf, install, --assumeyes, --setopt=disable_excludes=main, --setopt=exit_on_lock=True]

# Unlike ansible_check_mode, this also sees the keyword check_mode.
_etcd_is_dry_run: "{{ _etcd_probe.stdout != 'real' }}"
_etcd_group: "{{ groups[etcd_group] | sort }}"
_etcd_hosts: "{{ _etcd_group | map('extract', hostvars, '_etcd_host') }}"
_etcd_is_new: "{{ _etcd_hosts | rejectattr('status.state', 'in', ['fresh', 'initializing']) | length == 0 }}"
_etcd_founders: "{{ _etcd_hosts | selectattr('status.state', 'eq', 'initializing') }}"
_etcd_healthy: "{{ _etcd_hosts | selectattr('status.healthy') | selectattr('status.state', 'eq', 'member') }}"
# The host that founds the cluster, or else invites the others.
_etcd_inviter: "{{ (_etcd_healthy + _etcd_founders + _etcd_hosts) | first }}"
# The host that keeps the applications' credentials.
_etcd_issuer: "{{ (_etcd_hosts | selectattr('has_applications') + _etcd_hosts) | first }}"
_etcd_members: "{{ [] if _etcd_is_new else _etcd_inviter.status.members }}"
_etcd_state: "{{ _etcd_host.status.state }}"
# The listed members that this host would succeed. A member without a name is that of an interrupted join.
_etcd_predecessors: >-
  {{ _etcd_members | rejectattr('id', 'eq', _etcd_host.status.member_id) | selectattr('name', 'eq', _etcd_host.replaces or etcd_name)
     | selectattr('address', 'match', '' if _etcd_host.replaces else _etcd_host.address | regex_escape ~ '$') }}
_etcd_identity: "{{ ['--name=' ~ etcd_name, '--address=' ~ etcd_address] + etcd_sans | default([], true) | map('regex_replace', '^', '--san=') }}"
_etcd_targets: "{{ _etcd_applications | selectattr('hosts', 'defined') | selectattr('hosts') | subelements('hosts') }}"
# The pairs of an application's name and a host that gets its credentials.
_etcd_copies: "{{ _etcd_targets | map(attribute='0.name') | zip(_etcd_targets | map('last')) | map('list') }}"
_etcd_prefixes: "{{ _etcd_applications | selectattr('prefixes', 'defined') | selectattr('prefixes') | subelements('prefixes') }}"
# The applications' permissions, as the arguments of etcd cert prune.
_etcd_grants: >-
  {{ _etcd_prefixes | map(attribute='0.name') | zip(_etcd_prefixes | map('last')) | map('join', '=') | map('regex_replace', '^', '--prefix=') | sort
     + _etcd_applications | selectattr('kind', 'defined') | selectattr('kind', 'eq', 'kubernetes') | map(attribute='name')
       | map('regex_replace', '^', '--admin=') | sort }}
