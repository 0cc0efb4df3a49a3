# Another name is only inferred where nothing else could be meant: the play runs on exactly the host's one group.
etcd_group: >-
  {{ group_names[0] if group_names | length == 1 and groups[group_names[0]] | sort == ansible_play_hosts_all | sort else 'etcd' }}
etcd_name: "{{ inventory_hostname }}"
etcd_create: false
etcd_timeout: 300
etcd_cache: /var/cache/etcd-ansible
