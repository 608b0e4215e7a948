//! A customer's server that has only a private network, behind a bastion with a primary address.
//!
//! All servers are the small guest, from an image. The metadata service has a documentation address,
//! which only the private server requests: its one link ends at its own agent.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use drover_e2e::cluster::{list, web_address};
use drover_e2e::guests::Guest;
use drover_e2e::image::{RootImage, ensure_busybox};
use drover_e2e::process::{run, wait_for};
use drover_e2e::secrets::Secrets;
use drover_e2e::topology::{self, private};
use drover_e2e::{Error, Result, paths};
use drover_test_guest::cpio::Archive;
use serde_json::{Value, json};

use crate::ensure;
use crate::moves::{Steps, eventually, operate, shell};
use crate::scenario::{Scenario, scenario};
use crate::world::{TIMEOUT, World};

pub(crate) const SCENARIOS: &[Scenario] =
    &[scenario!(a_customer_replaces_a_bastion_and_keeps_its_address).long().needs_new_lab()];

const SERVER: &str = "acme--db";
const NETWORK: &str = "networks/acme--back";
const DOOR: &str = "floatingAddresses/acme--door";
const METADATA_ADDRESS: &str = "192.0.2.254";
/// An address of the bastion's own, which stands for a host behind it.
const BEHIND_BASTION: &str = "198.51.100.1";
const DISK_MIB: u64 = 96;
const VOLUMES: u64 = 16;
/// The prices of an hour, in millionths.
const PLAN_PRICE: u64 = 10_000;
const ADDRESS_PRICE: u64 = 2_000;

