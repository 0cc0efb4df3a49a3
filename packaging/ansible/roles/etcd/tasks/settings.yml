- name: Create the role's directories
  ansible.builtin.file: {path: "{{ item }}", state: directory, mode: "0755"}
  loop: [/etc/systemd/system/etcd.service.d, "{{ _etcd_working_settings_file | dirname }}"]

- name: Make the unit read the role's settings last
  ansible.builtin.copy:
    content: "[Service]\nEnvironmentFile=-{{ _etcd_settings_file }}\n"
    dest: /etc/systemd/system/etcd.service.d/zz-ansible.conf
    mode: "0644"

- name: Write the settings
  ansible.builtin.template: {src: ansible.conf.j2, dest: "{{ _etcd_settings_file }}", group: "{{ omit if _etcd_is_dry_run else 'etcd' }}", mode: "0640"}

- name: Reload the units, and ask whether a restart is pending
  ansible.builtin.shell: systemctl daemon-reload && /usr/bin/etcd cluster status --local --write-out json # noqa: command-instead-of-module
  register: _etcd_now
  changed_when: false

- name: Start or restart the member
  ansible.builtin.include_tasks: restart.yml
  when:
    - _etcd_state == 'member' and not _etcd_is_dry_run
    - (_etcd_now.stdout | from_json).restart_pending or not (_etcd_now.stdout | from_json).healthy
