namespace: etcd_systemd
name: cluster
version: 0.8.0
description: Creates, grows, repairs and upgrades a cluster of etcd for systemd hosts (experimental)
readme: README.md
authors: [The contributors of etcd for systemd hosts]
license: [Apache-2.0]
tags: [database, linux]
repository: ""
