- name: Manage the cluster
  become: true
  become_user: root
  ignore_errors: false
  ignore_unreachable: false
  block:
    - name: Forget an earlier run of the role
      ansible.builtin.set_fact: {_etcd_host: {}, _etcd_stage: "", _etcd_is_done: false, _etcd_has_provided: false}

    - name: Check the types of the variables
      ansible.builtin.import_tasks: types.yml

    - name: Inspect all hosts
      ansible.builtin.import_tasks: inspect.yml

    - name: Change one host at a time
      ansible.builtin.include_tasks: turn.yml
      loop: "{{ _etcd_group | map('extract', hostvars, '_etcd_stage') | zip(_etcd_group) | map('list') | sort | map('last') }}"
      loop_control: {loop_var: _etcd_turn}

    - name: Provide the applications
      ansible.builtin.include_tasks: applications.yml
      when: inventory_hostname == _etcd_issuer.host

    - name: Stop if that has failed
      ansible.builtin.import_tasks: require.yml
      vars: {_etcd_required: ["{{ _etcd_issuer.host }}"], _etcd_fact: _etcd_has_provided}
