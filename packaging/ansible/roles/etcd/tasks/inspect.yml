- name: Require the cluster's group
  ansible.builtin.fail:
    msg: Nothing was changed. This host is not in the group {{ etcd_group }}. Set etcd_group to the group that has exactly the members of its cluster.
  when: inventory_hostname not in groups[etcd_group] | default([])

- name: Detect check mode
  ansible.builtin.command: echo real
  register: _etcd_probe
  changed_when: false

- name: Copy the packages to the cache
  ansible.builtin.copy: {src: "{{ item }}", dest: "{{ etcd_cache }}/", mode: "0644", directory_mode: "0755"}
  loop: "{{ etcd_packages | select('search', '[.](deb|rpm)$') }}"
  check_mode: false
  changed_when: false
  diff: false

- name: Inspect the host
  ansible.builtin.command:
    argv: "{{ ['sh', '-s', etcd_cache] + etcd_packages | map('basename') }}"
    stdin: "{{ lookup('ansible.builtin.file', role_path ~ '/files/inspect') }}"
  register: _etcd_inspection
  check_mode: false
  changed_when: false

- name: Record the state
  ansible.builtin.set_fact:
    _etcd_host: >-
      {{ _etcd_inspection.stdout | from_json | combine({'host': inventory_hostname, 'group': _etcd_group, 'name': etcd_name,
         'address': etcd_address | lower, 'replaces': _etcd_replace[inventory_hostname] | default('') | string, 'options': {},
         'has_applications': etcd_applications is defined, 'grants': _etcd_grants, 'copies': _etcd_copies,
         'backup': _etcd_backup | to_json(sort_keys=true) | hash('sha256')}) }}

- name: Require every host
  ansible.builtin.import_tasks: require.yml
  vars:
    _etcd_required: "{{ _etcd_group }}"
    _etcd_fact: _etcd_host
    _etcd_advice: >-
      Nothing was changed. If they belong to another cluster, give each cluster a group of its own, and set etcd_group to its name.
      Otherwise the role must run on the whole group {{ etcd_group }} at once, and changes one host at a time by itself.
      Remove --limit, serial, strategy and conditions, and remove a dead host from the inventory.

- name: Refuse what the role does not understand
  ansible.builtin.fail:
    msg: "Nothing was changed. {{ _etcd_reasons | trim }}"
  vars:
    _etcd_reasons: "{{ lookup('ansible.builtin.template', role_path ~ '/templates/refusals.j2') }}"
  when: _etcd_reasons | trim | length > 0

- name: Check the settings
  ansible.builtin.import_tasks: check.yml

- name: Check the applications
  when: inventory_hostname == _etcd_issuer.host
  block:
    - name: Inspect the hosts of the applications # noqa: risky-shell-pipe
      # If tr fails, so does grep.
      ansible.builtin.shell: |
        refuse() { echo "Nothing was changed. $*" >&2; exit 1; }
        directory=/etc/etcd/clients/{{ item.0 }} owner={{ 'root' if _etcd_may_lack_owner or _etcd_owner == omit else _etcd_owner | quote }}
        case $owner in *[!0-9]*) id -- "$owner" || refuse "Create the owner $owner on this host first." ;; esac
        ! grep -qs ENDPOINTS $directory/etcd.env || tr -d '[]' <$directory/etcd.env | grep -qF {{ _etcd_patterns | join(' ') }} ||
          refuse "$directory names no member of this cluster. If it has the credentials of another cluster, give the application another name." \
            "If this cluster has moved or was rebuilt, delete etcd.env there."
      delegate_to: "{{ item.1 }}"
      loop: "{{ _etcd_copies }}"
      vars:
        _etcd_owner: "{{ (_etcd_applications | selectattr('name', 'eq', item.0) | first).owner | default('root') }}"
        # A package or, in check mode, an earlier play has yet to create it.
        _etcd_may_lack_owner: "{{ _etcd_is_dry_run or item.1 in _etcd_group }}"
        _etcd_patterns: "{{ (_etcd_hosts + _etcd_members) | map(attribute='address') | map('regex_replace', '^(.+)$', '-e//\\1:') | map('quote') }}"
      check_mode: false
      changed_when: false

    - name: Try the passwords of existing users
      ansible.builtin.shell:
        cmd: |
          unset https_proxy HTTPS_PROXY
          /usr/bin/etcdctl user get {{ item.name }} </dev/null || exit 0
          set -a && . /etc/etcd/pki/cluster/etcdctl.env
          ETCDCTL_USER={{ item.name }} ETCDCTL_PASSWORD=$(cat) /usr/bin/etcdctl user get {{ item.name }}
        stdin: "{{ item.password }}"
      delegate_to: "{{ _etcd_inviter.host }}"
      loop: "{{ _etcd_applications }}"
      register: _etcd_logins
      check_mode: false
      changed_when: false
      failed_when: false
      when: item.kind | default('pem') == 'json' and not _etcd_is_new
      no_log: true

    - name: Refuse another password
      ansible.builtin.fail:
        msg: >-
          Nothing was changed. {{ item }} cannot log in with the inventory's password: correct it. To change the password, first run
          etcdctl user passwd {{ item }} on a member. That locks the application out until it has the new password.
      loop: "{{ _etcd_logins.results | default([]) | selectattr('rc', 'defined') | selectattr('rc') | map(attribute='item.name') }}"

- name: Decide when this host has its turn
  ansible.builtin.set_fact:
    _etcd_stage: >-
      {{ '1 resume' if _etcd_state == 'joining' or _etcd_is_new and inventory_hostname == _etcd_inviter.host
         else '4 update' if _etcd_host.status.healthy
         else '2 start' if _etcd_state == 'member'
         else '3 replace' if _etcd_state != 'fresh' or _etcd_predecessors
         else '5 grow' }}

- name: Stop if another host has refused
  ansible.builtin.import_tasks: require.yml
  vars: {_etcd_required: "{{ _etcd_group }}", _etcd_fact: _etcd_stage, _etcd_advice: Nothing was changed.}
