- name: Inspect all hosts
  hosts: etcd
  become: true
  gather_facts: false
  any_errors_fatal: true
  strategy: ansible.builtin.linear
  tasks:
    - name: Run the role
      ansible.builtin.include_role:
        name: etcd_systemd.cluster.etcd
        tasks_from: main

- name: Create the cluster, or finish an interrupted run
  hosts: etcd
  become: true
  gather_facts: false
  any_errors_fatal: true
  strategy: ansible.builtin.linear
  serial: 1
  tasks:
    - name: Run the role
      ansible.builtin.include_role:
        name: etcd_systemd.cluster.etcd
        tasks_from: host
      when: etcd_stage == 'resume'

- name: Start stopped members, and replace lost ones
  hosts: etcd
  become: true
  gather_facts: false
  any_errors_fatal: true
  strategy: ansible.builtin.linear
  serial: 1
  tasks:
    - name: Run the role
      ansible.builtin.include_role:
        name: etcd_systemd.cluster.etcd
        tasks_from: host
      when: etcd_stage == 'repair'

- name: Update the members
  hosts: etcd
  become: true
  gather_facts: false
  any_errors_fatal: true
  strategy: ansible.builtin.linear
  serial: 1
  tasks:
    - name: Run the role
      ansible.builtin.include_role:
        name: etcd_systemd.cluster.etcd
        tasks_from: host
      when: etcd_stage == 'update'

- name: Add the new hosts
  hosts: etcd
  become: true
  gather_facts: false
  any_errors_fatal: true
  strategy: ansible.builtin.linear
  serial: 1
  tasks:
    - name: Run the role
      ansible.builtin.include_role:
        name: etcd_systemd.cluster.etcd
        tasks_from: host
      when: etcd_stage == 'grow'

- name: Issue the credentials of applications
  hosts: etcd
  become: true
  gather_facts: false
  any_errors_fatal: true
  strategy: ansible.builtin.linear
  tasks:
    - name: Run the role
      ansible.builtin.include_role:
        name: etcd_systemd.cluster.etcd
        tasks_from: applications
      when: inventory_hostname == groups.etcd | sort | first
