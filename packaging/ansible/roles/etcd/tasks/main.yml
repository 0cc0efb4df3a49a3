- name: Check the types of the variables
  ansible.builtin.import_tasks: types.yml

- name: Require every host
  ansible.builtin.assert:
    that: groups.etcd | difference(ansible_play_batch) | length == 0
    fail_msg: Every host of the group etcd must take part. Remove --limit, and remove a dead host from the inventory.
    quiet: true

- name: Copy the packages to the cache
  ansible.builtin.copy: {src: "{{ item }}", dest: "{{ etcd_cache }}/", mode: "0644", directory_mode: "0755"}
  loop: "{{ etcd_packages | select('search', '[.]deb$') }}"
  check_mode: false
  changed_when: false
  diff: false

- name: Inspect the host
  ansible.builtin.command:
    argv: "{{ ['sh', '-s', etcd_cache] + etcd_packages | map('basename') }}"
    stdin: "{{ lookup('ansible.builtin.file', role_path ~ '/files/inspect') }}"
  register: etcd_inspection
  check_mode: false
  changed_when: false

- name: Record the state
  ansible.builtin.set_fact:
    etcd_host: >-
      {{ etcd_inspection.stdout | from_json | combine({'host': inventory_hostname, 'name': etcd_name, 'address': etcd_address | lower, 'variables': []}) }}

- name: Refuse what the role does not understand
  ansible.builtin.fail:
    msg: "Nothing was changed. {{ etcd_reasons | trim }}"
  vars:
    etcd_reasons: "{{ lookup('ansible.builtin.template', role_path ~ '/templates/refusals.j2') }}"
  when: etcd_reasons | trim | length > 0

- name: Reach the hosts of the applications
  ansible.builtin.ping:
  delegate_to: "{{ item }}"
  loop: "{{ etcd_applications | map(attribute='hosts', default=[]) | flatten | difference(groups.etcd) }}"
  when: inventory_hostname == etcd_inviter.host

- name: Try the passwords of existing users
  ansible.builtin.shell:
    cmd: |
      /usr/bin/etcdctl user get {{ item.name }} </dev/null || exit 0
      set -a && . /etc/etcd/pki/cluster/etcdctl.env
      ETCDCTL_USER={{ item.name }} ETCDCTL_PASSWORD=$(cat) /usr/bin/etcdctl user get {{ item.name }}
    stdin: "{{ item.password }}"
  loop: "{{ etcd_applications }}"
  register: etcd_logins
  check_mode: false
  changed_when: false
  failed_when: false
  when: item.kind | default('pem') == 'json' and inventory_hostname == etcd_inviter.host and not etcd_is_new
  no_log: true

- name: Refuse another password
  ansible.builtin.fail:
    msg: >-
      Nothing was changed. {{ item }} cannot log in with the inventory's password: correct it. To change the password, first run
      etcdctl user passwd {{ item }} on a member. That locks the application out until it has the new password.
  loop: "{{ etcd_logins.results | default([]) | selectattr('rc', 'defined') | selectattr('rc') | map(attribute='item.name') }}"

- name: Decide when this host has its turn
  ansible.builtin.set_fact:
    etcd_stage: >-
      {{ 'resume' if etcd_state == 'joining' or etcd_is_new and inventory_hostname == etcd_inviter.host
         else 'update' if etcd_host.status.healthy
         else 'repair' if etcd_state != 'fresh' or etcd_predecessors
         else 'grow' }}
