- name: Require healthy members
  when: _etcd_stage == '4 update' and not _etcd_is_dry_run
  block:
    - name: Wait until the other members are healthy
      ansible.builtin.command: {argv: ["{{ _etcd_host.program }}", cluster, status, --local, --write-out=json]}
      register: _etcd_others
      until: (_etcd_others.stdout | from_json).members | map(attribute='healthy') | unique == [true]
      retries: 20
      delay: 3
      changed_when: false
      ignore_errors: true

    - name: Report a member that is not
      ansible.builtin.include_tasks: diagnose.yml
      vars:
        _etcd_names: "{{ (_etcd_others.stdout | from_json).members | rejectattr('healthy') | map(attribute='name') }}"
        _etcd_target: "{{ (_etcd_hosts | selectattr('name', 'in', _etcd_names) + [_etcd_host]) | map(attribute='host') | first }}"
      when: _etcd_others is failed

- name: Upgrade or install
  when: _etcd_host.is_outdated and not _etcd_is_dry_run
  block:
    - name: Save a snapshot before the upgrade
      ansible.builtin.shell: systemctl start etcd-backup-now || { journalctl -n 8 -u etcd-backup-now >&2; exit 1; } # noqa: command-instead-of-module
      delegate_to: "{{ inventory_hostname if _etcd_stage == '4 update' else _etcd_inviter.host }}"
      changed_when: true
      when: _etcd_state == 'member'

    - name: Install the packages
      ansible.builtin.command: {argv: "{{ _etcd_install_commands[_etcd_host.manager] + _etcd_host.targets }}", chdir: "{{ etcd_cache }}"}
      environment: {DEBIAN_FRONTEND: noninteractive}
      register: _etcd_installation
      # With this status, dnf reports that it is locked.
      until: _etcd_installation.rc | default(0) != 200
      retries: 60
      delay: 10
      changed_when: true

    - name: Check the settings with the installed unit
      ansible.builtin.include_tasks: check.yml

- name: Predict the changes that check mode cannot try
  ansible.builtin.debug:
    msg: "Would {{ _etcd_predictions | join(', and ') }}."
  vars:
    _etcd_restarts: "{{ _etcd_host.is_outdated or _etcd_host.status.restart_pending or _etcd_changes_settings | bool }}"
    _etcd_predictions: >-
      {{ [_etcd_host.is_outdated and 'install the packages',
          _etcd_state != 'member' and _etcd_predecessors and 'remove the dead member ' ~ _etcd_predecessors[0].name,
          _etcd_state != 'member' and ('create the cluster with TLS and authentication' if inventory_hostname == _etcd_inviter.host else 'join the cluster'),
          _etcd_state == 'member' and (_etcd_restarts and 'restart the member' or _etcd_stage == '2 start' and 'start the member')] | select }}
  changed_when: true
  when: _etcd_is_dry_run and _etcd_predictions | length > 0

- name: Apply the settings
  ansible.builtin.import_tasks: settings.yml

- name: Join the cluster
  when: _etcd_state != 'member' and inventory_hostname != _etcd_inviter.host and not _etcd_is_dry_run
  block:
    - name: Create a token
      ansible.builtin.include_tasks: run.yml
      vars: {_etcd_arguments: [cluster, invite, --valid-for=10m], _etcd_target: "{{ _etcd_inviter.host }}"}

    - name: Keep the token
      ansible.builtin.set_fact:
        _etcd_invitation: "{{ _etcd_result.stdout | from_json }}"
      no_log: true

    - name: Redeem the token
      ansible.builtin.include_tasks: run.yml
      vars:
        _etcd_arguments: "{{ ['cluster', 'join', '-'] + _etcd_identity + _etcd_predecessors | map(attribute='id') | map('regex_replace', '^', '--replace=') }}"
        _etcd_token: "{{ _etcd_invitation.token }}"

- name: Create the cluster, or apply the backups and the certificate names
  ansible.builtin.include_tasks: run.yml
  vars:
    _etcd_arguments: >-
      {{ ['cluster', 'init'] + _etcd_identity + (['--backup-to=' ~ _etcd_backup.location] if _etcd_backup else [])
         + (['--allow-unencrypted'] if _etcd_allows_unencrypted and not _etcd_backup.recovery_keys | default([], true) else [])
         + _etcd_backup.recovery_keys | default([], true) | map('regex_replace', '^', '--backup-recipient=') }}
  when: not _etcd_is_dry_run or _etcd_stage == '4 update'

- name: Revoke the token that is left
  ansible.builtin.include_tasks: run.yml
  vars:
    _etcd_left: "{{ _etcd_result.stdout | from_json if inventory_hostname == _etcd_inviter.host else _etcd_invitation }}"
    _etcd_arguments: [cluster, invite, "--revoke={{ _etcd_left.token_id }}"]
  when: _etcd_state != 'member' and not _etcd_is_dry_run and (_etcd_state != 'fresh' or inventory_hostname == _etcd_inviter.host)

- name: Keep the settings for a later rollback
  ansible.builtin.copy: {src: "{{ _etcd_settings_file }}", dest: "{{ _etcd_working_settings_file }}", remote_src: true, mode: "0600"}
  diff: false
  when: not _etcd_is_dry_run

- name: End the turn
  ansible.builtin.set_fact: {_etcd_is_done: true}