/// Replaces the script of the busybox archive, and also applies DHCP's classless routes.
const USE_LEASE: &str = r#"#!/usr/bin/sh
[ "$1" = bound ] || exit 0
ip address replace "$ip/$mask" dev "$interface"
set -- $staticroutes
while [ $# -gt 1 ]; do
    via="via $2"
    [ "$2" != 0.0.0.0 ] || via=
    ip route replace "$1" $via dev "$interface"
    shift 2
done
"#;

fn a_customer_replaces_a_bastion_and_keeps_its_address(world: &mut World) -> Result<()> {
    let (world, steps) = (&*world, Steps::begin());
    let customer = open_shop(world)?;
    let began = Instant::now();
    steps.done("the provider sells a plan, and offers the metadata service");

    let network = json!({"name": NETWORK, "mode": "NETWORK_MODE_PRIVATE", "subnet": private::SUBNET, "dhcp": true});
    customer.call("POST networks", &json!({"network": network}))?;
    let primary = json!({"floatingAddress": {"name": DOOR, "primary": true}});
    let door = address(&customer.call("POST floatingAddresses", &primary)?["address"])?;
    let interfaces = customer.order(SERVER, json!({"withoutIpv4": true, "withoutIpv6": true}))?;
    ensure!(list(&interfaces).count() == 1, "the server should have one interface: {interfaces:#}");
    let inside = address(&interfaces[0]["addresses"][0])?;
    let bastion = customer.order_bastion("acme--bastion1", door)?;
    let server = Server { world, bastion: &bastion.guest, address: inside };
    let boot_id = server.run("cat /proc/sys/kernel/random/boot_id")?;
    steps.done(&format!("the private server {inside} answers through the bastion {door}"));
    route_through(&customer, &bastion, &server)?;
    steps.done("the server's default route leads through the bastion");

    let first_boot = world.lab().netns().run(|| bastion.guest.boot_id())?;
    customer.set_routes(&json!([]))?;
    customer.operate("DELETE domains/acme--bastion1?force=true", &Value::Null)?;
    let bastion = customer.order_bastion("acme--bastion2", door)?;
    let second_boot = world.lab().netns().run(|| bastion.guest.boot_id())?;
    ensure!(first_boot != second_boot, "the first bastion still answers at {door}");
    let server = Server { world, bastion: &bastion.guest, address: inside };
    route_through(&customer, &bastion, &server)?;
    steps.done("a second bastion has the same address, and is the gateway");

    // One started hour of each server, and of the address that outlived the first bastion.
    let expected = [
        ("domains/acme--bastion1", "CHARGE_ITEM_PLAN", PLAN_PRICE),
        ("domains/acme--bastion2", "CHARGE_ITEM_PLAN", PLAN_PRICE),
        ("domains/acme--db", "CHARGE_ITEM_PLAN", PLAN_PRICE),
        (DOOR, "CHARGE_ITEM_IPV4_ADDRESS", ADDRESS_PRICE),
    ];
    ensure!(began.elapsed() < Duration::from_secs(3000), "too slow for a statement of one hour");
    check_statement(&customer, &expected)?;
    steps.done("the statement is right");

    check_metadata(&customer, &server)?;
    attach_volumes(&server)?;
    steps.done("the server reads its metadata, and has 16 volumes");
    let other = if world.cluster.domain(SERVER)?.host() == "host1" { "host2" } else { "host1" };
    operate(world, &format!("domain migrate {SERVER} --to {other}"))?;
    let after = server.run("cat /proc/sys/kernel/random/boot_id")?;
    ensure!(after == boot_id, "the server has rebooted: {boot_id} became {after}");
    check_metadata(&customer, &server)?;
    server.check_disks(VOLUMES)?;
    steps.done("so it does after a migration");

    operate(world, &format!("domain stop {SERVER} --force"))?;
    operate(world, &format!("domain start {SERVER}"))?;
    server.check_disks(VOLUMES)?;
    // The last volume is in one of the slots that machine version 6 adds.
    world.vpsctl().run_line(&format!("volume detach data{VOLUMES}"))?;
    server.check_disks(VOLUMES - 1)?;
    steps.done("after a restart its own disk is still vda, and it releases a volume");
    Ok(())
}

/// Creates the image, the network, the plan and the tenant.
fn open_shop(world: &World) -> Result<Client<'_>> {
    private::add_tunnels(&world.cluster)?;
    let (vpsctl, folder) = (world.vpsctl(), paths::disk_dir(world.lab().name()));
    let image = folder.join("small.raw").to_string_lossy().into_owned();
    make_image(&folder, &image)?;
    vpsctl.run(&[
        "image",
        "import",
        "small",
        "--file",
        &image,
        "--format",
        "raw",
        "--node",
        "host1",
        "--visibility",
        "public",
    ])?;
    vpsctl.run_line(
        "network create lan --subnet 10.78.0.0/24 --first 10.78.0.100 --last 10.78.0.199 --dhcp on",
    )?;
    vpsctl.run_line(&format!(
        "settings set --metadata-service true --metadata-address {METADATA_ADDRESS}"
    ))?;

    let file = Secrets::of(world.lab().name()).admin_token();
    let token = fs::read_to_string(&file).map_err(Error::io("cannot read", &file))?;
    let provider = Client { world, token: token.trim().to_owned() };
    let price = |millionths: u64| json!({"hourly": format!("0.{millionths:06}")});
    let prices = json!({"currency": "EUR", "ipv4Address": price(ADDRESS_PRICE)});
    provider.call("PUT priceList", &json!({"priceList": prices}))?;
    let plan = json!({
        "name": "plans/small",
        "vcpus": 1,
        "memoryBytes": 192 << 20,
        "diskBytes": DISK_MIB << 20,
        "network": "networks/lan",
        "orderable": true,
        "price": price(PLAN_PRICE),
    });
    provider.call("POST plans", &json!({"plan": plan}))?;
    provider
        .call("POST tenants", &json!({"tenant": {"name": "tenants/acme", "ordering": true}}))?;
    let token =
        json!({"name": "tokens/acme", "role": "ROLE_TENANT", "tenant": "acme", "mayOrder": true});
    let created = provider.call("POST tokens", &json!({"token": token}))?;
    Ok(Client { world, token: text(&created["secret"]).to_owned() })
}

/// Writes an ext4 disk from which the small guest boots with busybox, and uses DHCP.
fn make_image(folder: &Path, image: &str) -> Result<()> {
    const MENU: &str = "default guest\nlabel guest\n  kernel /boot/vmlinuz\n  \
        initrd /boot/initramfs.img\n  append console=ttyS0 quiet panic=-1 drover.ip=dhcp\n";
    let read = |path: &Path| fs::read(path).map_err(Error::io("cannot read", path));
    let mut script = Archive::default();
    script.executable("etc/use-lease", USE_LEASE.as_bytes());
    let archives =
        [read(&folder.join("initramfs.img"))?, read(&ensure_busybox()?)?, script.finish()];
    let (tree, boot) = (folder.join("small"), folder.join("small/boot"));
    fs::create_dir_all(&boot).map_err(Error::io("cannot create", &boot))?;
    for (name, content) in [
        ("vmlinuz", read(&RootImage::ensure()?.kernel())?),
        ("initramfs.img", archives.concat()),
        ("extlinux.conf", MENU.into()),
    ] {
        let path = boot.join(name);
        fs::write(&path, content).map_err(Error::io("cannot write", &path))?;
    }
    let mut command = Command::new("mke2fs");
    command.args(["-qF", "-t", "ext4", "-b", "4096", "-d"]).arg(tree);
    run(command.args([image, &format!("{DISK_MIB}M")])).map(drop)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn address(value: &Value) -> Result<Ipv4Addr> {
    text(value).parse().map_err(|_| Error::other(format!("expected an IPv4 address: {value}")))
}

/// A user of the REST API.
struct Client<'a> {
    world: &'a World,
    token: String,
}

