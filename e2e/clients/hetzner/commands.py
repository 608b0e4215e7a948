"""Each command of `hcloud`.

A line of a session is a command, optionally followed by ` => ` and a pattern in its output, or by ` !> ` and a pattern
in its error. `show KIND NAME FIELD` prints one field.
"""

import json
import os
import re
import shlex
import subprocess
from pathlib import Path

from provider import SSH_RULE, Customer, expect, new_key, run_tests

CREATE = "server create --type s1 --image debian --name"
VERSION = tuple(map(int, re.findall(r"\d+", subprocess.check_output(["hcloud", "version"], text=True))[:2]))


def session(customer: Customer, lines: str) -> str:
    for line in lines.strip().splitlines():
        command, arrow, pattern, *_ = *re.split(" ([=!]>) ", line.strip()), "=>", ""
        command = re.sub(r"^show (\S+) (\S+) (.*)", r"\1 describe \2 -o 'format={{\3}}'", command)
        variables = {**os.environ, "HCLOUD_TOKEN": customer.token}
        done = subprocess.run(["hcloud", *shlex.split(command)], env=variables, capture_output=True, text=True)
        output = (done.stdout if arrow == "=>" else done.stderr).strip()
        assert bool(done.returncode) == (arrow == "!>") and re.search(pattern, output, re.DOTALL), (line, done)
    return output


def manage_and_delete(customer: Customer, kind: str, name: str, protection: str = "delete") -> None:
    """The commands that most kinds have in common."""
    field = "Description" if kind == "image" else "Name"
    number = session(customer, f"show {kind} {name} .ID")
    lines = f"""
        {kind} describe {name} => ID:\\s+{number}
        {kind} add-label {name} env=test
        {kind} list --selector env=test => {number}
        {kind} list -o json => {number}
        {kind} remove-label {name} env
        {kind} list --selector env -o noheader => ^$
        {kind} update {name} --{field.lower()} renamed
        show {kind} {number} .{field} => ^renamed$"""
    # Older versions misspell this kind's key in the response.
    if kind != "placement-group" or VERSION >= (1, 39):
        lines += f'\n{kind} describe {number} -o json => "id": ?{number}'
    if protection:
        lines += f"""
        {kind} enable-protection {number} {protection}
        {kind} delete {number} !> \\(protected
        {kind} disable-protection {number} {protection}"""
    session(customer, f"{lines}\n{kind} delete {number}")
    session(customer, f"{kind} describe {number} !> not found")


def test_catalog_and_missing_products() -> None:
    lines = """
        location list => fra +Frankfurt +eu-central
        location describe fra => Frankfurt
        datacenter list => fra-dc1
        datacenter describe fra-dc1 => Frankfurt
        server-type list => s2
        server-type describe s1 => 0.0065.*3.99
        image list --type system => debian
        image describe debian => available
        iso list => installer
        iso describe installer => public
        load-balancer list -o noheader => ^$
        load-balancer-type list -o noheader => ^$
        certificate list -o noheader => ^$
        load-balancer create --name lb --type lb11 --location fra !> no load balancers|not found: lb11
        certificate create --name c --type managed --domain example.org !> does not store certificates"""
    if VERSION >= (1, 39):
        lines += "\nall list -o json => servers"
    session(Customer(), lines)


def test_power_and_size() -> None:
    customer = Customer()
    lines = f"""
        {CREATE} web --start-after-create=false => IPv4: 192.0.2.*Root password: \\S+
        show server web .Status => off
        server update web --name ' ' !> invalid_input
        server poweron web
        server reboot web
        server reset web
        show server web .Status => running
        server shutdown web
        show server web .Status => off
        server enable-backup web
        show server web .BackupWindow => ^01-06$
        server disable-backup web
        show server web .BackupWindow => ^$
        server change-type web s2 --keep-disk
        server list -o columns=type,status => s2 +running
        server change-type web s1 !> stop the server first
        server metrics web --type cpu -o json => time_series.*cpu
        server metrics web --type network => [Mm]etric
        server disable-backup web
        server enable-backup web !> not offered
        server request-console web !> web UI
        server poweroff web
        show server web .Status => off"""
    session(customer, lines)
    manage_and_delete(customer, "server", "web", "delete rebuild")


