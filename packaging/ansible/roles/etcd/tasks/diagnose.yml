- name: Ask the member why it is not healthy
  ansible.builtin.shell: systemctl show --value -p StatusText etcd; journalctl -q -o cat -n 8 -u etcd # noqa: command-instead-of-module
  delegate_to: "{{ _etcd_target | default(inventory_hostname) }}"
  register: _etcd_diagnosis
  changed_when: false
  failed_when: false

- name: Restore the last settings that have worked
  ansible.builtin.shell: |
    previous=$(grep -sv '^#' {{ _etcd_working_settings_file }})
    [ "$previous" != "$(grep -v '^#' {{ _etcd_settings_file }})" ] || exit 0
    cat {{ _etcd_working_settings_file }} >{{ _etcd_settings_file }} 2>/dev/null
    timeout {{ etcd_timeout }} systemctl restart etcd && echo It now runs with its previous settings. || echo Its previous settings fail too.
  register: _etcd_rollback
  changed_when: _etcd_rollback.stdout | length > 0
  when: _etcd_may_roll_back | default(false)

- name: Stop the run
  ansible.builtin.fail:
    msg: >-
      The member on {{ _etcd_target | default(inventory_hostname) }} has not become healthy. {{ _etcd_rollback.stdout | default('') }}
      Remove the cause, or raise etcd_timeout if the member needs longer to start, and repeat the run. The member has reported: {{ _etcd_diagnosis.stdout }}
