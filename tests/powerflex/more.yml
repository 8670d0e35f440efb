# What play.yml leaves out: an NVMe host, types that pflex lacks, a new domain and pool, settings of a pool, and a mapped snapshot.
- hosts: localhost
  connection: local
  gather_facts: false
  vars:
    gateway: &c {hostname: 127.0.0.1, username: admin, password: secret, validate_certs: false, port: "{{ gw_port }}"}
  tasks:
    - dellemc.powerflex.nvme_host:
        <<: *c
        username: host-admin
        nqn: "nqn.2014-08.com.example:{{ run }}"
        nvme_host_name: "h-{{ run }}"
    - dellemc.powerflex.info: {<<: *c, gather_subset: [rcg, replication_pair, sdt, nvme_host]}
    - dellemc.powerflex.protection_domain: {<<: *c, protection_domain_name: "d-{{ run }}", state: present}
    - dellemc.powerflex.storagepool:
        <<: *c
        storage_pool_name: "p-{{ run }}"
        protection_domain_name: "d-{{ run }}"
        media_type: SSD
        spare_percentage: 20
        enable_rebuild: false
        parallel_rebuild_rebalance_limit: 3
        state: present
    - dellemc.powerflex.sds:
        <<: *c
        sds_name: "s-{{ run }}"
        protection_domain_name: "d-{{ run }}"
        sds_ip_list: [{ip: 127.0.0.9, role: all}]
        sds_ip_state: present-in-sds
        state: present
    - dellemc.powerflex.sds: {<<: *c, sds_name: "s-{{ run }}", state: absent}
    - dellemc.powerflex.snapshot:
        <<: *c
        snapshot_name: mapped
        vol_name: demo
        sdc: [{sdc_name: sdc0, access_mode: READ_ONLY}]
        sdc_state: mapped
        state: present
    - dellemc.powerflex.snapshot: {<<: *c, snapshot_name: mapped, sdc: [{sdc_name: sdc0}], sdc_state: unmapped, state: present}
    - dellemc.powerflex.snapshot: {<<: *c, snapshot_name: mapped, state: absent}
