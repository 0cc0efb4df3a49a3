# The loop runs over names, because Ansible prints its items.
- name: Provide each application
  ansible.builtin.include_tasks: application.yml
  loop: "{{ etcd_applications | map(attribute='name') }}"
  loop_control: {loop_var: etcd_user}
  vars:
    etcd_application: "{{ etcd_applications | selectattr('name', 'eq', etcd_user) | first }}"
    etcd_kind: "{{ etcd_application.kind | default('pem') }}"
    etcd_directory: /etc/etcd/clients/{{ etcd_user }}
    etcd_files: "{{ ['ca.crt', 'client.key', 'client.crt', 'etcd.env'] + etcd_further_files[etcd_kind] }}"
    etcd_further_files: {pem: [], json: [password, patroni.yml], kubernetes: [kubeadm.yaml]}
  when: not ansible_check_mode or etcd_stage == 'update'
