- name: Create the role's directories
  ansible.builtin.file: {path: "{{ item }}", state: directory, mode: "0755"}
  loop: [/etc/systemd/system/etcd.service.d, "{{ etcd_working_settings_file | dirname }}"]

- name: Make the unit read the role's settings last
  ansible.builtin.copy:
    content: "[Service]\nEnvironmentFile=-{{ etcd_settings_file }}\n"
    dest: /etc/systemd/system/etcd.service.d/zz-ansible.conf
    mode: "0644"

- name: Check and write the settings
  ansible.builtin.template:
    src: ansible.conf.j2
    dest: "{{ etcd_settings_file }}"
    group: "{{ omit if ansible_check_mode else 'etcd' }}"
    mode: "0640"
    # Until such a host has joined, its old membership fails the check of the whole unit.
    validate: "{{ etcd_check_alone if etcd_state in ['data-lost', 'joining'] else etcd_check }}"
  vars:
    # The usual ports may be in use by a member that is joining.
    etcd_check_alone: >-
      sh -c 'for name in LISTEN_CLIENT LISTEN_PEER LISTEN_METRICS ADVERTISE_CLIENT; do echo ETCD_$name"_URLS=http://127.0.0.1:0"; done |
      /usr/bin/etcd config check --env-file="$0" --env-file=/dev/stdin' %s
    # The first two files undo the role's previous settings, so that the check also sees a removal.
    etcd_check: >-
      sh -c 'sed -n "s/=.*/=/p" {{ etcd_settings_file }} 2>/dev/null |
      /usr/bin/etcd config check --unit --env-file=/dev/stdin --env-file=/etc/etcd/config/etcd.conf --env-file="$0"' %s

- name: Reload the units, and ask whether a restart is pending
  ansible.builtin.shell: systemctl daemon-reload && /usr/bin/etcd cluster status --local --write-out json # noqa: command-instead-of-module
  register: etcd_now
  changed_when: false

- name: Start or restart the member
  ansible.builtin.include_tasks: restart.yml
  when:
    - etcd_state == 'member' and not ansible_check_mode
    - (etcd_now.stdout | from_json).restart_pending or etcd_stage == 'repair' and not (etcd_now.stdout | from_json).healthy
