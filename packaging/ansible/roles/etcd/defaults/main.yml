etcd_name: "{{ inventory_hostname }}"
etcd_sans: []
etcd_settings: {}
etcd_backup: {}
etcd_applications: []
etcd_create: false
etcd_replace: {}
etcd_cache: /var/cache/etcd-ansible