def test_keys_rescue_and_images() -> None:
    customer = Customer()
    new_key("key")
    Path("user-data").write_text("#cloud-config\ntimezone: UTC\n")
    lines = f"""
        ssh-key create --name me --public-key-from-file key.pub
        {CREATE} web --location fra --ssh-key key.pub --user-data-from-file user-data => ^(?!.*password)
        server ssh web true !> connect to host 192.0.2.*unreachable
        server reset-password web => reset to: \\S+
        server attach-iso web installer
        server enable-rescue web --ssh-key me => password: \\S+
        server reset web
        show server web .RescueEnabled => true
        server disable-rescue web
        show server web .RescueEnabled => false
        show server web .ISO.Name => installer
        server detach-iso web
        show server web .ISO => nil
        server create-image web --type backup !> expected snapshot
        server create-image web --type snapshot --description golden
        image list --type snapshot -o noheader => golden"""
    image = session(customer, lines).split()[0]
    lines = f"""
        server rebuild web --image {image}
        show server web .Image.Description => golden
        show image {image} .CreatedFrom.Name => ^web$
        server rebuild web --image debian
        show server web .Status => running"""
    session(customer, lines)
    manage_and_delete(customer, "image", image)
    manage_and_delete(customer, "ssh-key", "me", "")


def test_volumes_and_placement_groups() -> None:
    customer = Customer()
    lines = f"""
        placement-group create --name apart --type spread
        volume create --name data --size 1 --location fra
        {CREATE} one --placement-group apart --volume data
        {CREATE} two --placement-group apart
        volume list => data.*one
        volume create --name logs --size 1 --server one --automount --format ext4 !> volumes are blank
        volume delete data !> resource_in_use
        volume detach data
        volume attach data --server two
        volume resize data --size 2
        volume list => data +2.0 GB +two
        volume detach data
        volume create --name logs --size 1 --server one
        volume describe logs => /dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_\\d.*one
        server remove-from-placement-group two
        show placement-group apart len .Servers => 1
        server add-to-placement-group two --placement-group apart
        show placement-group apart len .Servers => 2"""
    session(customer, lines)
    manage_and_delete(customer, "volume", "data")
    manage_and_delete(customer, "placement-group", "apart", "")


def test_networks() -> None:
    customer = Customer()
    lines = f"""
        network create --name net --ip-range 10.1.0.0/16
        network add-subnet net --type cloud --network-zone eu-central --ip-range 10.1.1.0/24
        {CREATE} web --network net => 10.1.1.1
        network add-subnet net --type server --network-zone eu-central
        network remove-subnet net --ip-range 10.1.0.0/24
        show network net len .Subnets => 1
        server detach-from-network web --network net
        server attach-to-network web --network net --ip 10.1.1.7 --alias-ips 10.1.1.6
        server describe web => 10.1.1.7.*10.1.1.6
        server change-alias-ips web --network net --alias-ips 10.1.1.6,10.1.1.5
        server describe web => 10.1.1.7.*10.1.1.6.*10.1.1.5
        server change-alias-ips web --network net --alias-ips 192.0.2.1 !> alias_ips
        server change-alias-ips web --network net --clear
        server describe web => ^(?!.*10.1.1.6)
        network add-route net --destination 0.0.0.0/0 --gateway 10.1.1.7
        network add-route net --destination 10.2.0.0/24 --gateway 192.0.2.1 !> routes
        network describe net => 0.0.0.0/0.*10.1.1.7
        {CREATE} inner --network net --without-ipv4 --without-ipv6 => ^(?!.*IPv[46]).*10.1.1.1
        server delete inner
        network remove-route net --destination 0.0.0.0/0 --gateway 10.1.1.7
        network remove-route net --destination 0.0.0.0/0 --gateway 10.1.1.7 !> not_found
        network change-ip-range net --ip-range 10.1.0.0/17 !> invalid_input
        network change-ip-range net --ip-range 10.0.0.0/8
        show network net .IPRange => 10.0.0.0/8"""
    session(customer, lines)
    manage_and_delete(customer, "network", "net")
    session(customer, "show server web len .PrivateNet => 0")


