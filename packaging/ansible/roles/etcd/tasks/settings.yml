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
    validate: /usr/bin/etcd config check --unit --env-file=%s

- name: Start a stopped member
  ansible.builtin.systemd:
    name: "{{ 'etcd' if etcd_state == 'member' else omit }}"
    state: "{{ 'started' if etcd_state == 'member' else omit }}"
    daemon_reload: true

- name: Run the member with these settings
  when: etcd_state == 'member' and not ansible_check_mode
  block:
    - name: Ask whether a restart is pending
      ansible.builtin.command: /usr/bin/etcd cluster status --local --write-out json
      register: etcd_now
      changed_when: false

    - name: Restart the member
      ansible.builtin.include_tasks: restart.yml
      when: (etcd_now.stdout | from_json).restart_pending
