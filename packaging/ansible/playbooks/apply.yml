- name: Apply the inventory to the etcd cluster
  hosts: "{{ etcd_group | default('etcd') }}"
  gather_facts: true
  strategy: ansible.builtin.linear
  roles: [etcd_systemd.cluster.etcd]
