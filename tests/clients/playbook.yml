# Creates a profile, a project and containers. A second run (again=true) must change nothing.
- hosts: localhost
  connection: local
  gather_facts: false
  vars:
    url: "unix:{{ socket }}"
    again: false
  tasks:
    - name: a profile
      community.general.lxd_profile:
        url: "{{ url }}"
        name: small
        description: for ansible
        config: {limits.processes: "200"}
        devices: {}
      register: profile

    - name: a container that runs
      community.general.lxd_container:
        url: "{{ url }}"
        name: from-ansible
        state: started
        profiles: [default, small]
        config: {user.by: ansible}
        devices: {}
        source: {type: image, alias: bb}
        wait_for_ipv4_addresses: false
      register: container

    - name: a project
      community.general.lxd_project:
        url: "{{ url }}"
        name: team
        description: for ansible
        config: {features.images: "false", features.profiles: "false", limits.containers: "2"}
        merge_project: true
      register: project

    - name: a container of the same name in the project
      community.general.lxd_container:
        url: "{{ url }}"
        project: team
        name: from-ansible
        state: started
        source: {type: image, alias: bb}
      register: tenant

    - name: nothing changes the second time
      ansible.builtin.assert:
        that: not (again | bool) or not (profile.changed or container.changed or project.changed or tenant.changed)
        fail_msg: "changed again: {{ profile }} {{ container }} {{ project }} {{ tenant }}"
