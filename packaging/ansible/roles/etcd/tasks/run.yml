# Runs etcd with etcd_arguments. Secrets travel in a script on standard input, so that no process list or log shows them.
- name: Run etcd {{ etcd_arguments[:2] | join(' ') }}
  ansible.builtin.command:
    cmd: sh -e
    stdin: |
      {% for name, value in etcd_backup.credentials | default({}) | dictsort %}
      export {{ (name ~ '=' ~ (value | lower if value is boolean else value)) | quote }}
      {% endfor %}
      echo {{ etcd_token | default('') | quote }} |
        /usr/bin/etcd {{ etcd_arguments | map('quote') | join(' ') }} --write-out json {{ '--dry-run' if ansible_check_mode else '' }}
  delegate_to: "{{ etcd_target | default(inventory_hostname) }}"
  register: etcd_result
  check_mode: false
  changed_when: (etcd_result.stdout | default('{}', true) | from_json).changed | default(false)
  failed_when: false
  no_log: true

- name: Report the error
  ansible.builtin.fail:
    msg: "{{ etcd_result.stderr | default('Ansible could not run the command.') }}"
  when: etcd_result.rc | default(1) != 0

- name: Show the steps and the warnings
  ansible.builtin.debug:
    msg: "{{ etcd_report.steps | map('regex_replace', '^', 'would ' if ansible_check_mode else 'done: ') | list + etcd_report.notes }}"
  vars:
    etcd_report: "{{ etcd_result.stdout | from_json }}"
  when: (etcd_report.steps + etcd_report.notes) | length > 0
