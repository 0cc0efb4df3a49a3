- name: Apply the inventory to the etcd cluster
  hosts: "{{ etcd_group | default('etcd') }}"
  gather_facts: true
  any_errors_fatal: true
  strategy: ansible.builtin.linear
  roles: [etcd_systemd.cluster.etcd]