def test_firewalls() -> None:
    customer = Customer()
    Path("rules.json").write_text(json.dumps([SSH_RULE]))
    rule = "wall --direction out --protocol udp --port 50-53 --destination-ips 192.0.2.9/32 --description dns"
    lines = f"""
        firewall create --name wall --rules-file rules.json
        {CREATE} web --firewall wall --label role=web
        firewall add-rule {rule}
        firewall add-rule wall --direction in --protocol gre --source-ips ::/0
        firewall describe wall => 22.*50-53.*gre.*web
        firewall delete-rule {rule}
        show firewall wall len .Rules => 2
        firewall replace-rules wall --rules-file rules.json
        show firewall wall len .Rules => 1
        firewall remove-from-resource wall --type server --server web
        firewall apply-to-resource wall --type label_selector --label-selector role=web
        firewall delete wall !> resource_in_use
        firewall remove-from-resource wall --type label_selector --label-selector role=web"""
    session(customer, lines)
    manage_and_delete(customer, "firewall", "wall", "")


def test_addresses() -> None:
    customer = Customer()
    lines = f"floating-ip create --name vip --type ipv4 --home-location fra\n{CREATE} web\nserver ip web"
    ipv4, ipv6 = session(customer, lines), session(customer, "server ip web --ipv6")
    expect([ipv4, ipv6], customer.domain("web")["addresses"])
    lines = f"""
        server set-rdns web --ip {ipv6} --hostname six.example.org
        primary-ip set-rdns web-ipv4 --ip {ipv4} --hostname four.example.org
        primary-ip describe web-ipv6 => six.example.org
        primary-ip list => four.example.org
        floating-ip assign vip web
        floating-ip set-rdns vip --hostname vip.example.org
        floating-ip list => web +vip.example.org
        floating-ip unassign vip
        show floating-ip vip .Server => nil
        floating-ip create --name six --type ipv6 --server web
        floating-ip describe six => 2001:db8:
        floating-ip delete six
        {CREATE} six --without-ipv4 => ^(?!.*IPv4).*IPv6
        {CREATE} four --without-ipv6 => ^(?!.*IPv6).*IPv4
        {CREATE} bridged --type shared => ^(?!.*IPv6).*IPv4
        primary-ip describe bridged-ipv6 => 2001:db8:1::"""
    session(customer, lines)
    manage_and_delete(customer, "floating-ip", "vip")


def test_primary_ips() -> None:
    customer = Customer()
    ipv4 = session(customer, f"{CREATE} old\nserver ip old")
    lines = f"""
        primary-ip unassign old-ipv4 !> server_not_stopped
        server poweroff old
        primary-ip unassign old-ipv4
        primary-ip update old-ipv4 --name kept --auto-delete=false
        primary-ip delete old-ipv6
        primary-ip create --name six --type ipv6 --datacenter fra-dc1
        primary-ip assign six --server old
        server poweron old
        server describe old => No Primary IPv4.*2001:db8:
        server delete old
        {CREATE} new --primary-ipv4 kept --primary-ipv6 six => IPv4: {ipv4}\\s
        primary-ip enable-protection kept
        primary-ip delete kept !> \\(protected
        primary-ip disable-protection kept
        primary-ip list -o noheader -o columns=name => kept
        floating-ip list -o noheader => ^$
        server delete new
        primary-ip delete kept
        primary-ip delete six"""
    session(customer, lines)
    customer.expect_empty()


run_tests(globals())
