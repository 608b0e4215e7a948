# A customer's playbook, during which drain.py drains the node of web1.
# Version 1 of the collection has only the module names with a prefix, and its modules ignore HCLOUD_ENDPOINT.
- name: Create everything
  hosts: localhost
  gather_facts: false
  vars:
    api: &api
      endpoint: "{{ lookup('env', 'HCLOUD_ENDPOINT') }}"
  tasks:
    - hetzner.hcloud.hcloud_ssh_key: { <<: *api, name: me, public_key: "{{ lookup('file', '~/key.pub' | expanduser) }}" }
    - hetzner.hcloud.hcloud_network: { <<: *api, name: net, ip_range: 10.9.0.0/16 }
    - hetzner.hcloud.hcloud_subnetwork:
        { <<: *api, network: net, ip_range: 10.9.1.0/24, type: cloud, network_zone: eu-central }
    - hetzner.hcloud.hcloud_placement_group: { <<: *api, name: apart, type: spread }
    - name: Allow SSH only from this machine
      hetzner.hcloud.hcloud_firewall:
        <<: *api
        name: wall
        rules:
          - { direction: in, protocol: tcp, port: "22", source_ips: [10.78.0.1/32] }
          - { direction: in, protocol: icmp, source_ips: [0.0.0.0/0] }
    - hetzner.hcloud.hcloud_server: &server
        <<: *api
        name: "{{ item }}"
        server_type: s1
        image: "{{ system }}"
        ssh_keys: [me]
        private_networks: [net]
        firewalls: [wall]
        placement_group: apart
      loop: [web1, web2]
    - meta: refresh_inventory
    - assert: { that: "groups.hcloud | sort == ['web1', 'web2']" }

# Emulated guests are too slow for Python modules.
- name: Use the servers
  hosts: hcloud
  gather_facts: false
  any_errors_fatal: true
  vars:
    ansible_user: root
    ansible_ssh_use_tty: false
    # The first login opens the connection that all tasks share.
    ansible_ssh_args: >-
      -F none -i key -o BatchMode=yes -o ConnectTimeout=90 -o LogLevel=ERROR -o KexAlgorithms=curve25519-sha256
      -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null
      -o ControlMaster=auto -o ControlPath=ssh-%h -o ControlPersist=1800
    peer: "{{ 'web2' if inventory_hostname == 'web1' else 'web1' }}"
    public_peer: "{{ hostvars[peer].ansible_host }}"
    private_peer: "{{ hostvars[peer].private_networks[0].ip }}"
    device: "{{ volume.hcloud_volume.linux_device }}"
    await_device: timeout 300 sh -c 'until [ -b {{ device }} ]; do sleep 2; done'
    identify: echo $USER@$HOSTNAME $SSH_CONNECTION $(</proc/sys/kernel/random/boot_id)
    has_attachment_module: "{{ lookup('community.general.collection_version', 'hetzner.hcloud') is version('5', '>=') }}"
  tasks:
    - name: Wait for SSH
      shell: >-
        timeout 1500 sh -c 'until ssh {{ ansible_ssh_args }} -E ssh.log root@{{ hostvars[inventory_hostname].ipv4 }} true;
        do sleep 5; done' >/dev/null 2>&1
      args: { chdir: "~" }
      delegate_to: localhost
      tags: guest
    - name: Log in
      raw: "{{ identify }}"
      register: before
      failed_when: not before.stdout.startswith('root@' + inventory_hostname + ' ')
      tags: guest
    - &firewall
      name: The peer's SSH port is open only in the private network
      raw: >-
        set -ex;
        timeout 180 bash -c 'head -c 4 </dev/tcp/{{ private_peer }}/22' | grep SSH-;
        ping -c 1 -w 60 {{ public_peer }};
        timeout 15 bash -c ': </dev/tcp/{{ public_peer }}/22' || status=$?;
        test "$status" -eq 124
      tags: guest
    - name: Create the volume
      hetzner.hcloud.hcloud_volume: { <<: *api, name: data, size: 1, server: web1 }
      register: volume
      <<: &once { delegate_to: localhost, run_once: true }
    - name: Write to the end of the volume
      raw: >-
        {{ await_device }} && head -c 1M /dev/urandom >data &&
        dd if=data of={{ device }} bs=1M seek=1023 conv=fsync && cksum <data
      register: written
      when: inventory_hostname == 'web1'
      tags: guest

    - name: Let the drain begin
      wait_for: { path: ~/draining }
      <<: *once
    - name: The servers need no change
      hetzner.hcloud.hcloud_server: { <<: *server, state: started }
      loop: [web1, web2]
      register: again
      failed_when: again is changed or again.hcloud_server.status != 'running'
      <<: *once
    - name: Detach the volume
      action: hetzner.hcloud.hcloud_volume{{ '_attachment' if has_attachment_module else '' }}
      args: "{{ arguments[0 if has_attachment_module else 1] }}"
      vars:
        arguments: [{ <<: *api, volume: data, state: absent }, { <<: *api, name: data }]
      <<: *once
    - name: Attach the volume to the other server
      hetzner.hcloud.hcloud_volume: { <<: *api, name: data, server: web2 }
      <<: *once
    - name: Read the volume
      raw: "{{ await_device }} && dd if={{ device }} bs=1M skip=1023 | cksum"
      register: read
      failed_when: read.stdout != hostvars.web1.written.stdout
      when: inventory_hostname == 'web2'
      tags: guest
    - name: The boot and the SSH connection are still the first ones
      raw: "{{ identify }}"
      register: after
      failed_when: after.stdout != before.stdout
      tags: guest
    - *firewall

- name: Delete everything
  hosts: localhost
  gather_facts: false
  tasks:
    - hetzner.hcloud.hcloud_server: { <<: *api, name: "{{ item }}", state: absent }
      loop: [web1, web2]
    - hetzner.hcloud.hcloud_volume: { <<: *api, name: data, state: absent }
    - hetzner.hcloud.hcloud_firewall: { <<: *api, name: wall, state: absent }
    - hetzner.hcloud.hcloud_network: { <<: *api, name: net, state: absent }
    - hetzner.hcloud.hcloud_placement_group: { <<: *api, name: apart, state: absent }
    - hetzner.hcloud.hcloud_ssh_key: { <<: *api, name: me, state: absent }
