argument_specs:
  main:
    short_description: Creates, grows, repairs and upgrades an etcd cluster, one host at a time
    options:
      etcd_packages:
        description: The packages etcd-server and etcd-client for apt, or etcd for dnf, as files on the controller or as NAME=VERSION.
        type: list
        elements: str
        required: true
      etcd_group: {description: "The group that has exactly the members of this host's cluster. The default is etcd, or the play's only group.", type: str}
      etcd_address: {description: The IP address or host name at which others reach this host., type: str, required: true}
      etcd_name: {description: The name of the member. The default is the host's name in the inventory., type: str}
      etcd_sans: {description: Further names for the member's certificates., type: list, elements: str, default: []}
      etcd_settings: {description: ETCD_* variables and their values., type: dict, default: {}}
      etcd_backup:
        description: The archive to which every member writes.
        type: dict
        options:
          location: {description: "A shared directory, or an s3://, gs:// or az:// URL.", type: str}
          credentials: {description: "The store's variables, such as AWS_ACCESS_KEY_ID.", type: raw}
          recovery_keys: {description: Public age keys. With them the archive is encrypted., type: list, elements: str}
          allow_unencrypted: {description: Permits a new archive in an object store without recovery keys., type: bool}
      etcd_applications:
        description: The applications that get a user, permissions and credentials.
        type: list
        elements: dict
        options:
          name: {description: The name of its user., type: str, required: true}
          kind: {description: The kind of client., type: str, choices: [pem, json, kubernetes], default: pem}
          prefixes: {description: The key prefixes that it may read and write., type: list, elements: str}
          hosts: {description: The hosts that get the directory /etc/etcd/clients/NAME., type: list, elements: str}
          owner: {description: The owner of that directory., type: str, default: root}
          password: {description: The password of a json client., type: str}
      etcd_create: {description: Permits a new cluster if all hosts are empty., type: bool, default: false}
      etcd_replace: {description: Maps each new host to the name of the dead member that it replaces., type: dict, default: {}}
      etcd_timeout: {description: The seconds to wait for a member that the role has started or restarted., type: int, default: 300}
      etcd_cache: {description: A directory of the role's own from which programs can run., type: str, default: /var/cache/etcd-ansible}
