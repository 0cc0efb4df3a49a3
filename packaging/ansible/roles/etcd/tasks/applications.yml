# The loop runs over names, because Ansible prints its items.
- name: Provide each application
  ansible.builtin.include_tasks: application.yml
  loop: "{{ _etcd_applications | map(attribute='name') }}"
  loop_control: {loop_var: _etcd_user}
  vars:
    _etcd_application: "{{ _etcd_applications | selectattr('name', 'eq', _etcd_user) | first }}"
    _etcd_kind: "{{ _etcd_application.kind | default('pem') }}"
    _etcd_directory: /etc/etcd/clients/{{ _etcd_user }}
    _etcd_files: "{{ ['ca.crt', 'client.key', 'client.crt', 'etcd.env'] + _etcd_further_files[_etcd_kind] }}"
    _etcd_further_files: {pem: [], json: [password, patroni.yml], kubernetes: [kubeadm.yaml]}
  when: not _etcd_is_dry_run or _etcd_stage == '4 update'

- name: Predict the credentials that check mode cannot try
  ansible.builtin.debug:
    msg: Would grant {{ _etcd_grants | join(' ') }}, and distribute new credentials.
  changed_when: true
  when: _etcd_is_dry_run and _etcd_stage != '4 update' and _etcd_applications | length > 0

- name: Revoke the prefixes that are no longer listed
  ansible.builtin.include_tasks: run.yml
  vars:
    _etcd_arguments: "{{ ['cert', 'prune'] + (_etcd_grants if etcd_applications is defined else ['--keep']) }}"
    _etcd_target: "{{ _etcd_inviter.host }}"
  when: not (_etcd_is_dry_run and _etcd_is_new)

- name: End the run
  ansible.builtin.set_fact: {_etcd_has_provided: true}