struct Bastion {
    guest: Guest,
    private_address: Ipv4Addr,
}

impl Client<'_> {
    /// `request` is a method and a path, such as `GET domains`.
    fn call(&self, request: &str, body: &Value) -> Result<Value> {
        let (method, path) = request.split_once(' ').unwrap_or_default();
        let mut curl = self.world.lab().netns().command("curl")?;
        curl.args(["-sS", "--fail-with-body", "--noproxy", "*", "--max-time", "120", "-X", method]);
        curl.arg("--cacert").arg(Secrets::of(self.world.lab().name()).ca());
        curl.args(["-H", &format!("Authorization: Bearer {}", self.token)]);
        if !body.is_null() {
            curl.args(["-H", "Content-Type: application/json", "-d", &body.to_string()]);
        }
        let answer = run(curl.arg(format!("https://{}/v1/{path}", web_address(1))))?;
        serde_json::from_str(&answer)
            .map_err(|error| Error::other(format!("{request}: {error}: {answer}")))
    }

    fn get(&self, path: &str) -> Result<Value> {
        self.call(&format!("GET {path}"), &Value::Null)
    }

    fn operate(&self, request: &str, body: &Value) -> Result<()> {
        self.world.succeeds(text(&self.call(request, body)?["name"])).map(drop)
    }

    /// Orders a server in the private network, and returns its interfaces.
    fn order(&self, id: &str, mut order: Value) -> Result<Value> {
        order["name"] = format!("domains/{id}").into();
        (order["plan"], order["image"]) = ("plans/small".into(), "images/small".into());
        order["privateNetworks"] = json!([NETWORK]);
        self.operate("POST domains:order", &order)?;
        Ok(self.get(&format!("domains/{id}"))?["spec"]["interfaces"].take())
    }

    /// Returns when it answers at the primary address, and has its private one.
    fn order_bastion(&self, id: &str, door: Ipv4Addr) -> Result<Bastion> {
        let interfaces = self.order(id, json!({"primaryAddresses": [DOOR]}))?;
        let public = address(&interfaces[0]["addresses"][0])?;
        ensure!(public == door, "{id} should have {door}: {interfaces:#}");
        let (lab, guest) = (self.world.lab(), Guest::with_busybox(id, door.octets()[3]));
        // The client may remember the MAC address of an earlier bastion.
        lab.netns().ip(&["neighbour", "flush", "to", &door.to_string()])?;
        topology::wait_answer(lab, &guest)?;
        let private_address = address(&interfaces[1]["addresses"][0])?;
        private::take_lease(lab, &guest, private_address)?;
        Ok(Bastion { guest, private_address })
    }

    fn set_routes(&self, routes: &Value) -> Result<()> {
        let update = json!({"network": {"routes": routes}, "updateMask": "routes"});
        self.call(&format!("PATCH {NETWORK}"), &update).map(drop)
    }
}

/// The private server, which only a bastion can reach.
struct Server<'a> {
    world: &'a World,
    bastion: &'a Guest,
    address: Ipv4Addr,
}

impl Server<'_> {
    /// Repeats a script, which must have no single quotes, until it succeeds.
    fn run(&self, script: &str) -> Result<String> {
        // The bastion decodes `%20` too, so only its shell may join the parts.
        let url = format!("http://{}/sh?{}", self.address, script.replace(' ', "%2''0"));
        eventually(self.world, self.bastion, &format!("timeout 60 wget -q -O - '{url}'"))
    }

    /// Checks that the guest has its own disk as `vda`, its seed, and these volumes. Volume N has N
    /// times 4 MiB.
    fn check_disks(&self, volumes: u64) -> Result<()> {
        let count = volumes + 2;
        let shown = self.run(&format!(
            "set -e; cd /sys/block; test $(ls -d vd* | wc -l) = {count}; for disk in vd*; do cat $disk/size; \
             dd if=/dev/$disk of=/dev/null bs=4096 count=1 iflag=direct; done"
        ))?;
        let mut mib =
            Vec::from_iter(shown.lines().map(|sectors| sectors.parse().unwrap_or(0_u64) / 2048));
        ensure!(mib.first() == Some(&DISK_MIB), "vda should be the server's own disk: {mib:?}");
        mib.sort_unstable();
        let expected =
            [1].into_iter().chain((1..=volumes).map(|number| 4 * number)).chain([DISK_MIB]);
        ensure!(mib == Vec::from_iter(expected), "the guest's disks have {mib:?} MiB");
        Ok(())
    }
}

