- name: Create the directories of {{ _etcd_user }}
  ansible.builtin.file:
    path: "{{ item.1 }}"
    state: directory
    owner: "{{ _etcd_application.owner | default('root') if item.1 == _etcd_directory and item.0 in _etcd_application.hosts | default([], true) else omit }}"
    mode: "{{ '0700' if item.1 == _etcd_directory else '0755' }}"
  delegate_to: "{{ item.0 }}"
  loop: "{{ _etcd_application.hosts | default([], true) | union([inventory_hostname]) | product(['/etc/etcd/clients', _etcd_directory]) }}"

- name: Write the password
  ansible.builtin.copy: {content: "{{ _etcd_application.password }}\n", dest: "{{ _etcd_directory }}/password", mode: "0600"}
  when: _etcd_kind == 'json'
  no_log: true
  diff: false

- name: Issue or renew the credentials
  ansible.builtin.include_tasks: run.yml
  vars:
    _etcd_arguments: >-
      {{ ['cert', 'issue', _etcd_user, '--for', _etcd_kind, '--record']
         + _etcd_application.prefixes | default([], true) | map('regex_replace', '^', '--prefix=') }}

- name: Distribute the credentials
  when: not (_etcd_is_dry_run and _etcd_result is changed)
  no_log: true
  diff: false
  block:
    - name: Read the files
      ansible.builtin.slurp: {src: "{{ _etcd_directory }}/{{ item }}"}
      loop: "{{ _etcd_files }}"
      register: _etcd_read

    - name: Copy the files
      ansible.builtin.copy:
        content: "{{ _etcd_read.results[_etcd_files.index(item.1)].content | b64decode }}"
        dest: "{{ _etcd_directory }}/{{ item.1 }}"
        owner: "{{ _etcd_application.owner | default('root') }}"
        mode: "0600"
      delegate_to: "{{ item.0 }}"
      loop: "{{ _etcd_application.hosts | default([], true) | product(_etcd_files) }}"
