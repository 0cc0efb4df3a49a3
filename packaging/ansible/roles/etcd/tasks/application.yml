- name: Create the directories of {{ etcd_user }}
  ansible.builtin.file:
    path: "{{ item.1 }}"
    state: directory
    owner: "{{ etcd_application.owner | default('root') if item.1 == etcd_directory and item.0 in etcd_application.hosts | default([]) else omit }}"
    mode: "{{ '0700' if item.1 == etcd_directory else '0755' }}"
  delegate_to: "{{ item.0 }}"
  loop: "{{ etcd_application.hosts | default([]) | union([inventory_hostname]) | product(['/etc/etcd/clients', etcd_directory]) }}"

- name: Write the password
  ansible.builtin.copy: {content: "{{ etcd_application.password }}\n", dest: "{{ etcd_directory }}/password", mode: "0600"}
  when: etcd_kind == 'json'
  no_log: true
  diff: false

- name: Issue or renew the credentials
  ansible.builtin.include_tasks: run.yml
  vars:
    etcd_arguments: "{{ ['cert', 'issue', etcd_user, '--for', etcd_kind] + etcd_application.prefixes | default([]) | map('regex_replace', '^', '--prefix=') }}"

- name: Distribute the credentials
  when: not (ansible_check_mode and etcd_result is changed)
  no_log: true
  diff: false
  block:
    - name: Read the files
      ansible.builtin.slurp: {src: "{{ etcd_directory }}/{{ item }}"}
      loop: "{{ etcd_files }}"
      register: etcd_read

    - name: Copy the files
      ansible.builtin.copy:
        content: "{{ etcd_read.results[etcd_files.index(item.1)].content | b64decode }}"
        dest: "{{ etcd_directory }}/{{ item.1 }}"
        owner: "{{ etcd_application.owner | default('root') }}"
        mode: "0600"
      delegate_to: "{{ item.0 }}"
      loop: "{{ etcd_application.hosts | default([]) | product(etcd_files) }}"
