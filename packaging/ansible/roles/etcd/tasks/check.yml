- name: Write the settings to the cache
  ansible.builtin.template: {src: ansible.conf.j2, dest: "{{ etcd_cache }}/ansible.conf", mode: "0600"}
  check_mode: false
  changed_when: false
  diff: false

- name: Run etcd config check
  ansible.builtin.command:
    argv: [sh, -s, "{{ etcd_cache }}", "{{ _etcd_host.program }}", "{{ _etcd_state }}", "{{ _etcd_settings_file }}"]
    stdin: "{{ lookup('ansible.builtin.file', role_path ~ '/files/check-settings') }}"
  register: _etcd_check
  check_mode: false
  changed_when: false
  failed_when: false

- name: Refuse invalid settings
  ansible.builtin.fail:
    msg: "The role has failed to validate etcd_settings, and has not written them. {{ _etcd_check.stderr }}"
  when: _etcd_check.rc != 0

- name: Show the warnings about the settings
  ansible.builtin.debug: {msg: "{{ _etcd_check.stderr_lines }}"}
  when: _etcd_check.stderr | length > 0
