//! NAT networks and port forwards.

use super::{Controller, fake_nodes};

#[test]
fn a_nat_plan_is_sold_and_its_ports_are_forwarded_and_traced() {
    let cluster = Controller::start();
    let _nodes = fake_nodes::start(&cluster);
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    let create = "network create nat --subnet 100.64.0.0/16 --nat-address 203.0.113.7";
    run(create).says(2, "--nat-address applies only to --mode routed");
    for (line, expected) in [
        (
            format!("{create} --mode routed --upstream on-link").as_str(),
            ": 55 port ranges available",
        ),
        ("network set nat --add-nat-address 203.0.113.8", "0 of 110 in use"),
        ("plan create budget --memory 512MiB --disk 1GiB --network nat", ""),
        ("plan show budget", "1000 ports of a shared address"),
        ("tenant create acme", ""),
        ("vps order web1 --tenant acme --plan budget --image debian", ""),
        ("domain show web1", "ssh -p 10000 USER@203.0.113.7\n"),
        ("domain list", "203.0.113.7:10000-10999"),
        ("port-forward add web1 tcp/80", "tcp        203.0.113.7:10001   80\n"),
        ("port-forward add web1 udp/53 --public-port 10053", "udp        203.0.113.7:10053   53\n"),
        ("port-forward remove web1 tcp/10001", ":10000   22\nudp"),
        ("network history 203.0.113.7 --port 10053", "203.0.113.7:10000-10999"),
        ("abuse find 203.0.113.7 --port 10053", "acme"),
    ] {
        let output = run(line);
        assert!(output.stdout.contains(expected), "{line}: {output:#?}");
        output.says(0, "");
    }
    assert_eq!(run("port-forward list web1 -o json").json()[1]["public_port"], 10_053);
    run("abuse find 203.0.113.7 --port 11000").says(3, "203.0.113.7 port 11000");
    run("port-forward add web1 tcp/80-90").says(2, "one port from 1 to 65535");
    run("port-forward add web1 tcp/80 --public-port 80").says(2, "from 10000 to 10999");
}
