"""Three machines that are controllers and hosts, through all that the manual says of their life."""

import functools

import manual_tasks
import setup_checks
from desk import DISK, HOSTS, check_doctor, create_small_guest, each, manual, page, run_steps, say, sh, take, troubles, vpsctl, wait

GUESTS = {"web1": ("10.78.0.11", "host3"), "web2": ("10.78.0.12", "host1")}


def create(name, client=None):
    address, host = GUESTS[name]
    create_small_guest(name, host, address, client)


def boot_of(name):
    return wait(f"the page of {name}", lambda: page(GUESTS[name][0], patience=5))["boot_id"]


def runs_at_home(name):
    domain, host = vpsctl(f"domain show {name}"), GUESTS[name][1]
    return (domain["state"], domain["node"]) == ("running", f"nodes/{host}") and not vpsctl(f"node show {host}")["cordoned"]


def reboots_no_guest(step):
    @functools.wraps(step)
    def checked():
        boots = each(boot_of, GUESTS)
        step()
        assert each(boot_of, GUESTS) == boots

    return checked


def the_first_machine():
    def install(host):
        sh(f"scp *.deb {host}:")
        manual("three-machines.md#The first machine" if host == "host1" else "three-machines.md#The other machines", host, blocks=[1])

    each(install, HOSTS)
    manual("three-machines.md#The first machine", "host1", blocks=[2], DISK=DISK)


def bad_tokens_are_rejected():
    setup_checks.bad_tokens("host1", "host2")


def the_cluster_grows():
    """A guest runs on the first machine while the others join."""
    create("web2", "host1")
    boot = boot_of("web2")
    token = vpsctl("join-command --role both", "host1")["token"]
    for host in ("host2", "host3"):
        manual("three-machines.md#The other machines", host, blocks=[2], DISK=DISK, TOKEN=token)
    assert boot_of("web2") == boot


def a_workstation_logs_in():
    manual("three-machines.md#Check the cluster", "host1")
    manual("three-machines.md#Log in from a workstation")
    create("web1")
    boot_of("web1")


@reboots_no_guest
def the_first_machine_is_lost():
    setup_checks.first_machine_is_lost("web2")


def the_doctor_finds_faults():
    check_doctor()
    follower = next(host for host in ("host2", "host3") if host != f"host{vpsctl('cluster status')['leader_id']}")
    huge = "/sys/kernel/mm/transparent_hugepage/shmem_enabled"
    wall = "table inet wall { chain in { type filter hook input priority 0; tcp dport 32768-60999 tcp flags == syn drop; }; }"
    sh(f"date -s '+5 min'; echo deny > {huge}; mv /dev/kvm /dev/gone; nft '{wall}'; truncate -s 1G /etc/lvm/archive/old.vg", follower)
    expected = {"clock": "error", "huge-pages": "warning", "kvm": "error", "lvm-archive": "warning"}
    expected = {f"{follower} {check}": verdict for check, verdict in expected.items()} | {"host1 network": "error"}
    assert expected.items() <= (found := troubles()).items(), found
    manual("troubleshooting.md#First steps", blocks=[1], status=1)
    sh(f"date -s '-5 min'; echo advise > {huge}; mv /dev/gone /dev/kvm; nft delete table inet wall; rm /etc/lvm/archive/old.vg", follower)


def a_slow_host_is_no_broken_network():
    """A file system whose server never answers holds up the agent's look at LVM's archive."""
    hang = "exec 3<>/dev/fuse; mount -ict fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 hung /etc/lvm/archive"
    unit = "systemd-run --unit hung -p Type=notify -p NotifyAccess=all"
    sh(f"modprobe fuse; {unit} sh -c '{hang} && systemd-notify --ready && sleep 120'", "host2")
    found = troubles("--node host2")
    assert found == {"host2 pool": "error"}, found
    sh("systemctl stop hung; umount --lazy /etc/lvm/archive", "host2")


