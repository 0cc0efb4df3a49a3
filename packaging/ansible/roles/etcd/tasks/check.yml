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

- name: Record the result
  ansible.builtin.set_fact:
    _etcd_changes_settings: "{{ _etcd_checked.restarts | default(false) }}"
    _etcd_problems: "{{ _etcd_checked.report.problems | default([]) }}"
  vars:
    _etcd_checked: "{{ _etcd_check.stdout | default('{}', true) | from_json }}"

- name: Refuse invalid settings
  ansible.builtin.fail:
    msg: >-
      The role has failed to validate etcd_settings, and has not written them.
      {{ lookup('ansible.builtin.template', role_path ~ '/templates/problems.j2') }} {{ _etcd_check.stderr }}
  vars: {_etcd_shown: "{{ _etcd_problems }}"}
  when: _etcd_check.rc != 0

- name: Show the warnings about the settings
  ansible.builtin.debug:
    msg: "{{ lookup('ansible.builtin.template', role_path ~ '/templates/problems.j2').splitlines() }}"
  vars:
    _etcd_shown: "{{ _etcd_problems | selectattr('set-by') | selectattr('set-by', 'search', 'ansible[.]conf') }}"
  when: _etcd_shown | length > 0
