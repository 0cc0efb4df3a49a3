- name: Wait until the cluster can spare the member
  ansible.builtin.command: /usr/bin/etcd cluster ok-to-stop
  changed_when: false
  when: (etcd_now.stdout | from_json).healthy

- name: Restart with a rollback
  block:
    - name: Restart etcd.service
      ansible.builtin.systemd: {name: etcd, state: restarted}

    - name: Wait until the member is healthy
      ansible.builtin.command: /usr/bin/etcd cluster status --local --write-out json
      register: etcd_restarted
      until: (etcd_restarted.stdout | from_json).healthy
      retries: 20
      delay: 3
      changed_when: false
  rescue:
    - name: Restore the last settings that have worked
      ansible.builtin.shell: "{ [ ! -e {{ etcd_working_settings_file }} ] || cat {{ etcd_working_settings_file }}; } >{{ etcd_settings_file }}"
      changed_when: true

    - name: Restart with those settings
      ansible.builtin.systemd: {name: etcd, state: restarted}

    - name: Stop the run
      ansible.builtin.fail:
        msg: The member has failed to start, and now runs with its previous settings. journalctl -u etcd on this host has the reason.