def a_reboot_is_no_power_cut(policy, before=""):
    """Answers whether the guest went on in the same boot."""
    guest, host = boot_of("web2"), vpsctl("node show host1")["boot_id"]
    manual("hosts.md#Shutting a host down", HOST="host1", POLICY=policy)
    sh(f"{before} systemctl reboot", "host1", check=False)
    wait("the host's reboot", lambda: vpsctl("node show host1")["boot_id"] != host)
    wait("the guest at home", lambda: runs_at_home("web2"))
    said = sh("journalctl --boot -1 --unit drover-guests --output cat", "host1")
    assert "no guests are left running on this node" in said and "forcing power-off" not in said, said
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
    wait("the doctor's warning", lambda: "sotp" in sh("vpsctl doctor --node host1", check=False))
    sh("cp good.env /etc/drover/agent.env; systemctl restart drover-agent", "host1")
    wait("the doctor's consent", lambda: not {"host1 shutdown", "host1 agent"} & troubles("--node host1").keys())


@reboots_no_guest
def maintenance():
    manual("hosts.md#Maintenance")
    manual("security.md#Renew the CA")


@reboots_no_guest
def upgrade():
    version = take("next")
    manual_tasks.upgrade("Agents", list(HOSTS))
    for host in HOSTS:
        manual_tasks.upgrade("Controllers", [host])
        assert sh("dpkg-query -W -f '${Version} ' drover-agent drover-controller", host) == f"{version} {version}"
        assert "deleted" not in sh("for pid in $(pidof drover-agent drover-controller); do readlink /proc/$pid/exe; done", host)
    for host in HOSTS:
        manual("upgrading.md#Running guests", HOST=host)


@reboots_no_guest
def a_controller_is_lost():
    manual("backups.md#Back up the cluster")
    manual("recovery.md#Losing a controller", blocks=[1, 2, 3])
    wait("three voters", lambda: sorted(str(it["role"]) for it in vpsctl("cluster status")["members"]) == ["follower", "follower", "leader"])
    manual("recovery.md#Losing a controller", blocks=[4])


@reboots_no_guest
def all_controllers_are_lost():
    each(lambda host: sh("systemctl stop drover-controller; rm -r /var/lib/drover-controller", host), ["host1", "host2"])
    assert troubles() == {"cluster members": "error"}
    manual("recovery.md#Losing all controllers", blocks=[1, 2, 3])
    wait("all nodes' reports", lambda: not vpsctl("cluster status")["nodes_awaited"])
    manual("recovery.md#Losing all controllers", blocks=[4, 5])


def a_host_is_lost():
    sh("./drover-lab kill host3")
    wait("the node's loss", lambda: vpsctl("node show host3")["state"] == "lost")
    assert troubles().items() >= {"host3 agent": "error", "cluster members": "error"}.items()
    manual("troubleshooting.md#A node is lost")
    manual("recovery.md#Losing a host", blocks=[1])
    wait("web1 to fail", lambda: vpsctl("domain show web1")["state"] == "failed")
    manual("recovery.md#Losing a host", blocks=[2, 3])
    say(f"web1 is back, in boot {boot_of('web1')}")


if __name__ == "__main__":
    steps = [
        the_first_machine,
        bad_tokens_are_rejected,
        the_cluster_grows,
        a_workstation_logs_in,
        manual_tasks.monitoring,
        manual_tasks.firewall,
        manual_tasks.pools,
        manual_tasks.volumes,
        manual_tasks.snapshots_and_backups,
        manual_tasks.migration_and_placement,
        manual_tasks.troubleshooting,
        manual_tasks.leaked_token,
        the_first_machine_is_lost,
        the_doctor_finds_faults,
        a_slow_host_is_no_broken_network,
        hosts_shut_down,
        misspelt_settings_cut_no_power,
        maintenance,
        upgrade,
        a_controller_is_lost,
        all_controllers_are_lost,
        a_host_is_lost,
    ]
    run_steps(HOSTS, steps)
