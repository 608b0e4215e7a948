"""Three machines that are controllers and hosts, through all that the manual says of their life."""

import re

from desk import HOSTS, add_hosts, begin, each, manual, page, say, sh, take, troubles, vpsctl, wait

GUESTS = {"web1": ("10.78.0.11", "host3"), "web2": ("10.78.0.12", "host1")}


def create(name):
    address, host = GUESTS[name]
    vpsctl(
        f"domain create {name} --node {host} --memory 128MiB --disk size=16MiB --net address={address} --kernel /srv/boot/vmlinuz "
        f"--initramfs /srv/boot/initramfs.img --command-line 'console=ttyS0 quiet drover.ip={address}/24'"
    )


def boot_of(name):
    return wait(f"the page of {name}", lambda: page(GUESTS[name][0], patience=5))["boot_id"]


def runs_at_home(name):
    domain, host = vpsctl(f"domain show {name}"), GUESTS[name][1]
    return (domain["state"], domain["node"]) == ("running", f"nodes/{host}") and not vpsctl(f"node show {host}")["cordoned"]


def the_doctor_finds_faults():
    each(lambda host: sh(f"ssh {host} date -s @$(($(date +%s) + 1))"), HOSTS)
    assert not (found := {it for it in troubles() if "clock" not in it}), found
    follower = next(host for host in ("host2", "host3") if host != f"host{vpsctl('cluster status')['leader_id']}")
    huge = "/sys/kernel/mm/transparent_hugepage/shmem_enabled"
    wall = "table inet wall { chain in { type filter hook input priority 0; tcp dport 32768-60999 tcp flags == syn drop; }; }"
    sh(f"date -s '+5 min'; echo deny > {huge}; mv /dev/kvm /dev/gone; nft '{wall}'; truncate -s 1G /etc/lvm/archive/old.vg", follower)
    expected = {"clock": "error", "huge-pages": "warning", "kvm": "error", "lvm-archive": "warning"}
    expected = {f"{follower} {check}": verdict for check, verdict in expected.items()} | {"host1 network": "error"}
    assert expected.items() <= (found := troubles()).items(), found
    print(sh("! vpsctl doctor"))
    sh(f"date -s '-5 min'; echo advise > {huge}; mv /dev/gone /dev/kvm; nft delete table inet wall; rm /etc/lvm/archive/old.vg", follower)


def a_slow_host_is_no_broken_network():
    """A file system whose server never answers holds up the agent's look at LVM's archive."""
    hang = "exec 3<>/dev/fuse; mount -ict fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 hung /etc/lvm/archive"
    unit = "systemd-run --unit hung -p Type=notify -p NotifyAccess=all"
    sh(f"modprobe fuse; {unit} sh -c '{hang} && systemd-notify --ready && sleep 120'", "host2")
    found = troubles("--node host2")
    assert found.get("host2 agent") == "error" and "host2 network" not in found, found
    sh("systemctl stop hung; umount --lazy /etc/lvm/archive", "host2")


def a_reboot_is_no_power_cut(policy, before=""):
    """Answers whether the guest went on in the same boot."""
    guest, host = boot_of("web2"), vpsctl("node show host1")["boot_id"]
    manual("hosts.md#Shutting a host down", HOST="host1", POLICY=policy)
    sh(f"{before} systemctl reboot", "host1", check=False)
    wait("the host's reboot", lambda: vpsctl("node show host1")["boot_id"] != host)
    wait("the guest at home", lambda: runs_at_home("web2"))
    said = sh("journalctl --boot -1 --unit drover-guests --output cat", "host1")
    assert "no guest runs on this host any more" in said and "powered off" not in said, said
    return boot_of("web2") == guest


def keep_the_journal():
    setting = "printf '[Journal]\\nStorage=persistent\\n' > /etc/systemd/journald.conf.d/zz.conf"
    sh(f"{setting}; systemctl restart systemd-journald; journalctl --flush", "host1")


def hosts_shut_down():
    keep_the_journal()
    assert a_reboot_is_no_power_cut("migrate")
    assert a_reboot_is_no_power_cut("save")
    assert not a_reboot_is_no_power_cut("migrate", before="systemctl stop drover-agent;")


def misspelt_settings_cut_no_power():
    """The guest is shut down by its button, and comes back."""
    sh("cp /etc/drover/agent.env good.env", "host1")
    for setting in ("DROVER_LOG_FORMAT=jsn", "DROVER_SHUTDOWN_POLICY=sotp"):
        guest = boot_of("web2")
        sh(f"(cat good.env; echo {setting}) > /etc/drover/agent.env; systemctl stop drover-guests", "host1")
        assert troubles("--node host1")["host1 shutdown"] == "error" and not page(GUESTS["web2"][0], patience=3)
        sh("systemctl start drover-guests", "host1")
        wait("the guest's start", lambda: runs_at_home("web2"))
        assert boot_of("web2") != guest
    sh("systemctl restart drover-agent", "host1")
    wait("the doctor's warning", lambda: 'POLICY is "sotp"' in sh("vpsctl doctor --node host1", check=False))
    sh("cp good.env /etc/drover/agent.env; systemctl restart drover-agent", "host1")
    wait("the doctor's consent", lambda: not {"host1 shutdown", "host1 agent"} & troubles("--node host1").keys())


def no_guest_notices():
    boots = each(boot_of, GUESTS)
    manual("hosts.md#Maintenance")
    manual("security.md#Renew the authority")
    manual("security.md#A token has leaked")
    version = take("next")
    manual("upgrading.md#Agents")
    manual("upgrading.md#Controllers")
    for host in HOSTS:
        assert sh("dpkg-query -W -f '${Version} ' drover-agent drover-controller", host) == f"{version} {version}"
        assert "deleted" not in sh("for pid in $(pidof drover-agent drover-controller); do readlink /proc/$pid/exe; done", host)
    manual("recovery.md#Backup")
    manual("recovery.md#Losing a controller")
    each(lambda host: sh("systemctl stop drover-controller; rm -r /var/lib/drover-controller", host), ["host1", "host2"])
    assert troubles() == {"cluster members": "error"}
    manual("recovery.md#Losing all controllers")
    wait("all nodes' reports", lambda: not vpsctl("cluster status")["nodes_awaited"])
    assert each(boot_of, GUESTS) == boots


def a_host_is_lost():
    sh("./drover-lab kill host3")
    wait("the node's loss", lambda: vpsctl("node show host3")["state"] == "lost")
    assert troubles().items() >= {"host3 agent": "error", "cluster members": "error"}.items()
    manual("recovery.md#Losing a host")
    say(f"web1 is back, in boot {boot_of('web1')}")


if __name__ == "__main__":
    begin(HOSTS)
    manual("three-machines.md#The controllers")
    add_hosts()
    each(create, GUESTS)
    each(boot_of, GUESTS)
    manual("capacity.md#What is left")
    said = manual("monitoring.md#A look by hand", HOST="host3", ADDRESS=HOSTS["host3"])
    assert re.search("storage work finished.* operation=", said) and re.search("starts the domain's VMM.* operation=", said), said
    assert not re.search(" domain=.* domain=", said), said
    the_doctor_finds_faults()
    a_slow_host_is_no_broken_network()
    hosts_shut_down()
    misspelt_settings_cut_no_power()
    no_guest_notices()
    a_host_is_lost()
