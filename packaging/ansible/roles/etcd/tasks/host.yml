- name: Wait until the other members are healthy
  ansible.builtin.command:
    argv: "{{ ['sh', '-s', etcd_cache] + etcd_packages | map('basename') }}"
    stdin: "{{ lookup('ansible.builtin.file', role_path ~ '/files/inspect') }}"
  register: etcd_others
  until: etcd_others.rc == 0 and (etcd_others.stdout | from_json).status.members | map(attribute='healthy') | unique == [true]
  retries: 20
  delay: 3
  changed_when: false
  when: etcd_stage == 'update' and not ansible_check_mode

- name: Save a snapshot before the upgrade
  ansible.builtin.systemd: {name: etcd-backup-now, state: started}
  delegate_to: "{{ inventory_hostname if etcd_stage == 'update' else etcd_inviter.host }}"
  when: etcd_host.is_outdated and etcd_state == 'member'

- name: Install the packages
  ansible.builtin.command:
    argv: "{{ ['apt-get', 'install', '--yes', '--no-remove', '--no-install-recommends', '-oDPkg::Lock::Timeout=600'] + etcd_host.files }}"
  environment: {DEBIAN_FRONTEND: noninteractive}
  changed_when: true
  when: etcd_host.is_outdated

- name: Predict the changes that check mode cannot try
  ansible.builtin.debug:
    msg: "Would {{ etcd_predictions | join(', and ') }}."
  vars:
    etcd_predictions: >-
      {{ [etcd_host.is_outdated and 'install the packages',
          etcd_state != 'member' and etcd_predecessors and 'remove the dead member ' ~ etcd_predecessors[0].name,
          etcd_state != 'member' and ('create the cluster' if inventory_hostname == etcd_inviter.host else 'join the cluster'),
          etcd_state == 'member' and (etcd_host.status.restart_pending or etcd_stage == 'repair') and 'restart the member'] | select }}
  changed_when: true
  when: ansible_check_mode and etcd_predictions | length > 0

- name: Apply the settings
  ansible.builtin.import_tasks: settings.yml

- name: Join the cluster
  when: etcd_state != 'member' and inventory_hostname != etcd_inviter.host and not ansible_check_mode
  block:
    - name: Create a token
      ansible.builtin.include_tasks: run.yml
      vars: {etcd_arguments: [cluster, invite, --valid-for=10m], etcd_target: "{{ etcd_inviter.host }}"}

    - name: Keep the token
      ansible.builtin.set_fact:
        etcd_invitation: "{{ etcd_result.stdout | from_json }}"
      no_log: true

    - name: Redeem the token
      ansible.builtin.include_tasks: run.yml
      vars:
        etcd_arguments: "{{ ['cluster', 'join', '-'] + etcd_identity + etcd_predecessors | map(attribute='id') | map('regex_replace', '^', '--replace=') }}"
        etcd_token: "{{ etcd_invitation.token }}"

- name: Create the cluster, or apply the backups and the certificate names
  ansible.builtin.include_tasks: run.yml
  vars:
    etcd_arguments: >-
      {{ ['cluster', 'init'] + etcd_identity + (['--backup-to=' ~ etcd_backup.location] if etcd_backup else [])
         + etcd_backup.recovery_keys | default([]) | map('regex_replace', '^', '--backup-recipient=') }}
  when: not ansible_check_mode or etcd_stage == 'update' and not etcd_host.is_outdated

- name: Revoke the token that is left
  ansible.builtin.include_tasks: run.yml
  vars:
    etcd_arguments: [cluster, invite, "--revoke={{ (etcd_invitation | default(etcd_result.stdout | from_json)).token_id }}"]
  when: etcd_state != 'member' and not ansible_check_mode and (etcd_state != 'fresh' or etcd_invitation is not defined)

- name: Keep the settings for a later rollback
  ansible.builtin.copy: {src: "{{ etcd_settings_file }}", dest: "{{ etcd_working_settings_file }}", remote_src: true, mode: "0600"}
  diff: false
  when: not ansible_check_mode
