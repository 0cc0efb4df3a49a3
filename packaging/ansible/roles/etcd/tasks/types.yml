# Ansible validates a converted value, but hands the role the original. A text in place of a list would count as its characters.
- name: Refuse a variable of another type
  ansible.builtin.fail:
    msg: "Nothing was changed. {{ _etcd_reasons.split() | join(' ') }} On the command line, write -e '{NAME: VALUE}', because -e NAME=VALUE passes text."
  vars:
    _etcd_options: "{{ (lookup('ansible.builtin.file', role_path ~ '/meta/argument_specs.yml') | from_yaml).argument_specs.main.options }}"
    _etcd_reasons: "{{ lookup('ansible.builtin.template', role_path ~ '/templates/types.j2') }}"
  when: _etcd_reasons | trim | length > 0