/// Makes the bastion the network's gateway. Its replies from another address pass only then.
fn route_through(customer: &Client<'_>, bastion: &Bastion, server: &Server<'_>) -> Result<()> {
    let (world, guest) = (customer.world, &bastion.guest);
    shell(world, guest, &format!("ip address add {BEHIND_BASTION}/32 dev eth0"))?;
    server.run("true")?;
    // Whether or not the server has a route for its reply, it counts the requests that arrive.
    let received = || server.run("grep ^Icmp: /proc/net/snmp | tail -n 1 | cut -d\" \" -f 10");
    let before = received()?;
    let ping = format!("ping -c 2 -W 1 -I {BEHIND_BASTION} {}", server.address);
    ensure!(shell(world, guest, &ping).is_err(), "the bastion forwards without a route");
    ensure!(received()? == before, "packets from {BEHIND_BASTION} arrive without a route");

    let gateway = bastion.private_address.to_string();
    customer.set_routes(&json!([{"destination": "0.0.0.0/0", "gateway": gateway}]))?;
    let renew = "udhcpc -i eth0 -f -n -q -t 3 -T 2 -s /etc/use-lease >&2";
    let routes =
        server.run(&format!("{renew} && ping -c 1 -W 2 {BEHIND_BASTION} >&2 && ip route"))?;
    ensure!(routes.contains(&format!("default via {gateway} ")), "the server's routes: {routes}");
    Ok(())
}

fn check_metadata(customer: &Client<'_>, server: &Server<'_>) -> Result<()> {
    let number = |collection: &str, name: &str| {
        let page = customer.get(&format!("resources?collection={collection}"))?;
        let found = list(&page["resources"]).find(|resource| resource["name"] == name);
        let number = found.map(|resource| resource["number"].to_string().replace('"', ""));
        number.ok_or_else(|| Error::other(format!("{name} is not listed: {page:#}")))
    };
    let read = |path: &str| {
        server.run(&format!(
            "timeout 10 wget -q -O - http://{METADATA_ADDRESS}/hetzner/v1/metadata/{path}"
        ))
    };
    let (id, expected) = (read("instance-id")?, number("domains", &format!("domains/{SERVER}"))?);
    ensure!(id == expected, "the instance id is {id:?} instead of {expected}");
    let (networks, id) = (read("private-networks")?, number("networks", NETWORK)?);
    let lines = [format!("- ip: {}\n", server.address), format!("  network_id: {id}\n")];
    ensure!(lines.iter().all(|line| networks.contains(line)), "{lines:?} are not in {networks}");
    Ok(())
}

/// These are the provider's volumes, because a tenant's have at least 1 GiB.
fn attach_volumes(server: &Server<'_>) -> Result<()> {
    let vpsctl = server.world.vpsctl();
    for number in 1..=VOLUMES {
        vpsctl.run_line(&format!(
            "volume create data{number} --size {}MiB --for {SERVER}",
            4 * number
        ))?;
        vpsctl.run_line(&format!("volume attach data{number} {SERVER}"))?;
    }
    server.check_disks(VOLUMES)
}

/// Waits until the statement has exactly these lines that cost something, in the order of their names.
fn check_statement(customer: &Client<'_>, expected: &[(&str, &str, u64)]) -> Result<()> {
    let millionths =
        |amount: &Value| (text(amount).parse().unwrap_or(0.0_f64) * 1e6).round() as u64;
    let total: u64 = expected.iter().map(|(.., amount)| amount).sum();
    let mut statement = Value::Null;
    let waited = wait_for("the expected statement", TIMEOUT, || {
        statement = customer.get("tenants/acme/statement")?;
        let lines = list(&statement["lines"]).map(|line| {
            (text(&line["resource"]), text(&line["item"]), millionths(&line["amount"]))
        });
        let mut lines = Vec::from_iter(lines.filter(|(.., amount)| *amount != 0));
        lines.sort_unstable();
        Ok((lines == expected && millionths(&statement["total"]) == total).then_some(()))
    });
    waited.map_err(|error| Error::other(format!("{error}: {expected:?} is not {statement:#}")))
}
