# A package that has found the same has left the member running. dnf also succeeds if the package's script has failed.
- name: Check that the member would start again
  ansible.builtin.shell: |
    [ ! -e /var/lib/etcd-package/unfinished ] || { echo 'The installation has not finished: reinstall the package, and read its error.'; exit 1; }
    /usr/bin/etcd config check --unit 2>&1
  register: _etcd_next_start
  changed_when: false
  failed_when: false
  when: (_etcd_now.stdout | from_json).healthy

- name: Leave a member running that would not
  ansible.builtin.fail:
    msg: "The member was not restarted, because it would not start again. Correct that, and repeat the run. {{ _etcd_next_start.stdout }}"
  when: _etcd_next_start.rc | default(0) != 0

- name: Wait until the cluster can spare the member
  ansible.builtin.command: /usr/bin/etcd cluster ok-to-stop
  changed_when: false
  when: (_etcd_now.stdout | from_json).healthy

# systemd alone would wait forever, because a member that lacks a quorum keeps extending its start timeout.
- name: Start or restart etcd.service
  ansible.builtin.command: timeout {{ etcd_timeout }} systemctl {{ 'restart' if (_etcd_now.stdout | from_json).restart_pending else 'start' }} etcd
  register: _etcd_start
  changed_when: true
  failed_when: false

- name: Wait until the member is healthy
  ansible.builtin.command: /usr/bin/etcd cluster status --local --write-out json
  register: _etcd_health
  until: (_etcd_health.stdout | from_json).healthy
  retries: 20
  delay: 3
  changed_when: false
  ignore_errors: true
  when: _etcd_start.rc == 0

- name: Report the failure
  ansible.builtin.include_tasks: diagnose.yml
  vars: {_etcd_may_roll_back: true}
  when: _etcd_start.rc != 0 or _etcd_health is failed
