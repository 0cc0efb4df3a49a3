# Runs etcd with _etcd_arguments. Secrets travel in a script on standard input, so that no process list or log shows them.
- name: Run etcd {{ _etcd_arguments[:2] | join(' ') }}
  ansible.builtin.command:
    cmd: sh -e
    stdin: |
      {% for name, value in _etcd_backup.credentials | default({}, true) | dictsort %}
      export {{ (name ~ '=' ~ (value | lower if value is boolean else value)) | quote }}
      {% endfor %}
      echo {{ _etcd_token | default('') | quote }} |
        {{ hostvars[_etcd_target | default(inventory_hostname)]._etcd_host.program | quote if _etcd_is_dry_run else '/usr/bin/etcd' }} \
        {{ _etcd_arguments | map('quote') | join(' ') }} --write-out json {{ '--dry-run' if _etcd_is_dry_run else '' }}
  delegate_to: "{{ _etcd_target | default(inventory_hostname) }}"
  register: _etcd_result
  check_mode: false
  changed_when: (_etcd_result.stdout | default('{}', true) | from_json).changed | default(false)
  failed_when: false
  no_log: true

- name: Report the error
  ansible.builtin.fail:
    msg: "{{ _etcd_result.stderr | default('Ansible could not run the command.') }}"
  when: _etcd_result.rc | default(1) != 0

- name: Show the steps and the warnings
  ansible.builtin.debug:
    msg: "{{ _etcd_report.steps | map('regex_replace', '^', 'would ' if _etcd_is_dry_run else 'done: ') | list + _etcd_report.notes }}"
  vars:
    _etcd_report: "{{ _etcd_result.stdout | from_json }}"
  when: (_etcd_report.steps + _etcd_report.notes) | length > 0
