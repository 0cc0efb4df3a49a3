- name: Find the hosts of etcd clusters
  hosts: all
  gather_facts: false
  tasks:
    # The role refuses a host whose etcd_group does not exist.
    - name: Select the host
      ansible.builtin.group_by: {key: etcd_playbook_hosts}
      changed_when: false
      when: inventory_hostname in groups[etcd_group | default('etcd')] | default([inventory_hostname] if etcd_group is defined else [])

- name: Apply the inventory to them
  hosts: etcd_playbook_hosts
  gather_facts: true
  strategy: ansible.builtin.linear
  roles: [etcd_systemd.cluster.etcd]
