# Every host includes this file, so that the turns keep their order.
- name: Change {{ _etcd_turn }}
  ansible.builtin.include_tasks: host.yml
  when: inventory_hostname == _etcd_turn

- name: Stop if that has failed
  ansible.builtin.import_tasks: require.yml
  vars: {_etcd_required: ["{{ _etcd_turn }}"], _etcd_fact: _etcd_is_done}
