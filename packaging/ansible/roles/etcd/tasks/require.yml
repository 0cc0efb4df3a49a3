# Fails unless the hosts _etcd_required are in the play and have set _etcd_fact. Ansible itself continues after a failure on another host.
- name: Require the other hosts
  ansible.builtin.fail:
    msg: "The run stops, because these hosts have failed or do not take part: {{ _etcd_missing }}{{ _etcd_advice | default('') }}"
  vars:
    _etcd_missing: >-
      {% for host in _etcd_required if host not in ansible_play_batch or not hostvars[host][_etcd_fact] | default(false)
      %}{{ host }}{{ '. ' if loop.last else ', ' }}{% endfor %}
  when: _etcd_missing | default('', true) | length > 0
